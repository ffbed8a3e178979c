"""The defects of unmodified pysyncobj, by the ids of decision 0002. Each test fails on it.

F4 is covered by the journal tests, F5 and H1 by the transport tests, F9 and F12 by the group commit
tests, and F2 and F3 by the storage tests.
"""

import asyncio
import errno
from pathlib import Path

import msgspec
import pytest

from support.raft_harness import Cluster, Puppet, virtual
from timeball.cluster.raft.config import RaftSettings
from timeball.cluster.raft.errors import NotLeader
from timeball.cluster.raft.transport.messages import (
    Append,
    AppendReply,
    PreVoteReply,
    PreVoteRequest,
    SnapshotChunk,
    SnapshotReply,
    TimeoutNow,
    VoteReply,
    VoteRequest,
)

METADATA = Path("/data/metadata")


# Defect F1: nothing was synced.


@virtual
async def test_follower_acknowledges_only_after_the_journal_sync():
    puppet = await Puppet.start()
    await puppet.settle()
    puppet.follow((1, b"x"))
    assert puppet.heard(AppendReply) == []
    await puppet.settle()
    assert puppet.heard(AppendReply) == [AppendReply(1, True, 1)]
    journal = next(d for p, d in puppet.node.disk.files.items() if p.name.startswith("journal"))
    assert b"x" in journal.synced


@virtual
async def test_failed_sync_halts_the_node_and_is_never_acknowledged():
    puppet = await Puppet.start()
    puppet.node.disk.fail["sync"] = OSError(errno.EIO, "input/output error")
    puppet.follow((1, b"x"), term=1)
    await puppet.settle()
    assert puppet.heard(AppendReply) == []
    assert "input/output error" in puppet.consensus.halted
    puppet.node.disk.fail.clear()
    puppet.follow((1, b"x"))
    await puppet.settle()
    assert puppet.heard() == []
    assert len(puppet.node.recorder.halts) == 1


@virtual
async def test_vote_is_durable_before_it_is_sent():
    puppet = await Puppet.start()
    seen = []

    def tap(_source: str, _target: str, message: object) -> bool:
        if isinstance(message, VoteReply) and message.granted:
            seen.append(b"\xa1b" in puppet.node.disk.durable[METADATA].synced)
        return True

    puppet.cluster.wire.send = lambda source, target, message: tap(source, target, message)
    puppet.say("b", VoteRequest(1, 0, 0, transfer=False))
    assert seen == [True]


@virtual
async def test_vote_survives_a_power_loss():
    puppet = await Puppet.start()
    puppet.say("b", VoteRequest(5, 0, 0, transfer=False))
    assert puppet.heard(VoteReply) == [VoteReply(5, granted=True)]
    puppet.cluster.kill("a", power_lost=True)
    await puppet.restart()
    assert puppet.consensus.term == 5
    puppet.say("c", VoteRequest(5, 9, 4, transfer=False))
    assert puppet.heard(VoteReply) == [VoteReply(5, granted=False)]


@virtual
async def test_leader_counts_itself_toward_a_commit_only_once_the_entry_is_durable():
    puppet = await Puppet.start()
    term = await puppet.lead()
    puppet.say("b", AppendReply(term, True, 1))
    index = puppet.consensus.append(b"x")
    sent = [m for m in puppet.heard(Append, "b") if m.entries]
    assert sent[-1].entries == [(term, b"x")], "entries may leave before the own sync"
    puppet.say("b", AppendReply(term, True, index))
    assert puppet.consensus.commit_index < index
    await puppet.settle()
    assert puppet.consensus.commit_index == index


# Defect F6: terms in replies.


@virtual
async def test_acknowledgement_from_an_older_term_is_ignored():
    puppet = await Puppet.start()
    term = await puppet.lead()
    puppet.say("b", AppendReply(term - 1, True, 1))
    await puppet.settle()
    assert puppet.consensus.commit_index == 0
    puppet.say("b", AppendReply(term, True, 1))
    assert puppet.consensus.commit_index == 1


@virtual
async def test_leader_steps_down_on_a_reply_with_a_higher_term():
    puppet = await Puppet.start()
    term = await puppet.lead()
    puppet.say("b", AppendReply(term + 1, False, 0))
    assert (puppet.consensus.role, puppet.consensus.term) == ("follower", term + 1)


@virtual
async def test_request_with_a_lower_term_gets_a_reply_with_the_current_term():
    puppet = await Puppet.start()
    puppet.follow((7, b"x"))
    await puppet.settle()
    puppet.heard()
    puppet.say("c", Append(3, 0, 0, 0, []))
    puppet.say("c", VoteRequest(3, 9, 9, transfer=False))
    puppet.say("c", PreVoteRequest(3, 9, 9))
    puppet.say("c", SnapshotChunk(3, 9, 3, 10, 0, b""))
    assert [(type(m), m.term) for m in puppet.heard(peer="c")] == [
        (AppendReply, 7),
        (VoteReply, 7),
        (PreVoteReply, 7),
        (SnapshotReply, 7),
    ]
    assert puppet.consensus.leader == "b"


# Defect F7: truncation of valid entries.


