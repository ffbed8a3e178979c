"""The small pure parts: settings, ballots, the election timer, progress, the log in memory."""

import random

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from timeball.cluster.raft.config import CommitSettings, RaftSettings
from timeball.cluster.raft.core.election import Ballot, ElectionTimer, log_is_current, quorum
from timeball.cluster.raft.core.flow_control import SendWindow
from timeball.cluster.raft.core.progress import FollowerProgress, State
from timeball.cluster.raft.storage.memory_log import Entry, MemoryLog
from timeball.cluster.raft.transport.messages import AppendReply, Message


def test_default_raft_settings_are_valid():
    RaftSettings().validate()
    CommitSettings().validate()


@pytest.mark.parametrize(
    ("wrong", "message"),
    [
        ({"heartbeat_s": 0.3}, "election_min_s"),
        ({"election_max_s": 0.3}, "election_max_s"),
        ({"broken_link_min_s": 0.5}, "broken_link_min_s"),
        ({"leader_fallback_s": 0.5}, "leader_fallback_s"),
        ({"max_frame_bytes": 1000}, "max_frame_bytes"),
        ({"max_send_buffer_bytes": 1000}, "max_send_buffer_bytes"),
        ({"redial_max_s": 0.01}, "redial_max_s"),
        ({"mark_every_s": 0.5}, "mark_every_s"),
        ({"tick_s": 0.1}, "tick_s"),
        ({"tick_s": 0.0}, "tick_s"),
        ({"snapshot_entries": 0}, "snapshot_entries"),
        ({"segment_bytes": -1}, "segment_bytes"),
        ({"log_memory_bytes": 2 * 1024 * 1024 - 1}, "log_memory_bytes must be at least"),
        ({"cluster": ""}, "cluster"),
        ({"cluster": "x" * 65}, "cluster"),
    ],
)
def test_contradictory_raft_settings_are_rejected(wrong: dict, message: str):
    with pytest.raises(ValueError, match=message):
        RaftSettings(**wrong).validate()


@pytest.mark.parametrize("name", CommitSettings.__struct_fields__)
def test_invalid_group_commit_settings_are_rejected(name: str):
    with pytest.raises(ValueError, match=name):
        CommitSettings(**{name: -1}).validate()


def test_settings_reject_new_work_before_proposals_would_expire():
    with pytest.raises(ValueError, match="less than deadline_s"):
        CommitSettings(max_wait_s=5.0).validate()


@given(members=st.integers(1, 9))
def test_any_two_quorums_share_a_member(members: int):
    assert 2 * quorum(members) > members
    assert 2 * (quorum(members) - 1) <= members


@given(votes=st.lists(st.sampled_from("abcdexyz"), max_size=20), members=st.sampled_from("135"))
def test_election_is_won_by_a_majority_of_distinct_members(votes: list[str], members: str):
    voters = "abcde"[: int(members)]
    ballot = Ballot(1, voters, "a", pre_vote=False)
    for voter in votes:
        ballot.grant(voter)
    granted = {"a", *votes} & set(voters)
    assert ballot.won == (len(granted) > len(voters) / 2)
    assert ballot.unanswered() == sorted(set(voters) - granted)


def test_longer_log_with_an_older_term_is_not_up_to_date():
    assert log_is_current(2, 1, 1, 9)
    assert log_is_current(2, 5, 2, 5)
    assert not log_is_current(1, 9, 2, 1)
    assert not log_is_current(2, 4, 2, 5)


@given(seed=st.integers(0, 1000))
def test_election_deadlines_come_from_the_injected_random_generator(seed: int):
    settings = RaftSettings()
    timer = ElectionTimer(settings, random.Random(seed))
    timer.reset(100.0)
    low, high = settings.election_min_s, settings.election_max_s
    assert 100 + low <= timer.deadline <= 100 + high
    again = ElectionTimer(settings, random.Random(seed))
    again.reset(100.0)
    assert again.deadline == timer.deadline
    timer.lost_link_to_leader(100.0)
    assert timer.deadline <= 100 + settings.broken_link_max_s
    assert not timer.hears_leader(100.0)


class CountingRandom(random.Random):
    """Counts what was drawn."""

    draws = 0

    def uniform(self, a: float, b: float) -> float:
        self.draws += 1
        return super().uniform(a, b)


