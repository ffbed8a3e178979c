"""Removed nodes, names that are added again, and emptied disks in a cluster that changes."""

import asyncio
import random
from pathlib import Path

import pytest

from support.raft_checker import Checker
from support.raft_harness import Cluster, ListMachine, virtual
from timeball.cluster.raft.errors import ChangeRefused, ConsensusError, Removed
from timeball.cluster.raft.members import ClusterMember, Members
from timeball.cluster.raft.storage.recovery import recover_from_survivor
from timeball.cluster.raft.transport.messages import (
    Append,
    Introduction,
    RemovalNotice,
    VoteRequest,
)


async def started(names="abc", **settings):
    cluster = await Cluster(names, **settings).start()
    await cluster.propose(b"one")
    return cluster


async def without_a_dead_node():
    cluster = await started()
    dead = cluster.followers()[0]
    cluster.kill(dead.name)
    await cluster.remove(dead.name)
    await cluster.settled()
    return cluster, dead


async def empty(cluster, name):
    cluster.kill(name)
    cluster[name].disk.wipe()
    await cluster.start(name)


@virtual
async def test_removed_node_stops_for_good_and_never_receives_its_removal():
    cluster = await started()
    node = cluster.followers()[0]
    await cluster.remove(node.name)
    assert node.recorder.removals == node.recorder.halts == [str(Removed(node.name))]
    assert node.engine.log.changes == []
    with pytest.raises(Removed):
        await cluster.start(node.name)


@pytest.mark.parametrize("emptied", [False, True])
@virtual
async def test_removed_node_that_returns_learns_of_it_from_any_member(emptied):
    cluster, dead = await without_a_dead_node()
    cluster.isolate(cluster.leader.name)
    if emptied:
        dead.disk.wipe()
    await cluster.start(dead.name)
    await cluster.wait(lambda: dead.recorder.removals)


@virtual
async def test_removed_node_cannot_disturb_the_others():
    cluster, dead = await without_a_dead_node()
    leader, term = cluster.leader, cluster.leader.consensus.term
    for member in (leader, *cluster.followers()):
        for message in (VoteRequest(99, 99, 99, transfer=True), Append(99, 0, 0, 0, [])):
            member.endpoint.receiver.on_message(dead.name, message)
        assert member.consensus.term == term
    assert cluster.leader is leader


@virtual
async def test_name_is_added_again_and_only_its_old_disk_is_turned_away():
    cluster, old = await without_a_dead_node()
    new = cluster.prepare(old.name)
    await cluster.start(new.name)
    await asyncio.sleep(2)
    assert new.consensus.halted is None, "it was started early, and waits"
    await cluster.leader.consensus.add_member(new.name, (new.name, 1), "")
    await cluster.wait(
        lambda: new.name in cluster.leader.consensus._engine.member_tracker.committed.voters
    )
    await cluster.propose(b"two")
    late = RemovalNotice(0, new.consensus.members.removal(new.name).index, added_again=False)
    new.endpoint.receiver.on_message(cluster.leader.name, late)
    assert new.consensus.halted is None
    await empty(cluster, new.name)
    await cluster.wait(lambda: new.consensus.standing == "voter")
    cluster.kill(new.name)
    cluster.members[old.name] = old
    await cluster.start(old.name)
    await cluster.wait(lambda: old.recorder.removals, limit_s=3)
    assert old.machine.entries() == []


@virtual
async def test_node_that_knows_only_the_removal_accepts_the_new_node_of_that_name():
    cluster, old = await without_a_dead_node()
    await cluster.add("d")
    await cluster.settled()
    stale = next(member for member in cluster.followers() if member.name != "d")
    cluster.kill(stale.name)
    await cluster.add(old.name)
    await cluster.settled()
    for name in "abcd":
        if cluster[name].up:
            cluster.kill(name)
    lost = []

    def lose_first_introductions(_sender, _target, message):
        lost.extend([message] if isinstance(message, Introduction) else [])
        return not isinstance(message, Introduction) or len(lost) > 6

    cluster.wire.tap = lose_first_introductions
    await cluster.start(stale.name, old.name, "d")
    await cluster.propose(b"two")