@virtual
async def test_delayed_shorter_append_truncates_nothing():
    puppet = await Puppet.start()
    puppet.follow((1, b"1"), (1, b"2"), (1, b"3"))
    await puppet.settle()
    puppet.follow((1, b"1"))
    puppet.follow(prev=(1, 1))
    await puppet.settle()
    assert puppet.consensus.last_index == 3


@virtual
async def test_log_is_durably_truncated_at_the_first_conflicting_entry():
    puppet = await Puppet.start()
    puppet.follow((1, b"1"), (1, b"2"), (1, b"3"))
    await puppet.settle()
    puppet.follow((1, b"2"), (2, b"new"), prev=(1, 1))
    await puppet.settle()
    assert puppet.consensus.last_index == 3
    puppet.follow(prev=(3, 2), commit=3, term=2)
    assert puppet.node.machine.entries() == [b"1", b"2", b"new"]
    puppet.cluster.kill("a", power_lost=True)
    await puppet.restart()
    assert [puppet.node.engine.log.get(i).term for i in (1, 2, 3)] == [1, 1, 2]


@virtual
@pytest.mark.parametrize("prev", [(0, 0), (1, 9)])
async def test_conflict_with_a_committed_entry_halts_the_node(prev: tuple[int, int]):
    puppet = await Puppet.start()
    puppet.follow((1, b"1"), (1, b"2"), commit=2)
    await puppet.settle()
    puppet.follow((9, b"other"), prev=prev)
    assert puppet.consensus.halted is not None
    assert puppet.node.machine.entries() == [b"1", b"2"]


@virtual
async def test_acknowledgement_never_makes_the_leader_resend_entries():
    cluster = await Cluster(max_append_entries=1).start()
    await cluster.propose(b"first")
    cluster.wire.sent.clear()
    leader = cluster.leader.consensus
    for number in range(200):
        leader.append(b"%d" % number)
        if number % 7 == 0:
            await asyncio.sleep(0.0007)
    await cluster.settled()
    for follower in cluster.followers():
        sent = [
            message.prev_index + 1
            for _, to, message in cluster.wire.sent
            if to == follower.name and isinstance(message, Append) and message.entries
        ]
        assert sent == sorted(set(sent))


@virtual
async def test_replication_resumes_after_all_messages_were_lost_for_a_while():
    cluster = await Cluster().start()
    await cluster.propose(b"first")
    victim = cluster.followers()[0].name
    cluster.isolate(victim)
    for number in range(20):
        cluster.leader.consensus.append(b"%d" % number)
        await asyncio.sleep(0.05)
    cluster.heal()
    await cluster.settled()


@virtual
async def test_lost_append_is_detected_and_resent():
    cluster = await Cluster().start()
    await cluster.propose(b"first")
    victim = cluster.followers()[0].name
    lost = []

    def tap(_source: str, target: str, message: object) -> bool:
        if target == victim and isinstance(message, Append) and message.entries and not lost:
            lost.append(message)
            return False
        return True

    cluster.wire.tap = tap
    await cluster.propose(b"lost", b"second")
    assert lost


# Defect F8: votes.


@virtual
async def test_duplicate_votes_count_once_and_non_member_votes_never():
    puppet = await Puppet.start("abcde")
    await puppet.cluster.wait(lambda: puppet.heard(PreVoteRequest))
    for peer in "bc":
        puppet.say(peer, PreVoteReply(0, 0, granted=True))
    assert puppet.consensus.role == "candidate"
    puppet.say("b", VoteReply(1, granted=True))
    puppet.say("b", VoteReply(1, granted=True))
    puppet.node.engine._candidacy.receive("stranger", VoteReply(1, granted=True))
    assert puppet.consensus.role == "candidate"
    puppet.say("c", VoteReply(1, granted=True))
    assert puppet.consensus.role == "leader"


@virtual
async def test_vote_with_a_lost_reply_is_granted_again_only_to_the_same_candidate():
    puppet = await Puppet.start()
    request = VoteRequest(1, 0, 0, transfer=False)
    puppet.say("b", request)
    puppet.say("b", request)
    puppet.say("c", request)
    granted = [m.granted for m in puppet.heard(VoteReply)]
    assert granted == [True, True, False]


@virtual
async def test_candidate_repeats_a_vote_request_that_gets_no_reply():
    puppet = await Puppet.start()
    await puppet.cluster.wait(lambda: puppet.heard(PreVoteRequest))
    puppet.say("b", PreVoteReply(0, 0, granted=True))
    puppet.heard()
    await asyncio.sleep(0.3)
    assert puppet.heard(VoteRequest, "b")
    assert puppet.consensus.term == 1


@virtual
async def test_partitioned_node_neither_raises_the_term_nor_deposes_the_leader():
    cluster = await Cluster().start()
    await cluster.propose(b"one")
    leader, term = cluster.leader, cluster.leader.consensus.term
    isolated = cluster.followers()[0]
    cluster.isolate(isolated.name)
    await asyncio.sleep(10)
    assert isolated.consensus.term == term
    cluster.heal()
    await asyncio.sleep(5)
    assert cluster.leader is leader
    assert leader.consensus.term == term