def test_election_timeout_is_drawn_per_election_not_per_message():
    settings, rng = RaftSettings(), CountingRandom(1)
    timer = ElectionTimer(settings, rng)
    timer.reset(0.0)
    first = timer.deadline
    for now in range(1, 100):
        timer.heard_leader(float(now))
        assert timer.deadline == pytest.approx(now + first)
    assert rng.draws == 1
    timer.reset(0.0)
    assert timer.deadline != first


def test_leader_message_after_a_broken_link_restores_the_full_election_timeout():
    settings = RaftSettings()
    timer = ElectionTimer(settings, random.Random(1))
    timer.reset(0.0)
    full = timer.deadline
    timer.lost_link_to_leader(0.0)
    assert timer.deadline < full
    timer.heard_leader(1.0)
    assert timer.deadline == 1.0 + full


def test_late_election_timer_check_gets_one_extension_until_the_next_reset():
    settings = RaftSettings()
    timer = ElectionTimer(settings, random.Random(1))
    timer.reset(0.0)
    assert not timer.due(0.01)
    assert not timer.due(5.0)
    assert timer.due(10.0)
    timer.heard_leader(10.0)
    assert not timer.due(20.0)
    assert timer.due(20.0 + 3 * settings.tick_s)


def test_idle_sleep_ends_before_the_election_deadline_and_keeps_the_extension():
    settings = RaftSettings()
    timer, rest_s = ElectionTimer(settings, random.Random(1)), settings.heartbeat_s
    timer.reset(0.0)
    assert not timer.rest(timer.deadline - rest_s, rest_s)
    assert not timer.rest(0.0, settings.broken_link_min_s + 0.001)
    assert not timer.due(0.0)
    assert timer.rest(0.0, rest_s)
    assert not timer.due(rest_s + 0.005)
    assert not timer.due(5.0), "this stall is the first"


def test_successful_append_reply_never_lowers_the_next_index():
    progress = FollowerProgress(5, 0.0, SendWindow(100, 100))
    progress.accepted(4)
    assert (progress.state, progress.next) == (State.REPLICATING, 5)
    progress.sent(9, 100, 0, 0.0)
    progress.sent(12, 100, 0, 0.0)
    assert progress.next == 13
    assert progress.accepted(9)
    assert not progress.accepted(7)
    assert (progress.next, progress.match) == (13, 9)


def test_appends_in_flight_are_limited_and_replies_free_their_slots():
    progress = FollowerProgress(1, 0.0, SendWindow(100, 100))
    progress.accepted(0)
    progress.sent(3, 100, 0, 0.0)
    assert not progress.may_replicate
    progress.accepted(2)
    assert not progress.may_replicate
    progress.accepted(3)
    assert progress.may_replicate


def test_only_the_rejection_of_the_outstanding_probe_is_acted_on():
    progress = FollowerProgress(10, 0.0, SendWindow(100, 100))
    progress.sent(9, 0, 0, 0.0)
    assert not progress.refused(AppendReply(1, False, 7), 3)
    assert progress.refused(AppendReply(1, False, 9), 4)
    assert progress.next == 4
    assert progress.may_probe


def test_rejection_below_the_match_index_is_ignored_as_stale():
    progress = FollowerProgress(10, 0.0, SendWindow(100, 100))
    progress.accepted(9)
    assert not progress.refused(AppendReply(1, False, 9), 1)
    assert progress.refused(AppendReply(1, False, 15), 1)
    assert progress.next == 10, "never below what was matched"


def test_new_connection_resets_the_match_index():
    progress = FollowerProgress(10, 0.0, SendWindow(100, 100))
    progress.accepted(9)
    progress.restart(20)
    assert (progress.match, progress.next, progress.state) == (0, 20, State.PROBING)


terms = st.lists(st.integers(1, 5), min_size=1, max_size=30).map(sorted)


def log_of(terms: list[int], base: int = 0) -> MemoryLog:
    log = MemoryLog(base, 0)
    for offset, term in enumerate(terms, 1):
        log.append(Entry(b"%d" % offset, base + offset, term))
    return log