@virtual
async def test_node_whose_addition_is_undone_before_its_admission_stops():
    cluster = await started()
    cluster.wire.tap = lambda _from, to, message: to != "d" or not getattr(message, "entries", 0)
    node = cluster.prepare("d")
    await cluster.start("d")
    await cluster.leader.consensus.add_member("d", ("d", 1), "")
    await asyncio.sleep(0.5)
    assert node.consensus.standing == "joining"
    await cluster.remove("d")
    with pytest.raises(Removed):
        await cluster.start("d")


@pytest.mark.parametrize("names", ["a", "abc"])
@virtual
async def test_nodes_that_join_never_bootstrap(names):
    cluster = Cluster(names)
    for name in names[-2:]:
        cluster.prepare(name)
    await cluster.start()
    await asyncio.sleep(3)
    assert {member.consensus.standing for member in cluster.members.values()} == {"blank"}
    assert "timeball cluster add" in cluster[names[-1]].consensus.obstacle


@virtual
async def test_emptied_first_node_whose_file_lists_only_itself_rejoins():
    cluster = await started("a")
    for name in "bc":
        await cluster.add(name)
    cluster.isolate("a")
    await empty(cluster, "a")
    await asyncio.sleep(0.15)  # the time until a peer dials it again
    assert cluster["a"].consensus.standing == "blank"
    cluster.heal()
    await cluster.wait(lambda: cluster["a"].consensus.standing == "voter")
    await cluster.propose(b"two")
    assert cluster["a"].machine.entries() == [b"one", b"two"]


@virtual
async def test_node_without_a_port_leads_at_once_on_a_new_disk_and_on_an_old_one():
    cluster = Cluster("a")
    for entry in (b"one", b"two"):
        await cluster.start("a")
        await asyncio.sleep(0.1)
        assert cluster["a"].consensus.role != "leader", "with a port, it waits to be dialled"
        cluster["a"].consensus.lead_alone()
        await asyncio.sleep(0.01)
        assert cluster["a"].consensus.role == "leader"
        await cluster.propose(entry)
        assert cluster["a"].machine.entries()[-1] == entry
        cluster.kill("a")


@virtual
async def test_emptied_first_node_that_only_a_joining_node_reaches_starts_no_second_cluster():
    cluster = await started("a")
    for name in "bc":
        await cluster.add(name)
    cluster.wire.tap = lambda _from, _to, message: type(message).__name__ != "Admission"
    await empty(cluster, "b")
    await cluster.settled()
    cluster.kill("c")
    await empty(cluster, "a")
    await asyncio.sleep(3)
    assert [cluster[name].consensus.standing for name in "ab"] == ["blank", "joining"]


@virtual
async def test_emptied_first_node_that_is_reached_as_its_wait_ends_starts_no_second_cluster():
    cluster = await started("a")
    await cluster.add("b")
    cluster.kill("b")
    await empty(cluster, "a")
    founders = cluster["b"].engine.storage.metadata.founders
    await asyncio.sleep(cluster.settings.election_min_s - 0.05)
    cluster.wire.latency_s = 0.1  # the introduction arrives after the wait
    await cluster.start("b")
    await asyncio.sleep(1)
    assert cluster["a"].engine.storage.metadata.founders == founders


@virtual
async def test_emptied_voter_counts_as_down_for_a_change():
    cluster = await started()
    leader, (emptied, other) = cluster.leader, cluster.followers()
    cluster.wire.tap = lambda _from, _to, message: type(message).__name__ != "Admission"
    await empty(cluster, emptied.name)
    await cluster.settled()
    with pytest.raises(ChangeRefused, match="no quorum"):
        await leader.consensus.remove_member(other.name)


@virtual
async def test_new_member_whose_disk_is_emptied_is_not_promoted_before_its_admission():
    cluster, history = await started(), []
    node = cluster.prepare("d", history_caught_up=lambda: bool(history))
    await cluster.start("d")
    await cluster.leader.consensus.add_member("d", ("d", 1), "")
    await cluster.wait(lambda: node.consensus.standing == "voter")
    cluster.wire.tap = lambda _from, _to, message: type(message).__name__ != "Admission"
    await empty(cluster, "d")
    history.append(True)
    await asyncio.sleep(2)
    assert "d" not in cluster.leader.consensus.members.voters
    cluster.wire.tap = None
    await cluster.wait(
        lambda: "d" in cluster.leader.consensus._engine.member_tracker.committed.voters
    )