@virtual
async def test_node_that_can_send_but_not_receive_does_not_depose_the_leader():
    cluster = await Cluster().start()
    await cluster.propose(b"one")
    leader, term = cluster.leader, cluster.leader.consensus.term
    deaf = cluster.followers()[0].name
    cluster.wire.cut |= {(other, deaf) for other in "abc" if other != deaf}
    await asyncio.sleep(10)
    assert cluster.leader is leader
    assert leader.consensus.term == term


@virtual
async def test_node_cut_off_from_only_the_leader_does_not_depose_it():
    cluster = await Cluster().start()
    await cluster.propose(b"one")
    leader, term = cluster.leader, cluster.leader.consensus.term
    cluster.wire.cut.add((leader.name, cluster.followers()[0].name))
    await asyncio.sleep(10)
    assert cluster.leader is leader
    assert leader.consensus.term == term


@virtual
async def test_follower_with_a_live_leader_denies_votes_except_in_a_leadership_transfer():
    puppet = await Puppet.start()
    puppet.follow((1, b"1"))
    await puppet.settle()
    puppet.say("c", PreVoteRequest(1, 9, 1))
    puppet.say("c", VoteRequest(2, 9, 1, transfer=False))
    assert [m.granted for m in puppet.heard(peer="c")] == [False, False]
    assert puppet.consensus.term == 1
    puppet.say("c", PreVoteRequest(2, 9, 1))
    assert puppet.heard(peer="c") == [PreVoteReply(1, 2, granted=False)]
    assert puppet.consensus.term == 1, "who only asks about a term does not claim it"
    puppet.say("c", VoteRequest(2, 9, 1, transfer=True))
    assert puppet.heard(VoteReply, "c") == [VoteReply(2, granted=True)]


@virtual
async def test_candidate_follows_the_leader_of_its_term_and_stops_counting_votes():
    puppet = await Puppet.start()
    await puppet.cluster.wait(lambda: puppet.heard(PreVoteRequest))
    puppet.say("b", PreVoteReply(0, 0, granted=True))
    assert puppet.consensus.role == "candidate"
    puppet.follow(term=1)
    assert (puppet.consensus.role, puppet.consensus.leader) == ("follower", "b")
    puppet.say("c", VoteReply(1, granted=True))
    assert puppet.consensus.role == "follower"


@virtual
async def test_candidate_with_a_shorter_log_gets_no_vote():
    puppet = await Puppet.start()
    puppet.follow((1, b"1"), (2, b"2"))
    await puppet.settle()
    await asyncio.sleep(1)
    puppet.heard()
    for index, term, granted in [(1, 2, False), (9, 1, False), (2, 2, True), (1, 3, True)]:
        ask = puppet.consensus.term
        puppet.say("c", PreVoteRequest(ask, index, term))
        assert [m.granted for m in puppet.heard(PreVoteReply, "c")] == [granted]
    for index, term, granted in [(1, 2, False), (9, 1, False), (2, 2, True)]:
        ask = puppet.consensus.term + 1
        puppet.say("c", VoteRequest(ask, index, term, transfer=False))
        assert [m.granted for m in puppet.heard(VoteReply, "c")] == [granted]


@virtual
async def test_leader_that_receives_no_replies_hands_over_to_a_follower_at_once():
    """Its followers keep receiving its heartbeats, so their timeouts would start late."""
    cluster = await Cluster().start()
    await cluster.propose(b"one")
    old = cluster.leader
    cluster.wire.cut |= {(other.name, old.name) for other in cluster.followers()}
    await asyncio.sleep(old.engine.settings.leader_fallback_s + 0.2)
    assert old.consensus.role == "follower"
    assert cluster.leader not in (old, None)
    cluster.heal()
    await cluster.propose(b"two")


@virtual
async def test_leader_with_broken_links_steps_down_as_soon_as_followers_campaign():
    cluster = await Cluster().start()
    await cluster.propose(b"one")
    old = cluster.leader
    settings = old.engine.settings
    for peer in old.engine.others:
        old.engine._connected.discard(peer)
    cluster.isolate(old.name)
    await asyncio.sleep(settings.broken_link_max_s / 2)
    assert old.consensus.role == "leader"
    await asyncio.sleep(settings.broken_link_max_s / 2 + 2 * settings.tick_s)
    assert old.consensus.role == "follower"


@virtual
async def test_leader_with_one_broken_link_keeps_leading():
    cluster = await Cluster().start()
    await cluster.propose(b"one")
    leader = cluster.leader
    lost = leader.engine.others[0]
    leader.engine._connected.discard(lost)
    cluster.isolate(lost)
    await asyncio.sleep(5)
    assert cluster.leader is leader


@virtual
async def test_partitioned_leader_steps_down_within_two_seconds():
    cluster = await Cluster().start()
    await cluster.propose(b"one")
    old = cluster.leader
    cluster.isolate(old.name)
    old.consensus.append(b"never")
    await asyncio.sleep(1.1)
    assert old.consensus.role == "follower"
    assert old.recorder.leadership[-1] is None
    with pytest.raises(NotLeader):
        old.consensus.append(b"x")
    cluster.heal()
    await cluster.settled()
    assert b"never" not in old.machine.entries()