@given(terms=terms, forget=st.integers(0, 30), base=st.integers(0, 100))
def test_log_lookup_by_index_works_after_compaction(terms: list[int], forget: int, base: int):
    log = log_of(terms, base)
    forget = min(forget, len(terms))
    log.forget_to(base + forget)
    log.forget_to(base)
    assert log.base_index == base + forget
    assert log.last_index == base + len(terms)
    for index in range(base + forget + 1, base + len(terms) + 1):
        assert log.get(index).data == b"%d" % (index - base)
        assert log.term_at(index) == terms[index - base - 1]
    assert log.term_at(base + forget) == ([0, *terms])[forget]
    assert log.term_at(base + forget - 1) is None
    assert log.term_at(log.last_index + 1) is None


@given(terms=terms, start=st.integers(1, 30), entries=st.integers(1, 5), size=st.integers(1, 9))
def test_log_slices_are_bounded_but_never_empty(
    terms: list[int], start: int, entries: int, size: int
):
    log = log_of(terms)
    start = min(start, len(terms))
    chosen = log.slice(start, entries, size)
    assert 1 <= len(chosen) <= entries
    assert [e.index for e in chosen] == list(range(start, start + len(chosen)))
    assert len(chosen) == 1 or sum(len(e.data) for e in chosen) <= size
    assert log.slice(log.last_index + 1, entries, size) == []


@given(terms=terms, index=st.integers(1, 30), floor=st.integers(0, 30), term=st.integers(0, 6))
def test_log_finds_the_first_and_last_index_of_a_term(
    terms: list[int], index: int, floor: int, term: int
):
    log = log_of(terms)
    index = min(index, len(terms))
    floor = min(floor, index - 1)
    first = log.first_index_of_term(index, floor)
    same = [i for i in range(floor + 1, index + 1) if terms[i - 1] == terms[index - 1]]
    assert first == same[0]
    upto = log.last_index_up_to_term(index, term)
    assert upto == max([i for i in range(1, index + 1) if terms[i - 1] <= term], default=0)


def test_log_rejects_index_gaps_and_decreasing_terms():
    log = log_of([1, 3])
    with pytest.raises(AssertionError, match="consecutive"):
        log.append(Entry(b"", 4, 3))
    with pytest.raises(AssertionError, match="term"):
        log.append(Entry(b"", 3, 2))


def test_raft_message_tags_and_fields_do_not_change():
    """Old and new releases talk to one another during an upgrade."""
    shapes = {
        struct.__struct_config__.tag: (struct.__name__, struct.__struct_fields__)
        for struct in Message.__value__.__args__
    }
    assert shapes == {
        1: ("PreVoteRequest", ("term", "last_index", "last_term")),
        2: ("PreVoteReply", ("term", "asked_term", "granted")),
        3: ("VoteRequest", ("term", "last_index", "last_term", "transfer")),
        4: ("VoteReply", ("term", "granted")),
        5: (
            "Append",
            ("term", "prev_index", "prev_term", "commit_index", "entries", "round", "notice"),
        ),
        6: (
            "AppendReply",
            (
                "term",
                "accepted",
                "index",
                "hint_index",
                "hint_term",
                "round",
                "incarnation",
                "votes",
                "level",
                "has_history",
                "has_space",
            ),
        ),
        7: ("SnapshotChunk", ("term", "index", "last_term", "size", "offset", "data")),
        8: ("SnapshotReply", ("term", "index", "received", "installed", "incarnation", "votes")),
        9: ("TimeoutNow", ("term",)),
        10: ("ReadRequest", ("term", "number")),
        11: ("ReadReply", ("term", "number", "index")),
        12: (
            "Introduction",
            (
                "term",
                "incarnation",
                "standing",
                "founders",
                "answers_clock_probes",
                "accepts_asides",
                "state_capacity",
                "added_index",
                "members",
                "in_file",
                "report",
            ),
        ),
        13: ("Admission", ("term", "incarnation", "index", "founders", "added_index")),
        14: ("ClockProbe", ("term", "number")),
        15: ("ClockReply", ("term", "number", "wall_ms", "confirmed_ms", "skewed")),
        16: ("Aside", ("term", "data")),
        17: ("Welcome", ("term", "added_index")),
        18: ("RemovalNotice", ("term", "index", "added_again")),
    }


def test_messages_with_wrong_field_types_are_rejected():
    for wrong in ([9, "1"], [9, True], [9], [99, 1], {"term": 1}, [5, 1, 1, 1, 1, [[1, "x"]]]):
        with pytest.raises(msgspec.MsgspecError):
            msgspec.msgpack.decode(msgspec.msgpack.encode(wrong), type=Message)
