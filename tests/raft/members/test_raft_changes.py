"""Adding, removing and moving members, and transferring leadership, in virtual time."""

import asyncio
from itertools import permutations

import pytest
from msgspec.structs import replace

from support.raft_harness import Cluster, Puppet, virtual
from timeball.cluster.raft.core.clock_monitor import Clocks
from timeball.cluster.raft.errors import (
    ChangeRefused,
    Misconfigured,
    NotConfirmed,
    NotLeader,
    OutcomeUnknown,
    UnknownMember,
)
from timeball.cluster.raft.guarded_clock import GuardedClock
from timeball.cluster.raft.members import MEMBERS_PREFIX
from timeball.cluster.raft.transport.messages import Append, AppendReply, PreVoteRequest


async def started(names="abc", **settings):
    cluster = await Cluster(names, **settings).start()
    await cluster.propose(b"one")
    return cluster


def add(leader, name):
    return leader.consensus.add_member(name, (name, 1), "")


def changes_in(message):
    entries = message.entries if isinstance(message, Append) else []
    return [data for _, data in entries if data.startswith(MEMBERS_PREFIX)]


async def add_non_voter(cluster, name):
    """Add a running node that never reports its history as copied."""
    cluster.prepare(name, history_caught_up=lambda: False)
    await cluster.start(name)
    await add(cluster.leader, name)
    await cluster.wait(lambda: cluster[name].consensus.standing == "voter")
    await cluster.settled()


def waiting_for(cluster, name):
    return next(p.waiting_for for p in cluster.leader.consensus.peers() if p.name == name)


@virtual
async def test_cluster_grows_from_one_node_to_five_and_ends_with_none_of_the_first():
    cluster = await started("a")
    identity = cluster["a"].consensus.cluster_id
    for name in "bcde":
        await cluster.add(name)
        await cluster.propose(name.encode())
    with pytest.raises(NotLeader):
        await cluster["a"].consensus.remove_member("a")
    await cluster.remove("a")
    await cluster.remove(cluster.followers()[0].name)
    left = [name for name, member in cluster.members.items() if member.up]
    await cluster.propose(b"last")
    for name in left:
        cluster.kill(name, power_lost=True)
    await cluster.start(*left)
    await cluster.settled()
    for name in left:
        assert cluster[name].machine.entries() == [b"one", b"b", b"c", b"d", b"e", b"last"]
        assert cluster[name].consensus.members.voters == left
        assert cluster[name].recorder.members[-1].voters == left
        assert cluster[name].consensus.cluster_id == identity


@virtual
async def test_cluster_that_never_changes_stores_no_members():
    cluster = await started()
    await cluster.snapshot("a")
    assert not any(MEMBERS_PREFIX in data.written for data in cluster["a"].disk.files.values())
    assert cluster["a"].recorder.members == []
    with pytest.raises(ValueError, match="like a change"):
        cluster.leader.consensus.append(MEMBERS_PREFIX)


@virtual
async def test_new_member_is_promoted_only_with_its_log_its_history_and_the_feature_level():
    cluster, history, level = await started("a"), [], [2]
    cluster.leader.engine.cluster_level = lambda: level[0]
    await add(cluster.leader, "b")
    await cluster.propose(b"a node that is down blocks nothing")
    assert waiting_for(cluster, "b") == "connection"
    cluster.prepare("b", history_caught_up=lambda: bool(history))
    history.append(True)
    await cluster.start("b")
    await asyncio.sleep(1)
    assert waiting_for(cluster, "b") == "upgrade"
    history.clear()
    await asyncio.sleep(0.2)
    level[0] = 1
    await asyncio.sleep(1)
    assert waiting_for(cluster, "b") == "history"
    cluster.wire.tap = lambda _from, _to, message: not getattr(message, "entries", None)
    cluster.leader.consensus.append(b"missed")
    await asyncio.sleep(1)
    history.append(True)
    await asyncio.sleep(1)
    assert waiting_for(cluster, "b") == "log"
    assert cluster.leader.consensus.members.voters == ["a"]
    cluster.wire.tap = None
    await cluster.wait(
        lambda: cluster["b"].consensus._engine.member_tracker.committed.voters == ["a", "b"]
    )


@virtual
async def test_non_voter_counts_for_no_commit_no_read_and_no_quorum():
    cluster = await started()
    await add_non_voter(cluster, "d")
    leader = cluster.leader
    for name in set("abc") - {leader.name}:
        cluster.isolate(name)
    index = leader.consensus.append(b"two")
    with pytest.raises(NotConfirmed):
        await leader.consensus.read(0, strong=True)
    assert cluster["d"].consensus.last_index == index > leader.consensus.commit_index
    assert leader.consensus.role == "follower"