# Defect F10: applying entries.


@virtual
async def test_exception_in_apply_halts_the_node_without_a_retry():
    cluster = await Cluster("a").start()
    await cluster.propose(b"one")
    node = cluster["a"]
    node.machine.explode = True
    index = node.consensus.append(b"two")
    await asyncio.sleep(1)
    assert "RuntimeError" in node.consensus.halted
    assert node.machine.calls.count(index) == 1
    assert cluster.loop.failures.pop()["exception"].args == ("a fault in apply",)


@virtual
async def test_unknown_operation_halts_the_node_with_the_reason():
    cluster = await Cluster("a").start()
    await cluster.propose(b"one")
    node = cluster["a"]
    node.machine.refuse = "operation 99 is unknown"
    node.consensus.append(b"two")
    await asyncio.sleep(1)
    assert "operation 99 is unknown" in node.consensus.halted
    assert node.recorder.halts == [node.consensus.halted]
    assert node.recorder.leadership[-1] is None
    with pytest.raises(NotLeader):
        node.consensus.append(b"three")


@virtual
async def test_exception_in_an_observer_does_not_apply_an_entry_twice():
    cluster = await Cluster("a").start()
    await cluster.propose(b"one")
    node = cluster["a"]

    def fail(*_: object) -> None:
        raise RuntimeError("a fault in an observer")

    node.recorder.on_applied = fail
    index = node.consensus.append(b"two")
    await asyncio.sleep(1)
    assert node.machine.calls.count(index) == 1
    assert node.consensus.applied_index == index
    assert cluster.loop.failures.pop()["exception"].args == ("a fault in an observer",)


@virtual
async def test_long_backlog_is_applied_over_several_loop_iterations():
    puppet = await Puppet.start(max_apply_per_iteration=10)
    puppet.follow(*[(1, b"%d" % n) for n in range(35)], commit=35)
    seen = []
    for _ in range(8):
        seen.append(puppet.consensus.applied_index)
        await asyncio.sleep(0)
    assert sorted(set(seen)) == [0, 10, 20, 30, 35]
    assert seen[-1] == 35


@virtual
async def test_slow_backlog_yields_to_the_event_loop_after_each_time_slice():
    puppet = await Puppet.start(max_apply_s=0.005)
    machine, loop = puppet.node.machine, puppet.cluster.loop
    apply = machine.apply

    def slowly(index: int, entry: bytes) -> object:
        loop.virtual.now += 0.002
        return apply(index, entry)

    machine.apply = slowly
    puppet.follow(*[(1, b"%d" % n) for n in range(9)], commit=9)
    seen = []
    for _ in range(7):
        seen.append(puppet.consensus.applied_index)
        await asyncio.sleep(0)
    assert sorted(set(seen)) == [0, 3, 6, 9]


@virtual
async def test_apply_time_limit_covers_all_calls_within_one_loop_iteration():
    puppet = await Puppet.start(max_apply_s=0.005)
    machine, loop = puppet.node.machine, puppet.cluster.loop
    apply = machine.apply

    def slowly(index: int, entry: bytes) -> object:
        loop.virtual.now += 0.003
        return apply(index, entry)

    machine.apply = slowly
    puppet.follow(*[(1, b"%d" % n) for n in range(6)], commit=0)
    await asyncio.sleep(0.1)
    applied = []
    for commit in (1, 2, 3, 4):
        puppet.follow(commit=commit, prev=(6, 1))
        applied.append(puppet.consensus.applied_index)
    assert applied == [1, 2, 2, 2]
    await asyncio.sleep(0.1)
    assert puppet.consensus.applied_index == 4


@virtual
async def test_a_follower_acknowledges_before_it_applies():
    puppet = await Puppet.start()
    puppet.follow((1, b"x"))
    await puppet.settle()
    puppet.heard()
    puppet.follow((1, b"y"), prev=(1, 1), commit=1)
    await asyncio.sleep(0)  # the sync begins
    await asyncio.sleep(0)
    assert puppet.heard(AppendReply) == [AppendReply(1, True, 2)]
    assert puppet.consensus.applied_index == 0, "sockets are written at the end of the iteration"
    await asyncio.sleep(0)
    assert puppet.consensus.applied_index == 1


@virtual
async def test_commit_index_is_sent_with_the_next_entry_or_shortly_after_on_its_own():
    cluster = await Cluster().start()
    await cluster.propose(b"first")
    leader = cluster.leader
    await asyncio.sleep(0.1)
    cluster.wire.sent.clear()
    for number in range(100):
        leader.consensus.append(b"%d" % number)
        await asyncio.sleep(0.0023)
    appends = [m for _, _, m in cluster.wire.sent if isinstance(m, Append)]
    assert len(appends) == 200
    assert all(message.entries for message in appends), "every commit is announced with entries"
    last = leader.consensus.last_index
    notice_s = cluster.settings.commit_notice_s
    await asyncio.sleep(2 * notice_s + 0.002)
    assert all(m.consensus.applied_index == last for m in cluster.members.values())