@virtual
async def test_disk_that_is_emptied_after_it_acknowledged_a_change_does_not_help_to_commit_it():
    cluster = await started("abcde")
    leader, (target, emptied, slow, other) = cluster.leader, cluster.followers()
    held = {slow.name, other.name}
    cluster.wire.tap = lambda _from, to, message: (
        not (to in held and getattr(message, "entries", 0))
    )
    change = leader.consensus.remove_member(target.name)
    await cluster.wait(lambda: emptied.engine.members.index)
    await asyncio.sleep(0.05)
    await empty(cluster, emptied.name)
    await asyncio.sleep(0.2)
    held.remove(slow.name)
    await asyncio.sleep(1)
    assert not change.done(), "two voters of four hold it"
    held.clear()
    await change
    await cluster.wait(lambda: emptied.consensus.standing == "voter")


@virtual
async def test_recovery_after_a_change_starts_a_cluster_of_the_given_members():
    cluster = await started()
    await cluster.add("d")
    await cluster.settled()
    identity = cluster["d"].consensus.cluster_id
    for name in "abcd":
        cluster.kill(name)
    members = Members.first([ClusterMember("d", ("d", 1))])
    directories, numbers = {"d": Path("/data")}, lambda: 5
    arguments = ("d", directories, identity, ListMachine(), cluster.settings, numbers)
    recover_from_survivor(cluster["d"].disk, *arguments, members)
    await cluster.start("d")
    await cluster.propose(b"two")
    assert cluster["d"].machine.entries() == [b"one", b"two"]
    assert cluster["d"].consensus.members.names == ["d"]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
@virtual
async def test_random_changes_amid_crashes_and_lost_messages_lose_nothing(seed):
    rng, checker, unused = random.Random(seed), Checker(), list("defghijklmnopqrs")
    cluster = Cluster(seed=seed, snapshot_entries=12, trailing_entries=2, segment_bytes=256)
    for name in "abc":
        await checker.start(cluster, name)
    await cluster.elected()
    cluster.wire.loss = cluster.wire.repetition = cluster.wire.reordering = 0.05
    changes = []

    async def restart(name):
        try:
            await checker.start(cluster, name)
        except Removed:
            del cluster.members[name]

    for step in range(60):
        leaders = [member for member in cluster.members.values() if member.leads]
        for leader in leaders:
            checker.propose_at(leader, b"%d" % step)
            names, draw = leader.consensus.members.names, rng.random()
            if draw < 0.25 and len(names) < 6 and unused:
                name = cluster.prepare(unused.pop()).name
                await checker.start(cluster, name)
                changes.append(leader.consensus.add_member(name, (name, 1), ""))
            elif draw < 0.45:
                changes.append(leader.consensus.remove_member(rng.choice(names)))
            elif draw < 0.5:
                changes.append(leader.consensus.transfer_leadership(rng.choice(names)))
        await asyncio.sleep(rng.choice([0.001, 0.003, 0.05, 0.5]))
        node, draw = rng.choice([*leaders, *cluster.members.values()]), rng.random()
        if not node.up:
            await restart(node.name)
        elif draw < 0.15:
            cluster.kill(node.name, power_lost=True)
            await restart(node.name)
        elif draw < 0.3:
            cluster.isolate(node.name)
        elif draw < 0.6:
            cluster.heal()
    cluster.heal()
    cluster.wire.loss = 0.0
    await asyncio.sleep(6)
    for change in changes:
        assert not change.done() or isinstance(change.exception(), ConsensusError | None)
    final = (await cluster.elected()).consensus.members
    for name in set(cluster.members) - set(final.names):
        assert cluster[name].consensus.halted in (None, str(Removed(name)))
        cluster.kill(name)
        del cluster.members[name]
    await cluster.propose(b"last")
    assert final.voters == final.names
    checker.nothing_is_lost(cluster)