@virtual
async def test_read_in_flight_is_confirmed_as_soon_as_the_only_other_voter_is_removed():
    cluster = await started("ab")
    leader, (other,) = cluster.leader, cluster.followers()
    cluster.isolate(other.name)
    read = leader.consensus.read(0, strong=True)
    await asyncio.sleep(0.01)
    assert not read.done()
    removal = leader.consensus.remove_member(other.name)
    await asyncio.wait_for(read, cluster.settings.probe_retry_s / 2)
    await removal


@virtual
async def test_non_voter_neither_runs_for_election_nor_is_asked_to_vote():
    cluster = await started()
    await add_non_voter(cluster, "d")
    with pytest.raises(ChangeRefused, match="still catching up"):
        await cluster.leader.consensus.transfer_leadership("d")
    cluster.kill(cluster.leader.name)
    cluster.kill(next(name for name in "abc" if cluster[name].up))
    cluster.wire.sent.clear()
    await asyncio.sleep(3)
    asked = [(a, b) for a, b, message in cluster.wire.sent if isinstance(message, PreVoteRequest)]
    assert asked
    assert not any("d" in link for link in asked)
    assert cluster["d"].consensus.halted is None


@pytest.mark.parametrize("non_voters", ["b", "bc"])
@virtual
async def test_clocks_of_non_voters_make_no_majority(non_voters):
    cluster, ahead_ms = Cluster("a" if non_voters == "b" else "ade"), {}

    def clocks(name):
        def wall_ms():
            return int(cluster.loop.time() * 1000) + ahead_ms.get(name, 0)

        return Clocks(GuardedClock(wall_ms, cluster.loop.time, alone=False), lambda _entry: 0)

    for name, member in cluster.members.items():
        member.options = {"clocks": clocks(name)}
    await cluster.start()
    await cluster.elected()
    for name in non_voters:
        ahead_ms[name] = 3_600_000
        cluster.prepare(name, history_caught_up=lambda: False, clocks=clocks(name))
        await cluster.start(name)
        await add(cluster.leader, name)
    await asyncio.sleep(2)
    if non_voters == "bc":
        ahead_ms["d"] = 3_600_000  # one voter of three, with both non-voters
        await asyncio.sleep(3)
    for name, member in cluster.members.items():
        if name in cluster.first_names or non_voters == "b":
            now_ms = member.options["clocks"].guarded.now_ms()
            assert abs(now_ms - cluster.loop.time() * 1000) < 500, name


@virtual
async def test_restart_with_differing_clocks_reads_no_log_time_from_a_change():
    cluster, read = Cluster("ab"), []
    await cluster.start()
    await cluster.elected()
    cluster.leader.consensus.append(b"write")
    await add(cluster.leader, "c")
    await asyncio.sleep(0.5)
    for name, ahead_ms in (("a", 0), ("b", 3_600_000)):

        def wall_ms(ahead_ms=ahead_ms):
            return int(cluster.loop.time() * 1000) + ahead_ms

        guarded = GuardedClock(wall_ms, cluster.loop.time, alone=False)
        cluster[name].options = {"clocks": Clocks(guarded, lambda entry: read.append(entry) or 0)}
        cluster.kill(name)
    await cluster.start("a", "b")
    await cluster.elected()
    assert set(read) == {b"write"}


@virtual
async def test_second_change_waits_until_the_first_is_committed():
    cluster = await started("abcde")
    leader, (x, y, *_) = cluster.leader, cluster.followers()
    cluster.wire.tap = lambda _from, _to, message: not changes_in(message)
    first, second = (leader.consensus.remove_member(member.name) for member in (x, y))
    await asyncio.sleep(4)
    assert len(leader.consensus.members.names) == 4
    with pytest.raises(OutcomeUnknown):
        await first
    with pytest.raises(ChangeRefused, match="earlier change"):
        await second
    third = leader.consensus.remove_member(y.name)
    await asyncio.sleep(1)
    assert len(leader.consensus.members.names) == 4
    cluster.wire.tap = None
    assert len((await third).names) == 3


@virtual
async def test_new_leader_commits_an_entry_of_its_term_before_it_changes_the_members():
    """Its change could otherwise overlap with one that its predecessor left on another node."""
    puppet = await Puppet.start("abcd")
    term = await puppet.lead()
    change = puppet.consensus.remove_member("d")
    for _ in range(10):
        await asyncio.sleep(0.05)
        for peer in "bc":
            puppet.say(peer, AppendReply(term, True, 0, incarnation=7))
    assert puppet.consensus.members.names == list("abcd")
    for index in (1, 2):
        for peer in "bc":
            puppet.say(peer, AppendReply(term, True, index, incarnation=7))
        await asyncio.sleep(0.05)
    assert (await change).names == list("abc")