@virtual
async def test_an_announced_commit_reaches_the_followers_before_the_usual_notice():
    cluster = await Cluster().start()
    await asyncio.sleep(0.1)
    await cluster.propose(b"first")
    leader = cluster.leader.consensus
    leader.announce_commit()
    await asyncio.sleep(cluster.settings.commit_notice_s / 2)
    assert all(m.consensus.applied_index == leader.last_index for m in cluster.members.values())


@virtual
async def test_follower_does_not_reply_to_a_commit_notice():
    cluster = await Cluster().start()
    await cluster.settled(await cluster.propose(b"first"))
    await asyncio.sleep(0.1)
    cluster.wire.sent.clear()
    index = cluster.leader.consensus.append(b"x")
    await asyncio.sleep(3 * cluster.settings.commit_notice_s)
    assert all(m.consensus.applied_index == index for m in cluster.members.values())
    kinds = [type(message) for _, _, message in cluster.wire.sent]
    assert (kinds.count(Append), kinds.count(AppendReply)) == (4, 2)


@virtual
async def test_a_healthy_node_ticks_once_per_heartbeat(monkeypatch):
    cluster = await Cluster().start()
    await cluster.settled(await cluster.propose(b"first"))
    await asyncio.sleep(0.5)
    ticks = []
    for name, member in cluster.members.items():
        monkeypatch.setattr(member.engine, "_on_tick", _noting(ticks, name, member.engine._on_tick))
    cluster.wire.sent.clear()
    await asyncio.sleep(20 * cluster.settings.heartbeat_s)
    assert all(19 <= ticks.count(name) <= 21 for name in cluster.members)
    assert sum(isinstance(message, Append) for _, _, message in cluster.wire.sent) >= 2 * 19


def _noting(calls, name, function):
    return lambda: (calls.append(name), function())


@virtual
async def test_append_shared_between_followers_carries_the_latest_commit_index():
    puppet = await Puppet.start()
    term = await puppet.lead()
    for peer in "bc":
        puppet.say(peer, AppendReply(term, True, 1))
    await puppet.settle()
    puppet.heard()
    puppet.consensus.append(b"x")
    to_b, to_c = puppet.heard(Append)
    assert to_b is to_c, "it is encoded once"
    network = puppet.node.endpoint.receiver
    for peer in "bc":
        network.on_disconnected(peer)
    assert not any(peer.connected for peer in puppet.consensus.peers())
    puppet.consensus.append(b"y")
    await puppet.settle()
    assert puppet.heard() == []
    for peer, commit in ("b", 1), ("c", 3):
        network.on_connected(peer)
        puppet.say(peer, AppendReply(term, True, 1))
        reported = puppet.heard(Append, peer)[-1]
        assert reported == Append(term, 1, term, commit, [(term, b"x"), (term, b"y")], 1)
        puppet.say(peer, AppendReply(term, True, 3))


# Defect F11: commit index and snapshots.


@virtual
async def test_commit_index_never_passes_the_entries_matched_with_the_current_leader():
    puppet = await Puppet.start()
    puppet.follow((1, b"1"), (1, b"2"), (1, b"mine, never committed"))
    await puppet.settle()
    puppet.follow(prev=(1, 1), commit=3, term=2)
    assert puppet.consensus.commit_index == 1
    puppet.say("b", SnapshotChunk(2, 50, 2, 1000, 0, b"x"))
    assert puppet.consensus.commit_index == 1


async def _snapshot_file(entries: int) -> tuple[bytes, int, int]:
    """The file of a snapshot, its index and its term."""
    cluster = await Cluster("a", snapshot_entries=entries).start()
    await cluster.propose(*[b"%d" % n for n in range(entries)])
    node = cluster["a"]
    path = max(p for p in node.disk.files if p.name.startswith("snapshot-"))
    position = node.engine.storage.position
    await node.consensus.stop()
    return bytes(node.disk.files[path].written), position.index, position.term


@virtual
async def test_corrupted_snapshot_is_rejected_and_not_acknowledged():
    raw, index, term = await _snapshot_file(30)
    for position in range(0, len(raw), 7):
        puppet = await Puppet.start()
        bad = bytearray(raw)
        bad[position] ^= 1
        puppet.say("b", SnapshotChunk(9, index, term, len(raw), 0, bytes(bad)))
        await puppet.installed()
        assert puppet.heard(SnapshotReply) == [SnapshotReply(9, index, 0, installed=False)]
        assert puppet.consensus.applied_index == 0
        assert puppet.node.machine.applied == []
        puppet.cluster.kill("a")


@virtual
async def test_valid_snapshot_is_acknowledged_with_its_index_once_durable():
    raw, index, term = await _snapshot_file(30)
    puppet = await Puppet.start()
    half = len(raw) // 2
    puppet.say("b", SnapshotChunk(9, index, term, len(raw), 0, raw[:half]))
    puppet.say("b", SnapshotChunk(9, index, term, len(raw), 0, raw[:half]))  # repeated
    puppet.say("b", SnapshotChunk(9, index, term, len(raw), half + 1, raw[half + 1 :]))  # a gap
    puppet.say("b", SnapshotChunk(9, index, term, len(raw), half, raw[half:]))
    await puppet.installed()
    said = [(m.received, m.installed) for m in puppet.heard(SnapshotReply)]
    assert said == [(half, False), (half, False), (half, False), (len(raw), True)]
    assert puppet.node.recorder.installed == [index]
    puppet.cluster.kill("a", power_lost=True)
    await puppet.restart()
    assert puppet.consensus.applied_index == index
    assert len(puppet.node.machine.applied) == index - 1


