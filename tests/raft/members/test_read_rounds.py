"""Read rounds when the members change while one is in flight."""

from types import SimpleNamespace

from timeball.cluster.raft.core.read_index import ReadIndex


def test_reads_are_confirmed_after_the_only_other_voter_is_removed_during_a_round():
    peers, responses = ["b"], []
    engine = SimpleNamespace(stats=SimpleNamespace(read_rounds=0), commit_index=7)
    leadership = SimpleNamespace(
        announced=True, beat_all=lambda: None, majority=lambda counts: all(map(counts, peers))
    )
    rounds = ReadIndex(engine, leadership, lambda *response: responses.append(response))
    rounds.join("a", 1)
    assert not responses
    peers.clear()
    rounds.join("a", 2)
    assert responses == [("a", 1, 7), ("a", 2, 7)]