async def leave_uncommitted_removal(cluster):
    """The leader appends a removal that reaches no other node, and is cut off."""
    old, target = cluster.leader, cluster.followers()[0]
    cluster.wire.tap = lambda sender, _to, message: sender != old.name or not changes_in(message)
    change = old.consensus.remove_member(target.name)
    await cluster.wait(lambda: target.name not in old.consensus.members)
    assert target.name in old.consensus._engine.member_tracker.committed
    cluster.isolate(old.name)
    with pytest.raises(OutcomeUnknown):
        await change
    await cluster.elected()
    return old, target


@pytest.mark.parametrize("restart", [False, True])
@virtual
async def test_truncated_change_is_undone_and_removes_no_node(restart):
    cluster = await started("abcd")
    old, target = await leave_uncommitted_removal(cluster)
    if restart:
        cluster.kill(old.name)
        await cluster.start(old.name)
        assert target.name not in old.consensus.members
    cluster.heal()
    await cluster.propose(b"two")
    assert old.consensus.members.names == old.engine.members.names == list("abcd")
    assert target.recorder.removals == []
    cluster.kill(old.name)
    await cluster.start(old.name)
    assert old.consensus.members.index == 0


@virtual
async def test_changes_that_overlap_across_a_leader_change_lose_no_write():
    cluster = await started("abcd")
    old, first = await leave_uncommitted_removal(cluster)
    new = cluster.leader
    second, third = [m for m in cluster.followers() if m is not old][:2]
    if second is first:
        second, third = third, second
    await cluster.remove(second.name)
    index = new.consensus.append(b"two")
    await cluster.wait(lambda: new.consensus.applied_index == index)
    # The old leader and the second removed node would be a majority of the old leader's members.
    second.engine.storage._save(replace(second.engine.storage.metadata, removed=False))
    cluster.heal()
    cluster.wire.cut = {
        link for a in (old, second) for b in (new, third) for link in permutations((a.name, b.name))
    }
    await cluster.start(second.name)
    await asyncio.sleep(3)
    assert old.recorder.leadership[-1] is None
    cluster.kill(second.name)
    cluster.heal()
    await cluster.settled()
    assert old.machine.entries() == [b"one", b"two"]
    assert old.consensus.members.names == sorted(set("abcd") - {second.name})


@virtual
async def test_change_that_would_lose_the_quorum_is_refused_and_a_dead_node_can_be_removed():
    cluster = await started()
    leader, (dead, live) = cluster.leader, cluster.followers()
    cluster.isolate(dead.name)  # just now, and its connection still looks fine
    with pytest.raises(ChangeRefused, match=f"need 2 of 2 voters.*up: {dead.name}"):
        await leader.consensus.remove_member(live.name)
    with pytest.raises(ChangeRefused, match="no quorum"):
        await leader.consensus.remove_member(leader.name)
    with pytest.raises(ChangeRefused, match="it is down"):
        await leader.consensus.transfer_leadership(dead.name)
    cluster.kill(dead.name)
    await cluster.remove(dead.name)
    await cluster.remove(live.name)
    with pytest.raises(ChangeRefused, match="only voter"):
        await leader.consensus.remove_member(leader.name)
    await cluster.propose(b"two")


@virtual
async def test_repeated_changes_write_nothing_and_impossible_ones_are_refused():
    cluster = await started()
    leader = cluster.leader.consensus
    for change in (
        lambda: leader.add_member("d", ("d", 1), "d:2"),
        lambda: leader.move_member("d", None, "d:3"),
        lambda: leader.remove_member("d"),
    ):
        members = await change()
        assert await change() == members == leader._engine.member_tracker.committed
        assert leader.last_index == members.index
    await leader.add_member("d", ("d", 1), "d:2")
    for change, error, reason in (
        (leader.add_member("d", ("x", 1), "d:2"), ChangeRefused, "move it instead"),
        (leader.add_member("e", ("a", 1), ""), ChangeRefused, "'a' already has that address"),
        (leader.move_member("a", None, "d:2"), ChangeRefused, "'d' already has that address"),
        (leader.move_member("x", ("x", 1), None), UnknownMember, "not a member"),
        (leader.remove_member("x"), UnknownMember, "not a member"),
        (leader.transfer_leadership("x"), UnknownMember, "not a member"),
        (cluster.followers()[0].consensus.remove_member("d"), NotLeader, "the leader is"),
    ):
        with pytest.raises(error, match=reason):
            await change