@virtual
async def test_older_snapshot_is_never_installed_over_newer_state():
    raw, index, term = await _snapshot_file(30)
    puppet = await Puppet.start()
    entries = [(1, b"%d" % n) for n in range(index + 5)]
    puppet.follow(*entries, commit=index + 5)
    await puppet.settle()
    puppet.heard()
    puppet.say("b", SnapshotChunk(1, index, term, len(raw), 0, raw))
    assert puppet.heard(SnapshotReply) == [SnapshotReply(1, index, len(raw), installed=True)]
    assert puppet.consensus.applied_index == index + 5
    assert puppet.node.recorder.installed == []


@virtual
async def test_older_snapshot_is_rejected_even_after_its_position_was_compacted():
    raw, index, term = await _snapshot_file(30)
    puppet = await Puppet.start(snapshot_entries=index + 20, trailing_entries=1)
    entries = [(1, b"%d" % n) for n in range(index + 20)]
    puppet.follow(*entries, commit=index + 20)
    await puppet.cluster.wait(lambda: puppet.node.engine.log.base_index > index)
    puppet.heard()
    puppet.say("b", SnapshotChunk(1, index, term, len(raw), 0, raw))
    assert puppet.heard(SnapshotReply) == [SnapshotReply(1, index, len(raw), installed=True)]
    assert puppet.consensus.halted is None
    assert puppet.consensus.applied_index == index + 20


@virtual
async def test_snapshot_covered_by_the_log_truncates_no_acknowledged_entry():
    raw, index, term = await _snapshot_file(30)
    puppet = await Puppet.start()
    entries = [(term, b"%d" % n) for n in range(index + 5)]
    puppet.follow(*entries, commit=0)
    await puppet.settle()
    puppet.say("b", SnapshotChunk(term, index, term, len(raw), 0, raw))
    assert puppet.consensus.last_index == index + 5
    assert puppet.consensus.commit_index == index


@virtual
async def test_snapshot_over_the_size_limit_is_rejected():
    puppet = await Puppet.start(max_snapshot_bytes=1000)
    puppet.say("b", SnapshotChunk(1, 5, 1, 1001, 0, b"x" * 300))
    assert puppet.heard(SnapshotReply) == [SnapshotReply(1, 5, 0, installed=False)]


@virtual
async def test_snapshot_transfer_recovers_from_lost_chunks_and_lost_replies():
    cluster = await Cluster(
        snapshot_entries=20, trailing_entries=1, snapshot_chunk_bytes=60
    ).start()
    await cluster.propose(*[b"%d" % n for n in range(60)])
    name = cluster.followers()[0].name
    cluster.kill(name)
    cluster[name].disk.wipe()
    seen = {SnapshotChunk: 0, SnapshotReply: 0}

    def tap(_source: str, _target: str, message: object) -> bool:
        if type(message) in seen:
            seen[type(message)] += 1
            return seen[type(message)] % 3 != 0
        return True

    cluster.wire.tap = tap
    await cluster.start(name)
    await cluster.settled()
    assert min(seen.values()) > 3


@virtual
@pytest.mark.parametrize("more", [0, 1], ids=["nothing newer", "something newer"])
async def test_leader_replaces_its_corrupted_snapshot_instead_of_sending_it(more: int):
    cluster = await Cluster(snapshot_entries=20, trailing_entries=1).start()
    await cluster.propose(*[b"%d" % n for n in range(59)])  # and the barrier: 60
    name = cluster.followers()[0].name
    cluster.kill(name)
    cluster[name].disk.wipe()
    assert await cluster.snapshot(cluster.leader.name) == 60
    disk = cluster.leader.disk
    path = max(p for p in disk.files if p.name.startswith("snapshot-"))
    disk.files[path].written[50] ^= 1
    await cluster.propose(*[b"more"] * more)
    await cluster.start(name)
    await cluster.settled()
    assert any(p.name.endswith(".damaged") for p in disk.files)


@virtual
async def test_pysyncobj_code_versions_cannot_be_enabled():
    """None can be enabled, so none is lost when a snapshot takes the place of the log."""
    cluster = await Cluster("a").start()
    engine = cluster["a"].engine
    with pytest.raises(Exception, match="wrong version, current version is 0"):
        engine.setCodeVersion(1)
    with pytest.raises(AssertionError, match="replaced by Engine"):
        engine.setCodeVersion(0)
    assert engine.getCodeVersion() == 0


# Other defects.


# Defect L1 of decision 0002.
@virtual
async def test_follower_with_a_divergent_tail_catches_up_with_much_newer_data():
    cluster = await Cluster().start()
    await cluster.propose(b"one")
    old = cluster.leader
    cluster.isolate(old.name)
    old.consensus.append(b"divergent")
    await cluster.wait(lambda: cluster.leader not in (None, old))
    new = cluster.leader
    for number in range(60):
        new.consensus.append(b"%d" % number + bytes(4000))
        await asyncio.sleep(0.003)
    cluster.heal()
    healed = cluster.loop.time()
    await cluster.settled()
    assert cluster.loop.time() - healed < 2
    assert b"divergent" not in old.machine.entries()


# Defect L1 of decision 0002.
@virtual
async def test_divergent_tail_takes_one_probe_per_term_not_per_entry():
    puppet = await Puppet.start()
    puppet.follow((1, b"1"), *[(2, b"x")] * 50, *[(3, b"y")] * 50)
    await puppet.settle()
    puppet.heard()
    puppet.follow(prev=(101, 9), term=9)
    assert puppet.heard(AppendReply) == [AppendReply(9, False, 101, hint_index=52, hint_term=3)]
    puppet.follow(prev=(500, 9), term=9)
    assert puppet.heard(AppendReply) == [AppendReply(9, False, 500, hint_index=102)]


# Defect L1 of decision 0002.
@virtual
async def test_leader_keeps_one_message_in_flight_while_probing_a_follower():
    puppet = await Puppet.start()
    await puppet.lead()
    puppet.heard()
    for _ in range(20):
        puppet.consensus.append(b"x" * 10_000)
    assert puppet.heard(Append) == []


# Defect M1 of decision 0002.
@virtual
async def test_membership_cannot_be_changed_through_the_engine():
    cluster = await Cluster("a").start()
    engine = cluster["a"].engine
    assert engine.conf.dynamicMembershipChange is False
    with pytest.raises(Exception, match="dynamicMembershipChange"):
        engine.addNodeToCluster("x:1")
    with pytest.raises(AssertionError):
        engine._applyCommand(b"x", None)


# Defect C1 of decision 0002.
@virtual
async def test_commit_index_is_not_restored_after_a_restart():
    puppet = await Puppet.start()
    puppet.follow((1, b"1"), (1, b"2"), commit=2)
    await puppet.settle()
    assert puppet.consensus.commit_index == 2
    puppet.cluster.kill("a")
    await puppet.restart()
    assert (puppet.consensus.commit_index, puppet.consensus.last_index) == (0, 2)
    assert puppet.node.machine.applied == []


# Defect C1 of decision 0002.
@virtual
async def test_entries_of_earlier_terms_are_not_committed_by_counting_replicas():
    puppet = await Puppet.start()
    puppet.follow((1, b"1"), (1, b"2"))
    await puppet.settle()
    await asyncio.sleep(1)
    term = await puppet.lead()
    puppet.say("b", AppendReply(term, True, 2))
    await puppet.settle()
    assert puppet.consensus.commit_index == 0
    puppet.say("b", AppendReply(term, True, 3))
    assert puppet.consensus.commit_index == 3


# Defect O1 of decision 0002.
@virtual
async def test_leadership_is_announced_only_after_its_barrier_entry_is_applied():
    puppet = await Puppet.start(max_apply_per_iteration=4)
    puppet.follow(*[(1, b"%d" % n) for n in range(10)])
    await puppet.settle()
    await asyncio.sleep(1)
    term = await puppet.lead()
    assert puppet.consensus.role == "leader"
    assert puppet.consensus.leading_term is None
    puppet.say("b", AppendReply(term, True, 11))
    assert puppet.consensus.commit_index == 11
    assert puppet.consensus.leading_term is None, "earlier entries are not applied yet"
    applied_at_announcement = []
    puppet.node.recorder.on_leadership = lambda _: applied_at_announcement.append(
        (puppet.consensus.applied_index, len(puppet.node.machine.applied))
    )
    await asyncio.sleep(0.01)
    assert applied_at_announcement == [(11, 10)]
    assert puppet.consensus.leading_term == term


# Defect O1 of decision 0002.
@virtual
async def test_end_of_leadership_is_announced_to_the_observer():
    puppet = await Puppet.start()
    term = await puppet.lead()
    puppet.say("b", AppendReply(term, True, 1))
    await puppet.settle()
    puppet.follow(term=term + 1)
    assert puppet.node.recorder.leadership == [term, None]
    assert puppet.consensus.leading_term is None


# Defect T1 of decision 0002.
@virtual
async def test_stalled_follower_reads_waiting_messages_before_starting_an_election():
    cluster = await Cluster().start()
    await cluster.propose(b"one")
    leader, follower = cluster.leader, cluster.followers()[0]
    term = leader.consensus.term
    cluster.pause(follower.name)
    await asyncio.sleep(1.2)
    cluster.wire.sent.clear()
    cluster.resume(follower.name)
    await asyncio.sleep(0.5)
    asked = [m for s, _, m in cluster.wire.sent if s == follower.name]
    assert not [m for m in asked if isinstance(m, PreVoteRequest | VoteRequest)]
    assert (cluster.leader, leader.consensus.term) == (leader, term)


# Defect T1 of decision 0002.
@virtual
async def test_election_still_starts_when_every_tick_is_late():
    puppet = await Puppet.start()
    puppet.follow((1, b"1"))
    await puppet.settle()
    puppet.consensus._ticker.cancel()
    for _ in range(40):
        await asyncio.sleep(0.1)
        puppet.node.engine.tick()
    assert puppet.heard(PreVoteRequest)