@virtual
async def test_transfer_applies_every_write_before_the_named_node_takes_over():
    cluster = await started("abcde")
    old, (*others, successor) = cluster.leader, cluster.followers()
    for other in others:
        cluster.wire.bytes_per_s[other.name] = 50_000
    transfer, last = old.consensus.transfer_leadership(successor.name), 0
    with pytest.raises(NotLeader):  # noqa: PT012
        for _ in range(100):
            last = old.consensus.append(bytes(500))
            await asyncio.sleep(0.001)
    await cluster.wait(lambda: old.consensus.role != "leader")
    assert old.consensus.applied_index == last
    await transfer
    assert await cluster.elected() is successor


@virtual
async def test_leader_accepts_writes_again_when_its_successor_does_not_take_over():
    cluster = await started()
    leader, successor = cluster.leader, cluster.followers()[0]
    cluster.wire.tap = lambda _from, _to, message: type(message).__name__ != "TimeoutNow"
    with pytest.raises(ChangeRefused, match="did not take over"):
        await leader.consensus.transfer_leadership(successor.name)
    await cluster.propose(b"two")
    assert cluster.leader is leader


@virtual
async def test_removed_leader_transfers_leadership_and_never_leads_without_being_a_member():
    cluster = await started()
    old = cluster.leader
    with pytest.raises(NotLeader) as raised:
        await old.consensus.remove_member(old.name)
    assert old.consensus.members.index == 0
    assert raised.value.leader == (await cluster.elected()).name != old.name
    await cluster.remove(old.name)
    await cluster.propose(b"two")


@virtual
async def test_snapshot_carries_the_members_to_a_follower_and_across_restarts():
    cluster = await started(trailing_entries=1, segment_bytes=64)
    leader, (absent, _) = cluster.leader, cluster.followers()
    cluster.kill(absent.name)
    await cluster.add("d")
    for _ in range(3):
        await cluster.propose(b"x", b"y", b"z")
        await cluster.snapshot(leader.name)
    await cluster.start(absent.name)
    await cluster.settled()
    assert absent.recorder.installed
    assert absent.engine.members.voters == list("abcd")
    await cluster.propose(b"more")
    await cluster.snapshot(absent.name)
    for name in "abcd":
        cluster.kill(name)
    await cluster.start(absent.name)
    assert absent.engine.log.changes == []
    assert absent.engine.members.voters == list("abcd")


@virtual
async def test_snapshot_omits_a_change_that_is_not_committed():
    cluster = await started("abcd")
    old, _ = await leave_uncommitted_removal(cluster)
    await cluster.snapshot(old.name)
    snapshot = old.engine.storage.snapshots.newest()
    snapshot.verify()
    assert snapshot.members is None


@virtual
async def test_node_that_missed_every_change_follows_a_leader_that_it_never_knew():
    cluster = await started()
    absent = cluster.followers()[0]
    cluster.kill(absent.name)
    for name in "de":
        await cluster.add(name)
    await cluster.leader.consensus.transfer_leadership("e")
    for name in sorted(set("abc") - {absent.name}):
        await cluster.remove(name)
    cluster.kill("d")
    cluster.kill("e")
    await cluster.start("e", absent.name)  # e needs the vote of a node that has not heard of it
    await cluster.propose(b"two")
    assert absent.consensus.members.voters == [absent.name, "d", "e"]


@virtual
async def test_stored_members_and_id_win_over_an_edited_file_only_after_a_change():
    cluster = await started()
    node, identity = cluster.followers()[0], cluster.leader.consensus.cluster_id
    cluster.kill(node.name)
    node.file = node.name
    with pytest.raises(Misconfigured, match="another list of members"):
        await cluster.start(node.name)
    node.options = {"cluster_id": identity}
    cluster.isolate(node.name)
    await cluster.start(node.name)
    await asyncio.sleep(2)
    assert node.consensus.role == "follower"
    assert "lists other nodes" in node.consensus.obstacle
    cluster.heal()
    await cluster.add("d")
    await cluster.settled()
    cluster.kill(node.name)
    node.options = {"cluster_id": "0" * 32}
    with pytest.raises(Misconfigured, match=identity):
        await cluster.start(node.name)
    node.options = {}
    await cluster.start(node.name)
    assert (node.consensus.cluster_id, node.consensus.members.voters) == (identity, list("abcd"))