# Defect T1 of decision 0002.
@virtual
async def test_leader_resumed_after_a_long_suspension_steps_down():
    cluster = await Cluster().start()
    await cluster.propose(b"one")
    old = cluster.leader
    cluster.pause(old.name)
    await asyncio.sleep(3)
    cluster.resume(old.name)
    assert old.consensus.role == "follower"
    assert old.recorder.leadership[-1] is None
    await cluster.propose(b"two")


# Defect P1 of decision 0002.
@virtual
async def test_entries_are_sent_as_raw_bytes():
    data = bytes(range(256)) * 32
    message = Append(5, 2**40, 5, 2**40, [(5, data)])
    assert len(msgspec.msgpack.encode(message)) < len(data) + 64


# Defect P1 of decision 0002.
@virtual
async def test_backlog_is_sent_with_bounded_message_size_and_messages_in_flight():
    settings = {"max_append_entries": 10, "max_append_bytes": 5000, "max_inflight_bytes": 20_000}
    puppet = await Puppet.start(**settings)
    term = await puppet.lead()
    for _ in range(100):
        puppet.consensus.append(bytes(1000))
    puppet.heard()
    puppet.say("b", AppendReply(term, True, 1))
    sent = puppet.heard(Append, "b")
    assert all(len(m.entries) <= 5 for m in sent)
    assert sum(len(m.entries) for m in sent) == 20


# Other faults.


@virtual
async def test_wiped_node_does_not_vote_until_it_has_caught_up():
    cluster = await Cluster().start()
    await cluster.propose(b"one")
    leader = cluster.leader.name
    emptied, other = (m.name for m in cluster.followers())
    cluster.kill(other)
    await cluster.propose(b"two")  # held by the leader and by the node that is wiped next
    cluster.kill(emptied)
    cluster[emptied].disk.wipe()
    cluster.kill(leader)
    await cluster.start(other, emptied)
    await asyncio.sleep(20)
    assert cluster.leader is None, "a node that lacks `two` was elected by one that forgot it"
    await cluster.start(leader)
    await cluster.settled()
    assert cluster[emptied].machine.entries() == [b"one", b"two"]
    cluster.kill(leader)
    await cluster.propose(b"three")  # it has caught up, and votes again


@virtual
async def test_second_leader_in_the_same_term_halts_the_node():
    puppet = await Puppet.start()
    term = await puppet.lead()
    puppet.follow(term=term)
    assert "both lead" in puppet.consensus.halted


@virtual
async def test_broken_connection_to_the_leader_shortens_the_election_timeout():
    puppet = await Puppet.start()
    puppet.follow((1, b"1"))
    await puppet.settle()
    puppet.node.endpoint.receiver.on_disconnected("c")
    assert puppet.consensus.leader == "b"
    puppet.node.endpoint.receiver.on_disconnected("b")
    assert puppet.consensus.leader is None
    await asyncio.sleep(RaftSettings().broken_link_max_s + 0.03)
    assert puppet.heard(PreVoteRequest)


@virtual
async def test_journal_is_durable_up_to_the_index_of_a_new_snapshot():
    """So the journal can stand in for a damaged snapshot."""
    puppet = await Puppet.start(snapshot_entries=5)
    term = await puppet.lead()
    puppet.say("b", AppendReply(term, True, 1))
    last = [puppet.consensus.append(b"%d" % n) for n in range(10)][-1]
    for peer in "bc":
        puppet.say(peer, AppendReply(term, True, last))
    storage = puppet.node.engine.storage
    await puppet.cluster.wait(lambda: storage.position.index)
    assert storage.position.index == last
    assert storage.journal.durable_index == last


@virtual
async def test_only_the_leader_can_request_an_immediate_election():
    puppet = await Puppet.start()
    puppet.follow((1, b"1"))
    await puppet.settle()
    puppet.say("c", TimeoutNow(1))
    assert puppet.heard(VoteRequest) == []
    puppet.say("b", TimeoutNow(1))
    assert [m.transfer for m in puppet.heard(VoteRequest)] == [True, True]


@virtual
async def test_followers_learn_of_a_commit_without_waiting_for_a_heartbeat():
    cluster = await Cluster().start()
    await cluster.propose(b"one")
    began = cluster.loop.time()
    await cluster.propose(b"two")
    assert cluster.loop.time() - began < 0.02


@virtual
async def test_full_disk_fails_a_snapshot_without_halting_the_node():
    cluster = await Cluster("a", snapshot_entries=10).start()
    node = cluster["a"]
    await cluster.propose(b"one")
    create = node.disk.create

    def full(path: Path):
        if path.name == "writing.tmp":
            raise OSError(errno.ENOSPC, "no space left on device")
        return create(path)

    node.disk.create = full
    await cluster.propose(*[b"x"] * 30)
    assert node.consensus.halted is None
    assert node.consensus.stats.snapshot_failures > 0
    node.disk.create = create
    await cluster.propose(*[b"y"] * 30)
    await cluster.wait(lambda: node.consensus.stats.snapshots_taken)
