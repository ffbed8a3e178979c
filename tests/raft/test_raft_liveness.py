"""A majority that can work gets a leader, although its disks are slow or short of space."""

import asyncio

import pytest

from support.raft_harness import Cluster, Member, Puppet, virtual
from timeball.cluster.raft.transport.messages import (
    Append,
    AppendReply,
    PreVoteReply,
    PreVoteRequest,
    TimeoutNow,
    VoteReply,
    VoteRequest,
)

LOW_BYTES = 200 * 2**20


async def campaign(puppet: Puppet) -> int:
    """Let the node win its next pre-vote. Return the term in which it then asks for votes."""
    await puppet.cluster.wait(lambda: puppet.heard(PreVoteRequest))
    term = puppet.consensus.term
    puppet.say("b", PreVoteReply(term, term, granted=True))
    assert puppet.heard(VoteRequest)
    return term + 1


# Slow disks.


@virtual
async def test_vote_that_arrives_after_several_election_timeouts_still_counts():
    puppet = await Puppet.start()
    term = await campaign(puppet)
    await asyncio.sleep(3)
    puppet.say("b", VoteReply(term, granted=True))
    assert (puppet.consensus.role, puppet.consensus.term) == ("leader", term)


@virtual
async def test_late_vote_does_not_count_in_the_next_election():
    puppet = await Puppet.start()
    term = await campaign(puppet)
    await campaign(puppet)
    puppet.say("b", VoteReply(term, granted=True))
    assert (puppet.consensus.role, puppet.consensus.term) == ("candidate", term + 1)


@virtual
async def test_pre_vote_and_late_vote_do_not_add_up_to_a_majority():
    puppet = await Puppet.start("abcde")
    await puppet.cluster.wait(lambda: puppet.heard(PreVoteRequest))
    for peer in "bc":
        puppet.say(peer, PreVoteReply(0, 0, granted=True))
    await asyncio.sleep(1)
    puppet.say("b", PreVoteReply(1, 1, granted=True))
    puppet.say("c", VoteReply(1, granted=True))
    assert (puppet.consensus.role, puppet.consensus.term) == ("candidate", 1)


@pytest.mark.parametrize(("rival", "last", "yields"), [("c", 1, True), ("b", 0, False)])
@virtual
async def test_only_the_better_candidate_of_a_split_vote_runs_next(rival, last, yields):
    puppet = await Puppet.start()
    puppet.follow((1, b"one"))
    term = await campaign(puppet)
    puppet.say(rival, VoteRequest(term, last, last, transfer=False))
    await asyncio.sleep(1.5)
    assert bool(puppet.heard(PreVoteRequest)) != yields
    await puppet.cluster.wait(lambda: puppet.heard(PreVoteRequest), limit_s=1)


@virtual
async def test_new_term_and_its_vote_take_one_write():
    puppet = await Puppet.start()
    syncs = puppet.node.disk.syncs
    puppet.say("b", VoteRequest(1, 0, 0, transfer=False))
    assert puppet.heard(VoteReply) == [VoteReply(1, granted=True)]
    assert puppet.node.disk.syncs == syncs + 1


@virtual
async def test_vote_in_a_term_that_began_with_a_refusal_is_granted_and_durable():
    puppet = await Puppet.start()
    puppet.follow((1, b"one"))
    await asyncio.sleep(1)
    puppet.say("b", VoteRequest(2, 0, 0, transfer=False))
    puppet.say("c", VoteRequest(2, 1, 1, transfer=False))
    assert [reply.granted for reply in puppet.heard(VoteReply)] == [False, True]
    puppet.cluster.kill("a", power_lost=True)
    await puppet.restart(found=False)
    puppet.say("b", VoteRequest(2, 1, 1, transfer=False))
    assert puppet.heard(VoteReply) == [VoteReply(2, granted=False)]


@virtual
async def test_voter_grants_no_pre_vote_until_its_candidate_has_had_time_to_win():
    puppet = await Puppet.start()
    puppet.say("b", VoteRequest(1, 0, 0, transfer=False))
    puppet.say("c", PreVoteRequest(1, 0, 0))
    await asyncio.sleep(puppet.cluster.settings.election_min_s + 0.001)
    puppet.say("c", PreVoteRequest(1, 0, 0))
    assert [reply.granted for reply in puppet.heard(PreVoteReply)] == [False, True]


@virtual
async def test_follower_responds_to_heartbeats_during_a_slow_sync_but_acknowledges_nothing():
    puppet = await Puppet.start()
    puppet.node.engine.storage.writer.slow = True
    puppet.follow((1, b"one"))
    await puppet.settle()
    puppet.follow(prev=(1, 1))
    assert not puppet.heard(AppendReply), "a fast sync costs no further message"
    await asyncio.sleep(0.2)
    puppet.follow(prev=(1, 1))
    assert [(reply.accepted, reply.index) for reply in puppet.heard(AppendReply)] == [(False, 0)]


@pytest.mark.parametrize("seed", range(3))
@virtual
async def test_failover_is_fast_just_after_one_slow_sync(seed: int):
    cluster = await Cluster(seed=seed).start()
    await cluster.propose(b"one")
    writers = [member.engine.storage.writer for member in cluster.members.values()]
    for writer in writers:
        writer.slow = True
    cluster.leader.consensus.append(b"slow")
    await asyncio.sleep(0.9)
    for writer in writers:
        writer.slow = False
        writer.wait()
    await cluster.settled()
    cluster.kill(cluster.leader.name)
    await cluster.wait(lambda: cluster.leader, limit_s=0.4)


# Little space.


async def leave_longest_log_on_low_disk(cluster: Cluster, entries: list[bytes]) -> list[Member]:
    """Kill the leader. Return the follower that is low on space, and the one that is behind."""
    await cluster.propose(b"one")
    leader = cluster.leader
    low, behind = cluster.followers()
    low.disk.capacity = LOW_BYTES
    await cluster.wait(lambda: low.consensus.room == "low")
    cluster.isolate(behind.name)
    for entry in entries:
        index = leader.consensus.append(entry)
    await cluster.wait(lambda: low.consensus.applied_index == index)
    cluster.kill(leader.name)
    cluster.heal()
    return [low, behind]


@pytest.mark.parametrize("seed", range(10))
@virtual
async def test_node_low_on_disk_with_the_longest_log_wins_and_hands_over(seed: int):
    cluster = await Cluster(seed=seed).start()
    _, behind = await leave_longest_log_on_low_disk(cluster, [b"two"])
    await cluster.wait(lambda: behind.leads, limit_s=2)
    await cluster.propose(b"three")
    assert behind.machine.entries() == [b"one", b"two", b"three"]


@pytest.mark.parametrize("by_snapshot", [False, True])
@virtual
async def test_leader_low_on_disk_stays_while_its_successor_catches_up(by_snapshot: bool):
    cluster = await Cluster(trailing_entries=1).start()
    entries = [cluster.rng.randbytes(2_000) for _ in range(100)]
    low, behind = await leave_longest_log_on_low_disk(cluster, entries)
    cluster.wire.bytes_per_s[behind.name] = 40_000
    if by_snapshot:
        await cluster.snapshot(low.name)
    await cluster.wait(lambda: behind.leads)
    assert low.consensus.stats.leaderships == 1
    assert bool(behind.recorder.installed) == by_snapshot


@pytest.mark.parametrize("seed", range(3))
@virtual
async def test_leader_low_on_disk_hands_over_only_once_a_majority_has_its_log(seed: int):
    cluster = await Cluster("abcde", seed=seed).start()
    await cluster.propose(b"one")
    old = cluster.leader
    low, remote, *behind = cluster.followers()
    low.disk.capacity = LOW_BYTES
    await cluster.wait(lambda: low.consensus.room == "low")
    for member in behind:
        cluster.isolate(member.name)
        cluster.wire.bytes_per_s[member.name] = 40_000
    for _ in range(100):
        index = old.consensus.append(cluster.rng.randbytes(2_000))
    await cluster.wait(lambda: low.consensus.applied_index == index)
    cluster.kill(old.name)
    cluster.heal()
    # This node is the first to have the low leader's log, but can win no election.
    for member in behind:
        cluster.wire.cut |= {(member.name, remote.name), (remote.name, member.name)}
    await cluster.wait(lambda: low.consensus.stats.leaderships)
    await cluster.wait(lambda: low.consensus.role != "leader")
    assert any(member.consensus.last_index >= index for member in behind)
    await cluster.wait(lambda: any(member.leads for member in behind), limit_s=20)


async def leave_only_room_behind_a_snapshot(cluster: Cluster) -> Member:
    """Make all disks low but that of a follower that needs a snapshot. Return that follower."""
    await cluster.propose(b"one")
    behind = cluster.rng.choice(cluster.followers())
    cluster.kill(behind.name)
    await cluster.propose(*(cluster.rng.randbytes(2_000) for _ in range(100)))
    for member in cluster.members.values():
        if member.up:
            await cluster.snapshot(member.name)
    for member in cluster.members.values():
        if member.up:
            member.disk.capacity = LOW_BYTES
    await asyncio.sleep(3)
    return behind


@pytest.mark.parametrize("names", ["abc", "abcde"])
@pytest.mark.parametrize("seed", range(10))
@virtual
async def test_only_node_with_room_gets_a_snapshot_from_one_leader_and_leads(names: str, seed: int):
    cluster = await Cluster(names, seed=seed, trailing_entries=1).start()
    behind = await leave_only_room_behind_a_snapshot(cluster)
    cluster.wire.bytes_per_s[behind.name] = 40_000
    await cluster.start(behind.name)
    await cluster.wait(lambda: behind.leads, limit_s=10)
    await cluster.propose(b"two")
    assert len(behind.recorder.installed) == 1


@pytest.mark.parametrize("seed", range(5))
@virtual
async def test_installation_of_a_snapshot_outlasts_the_low_leader_that_sent_it(seed: int):
    cluster = await Cluster("abcde", seed=seed, trailing_entries=1).start()
    behind = await leave_only_room_behind_a_snapshot(cluster)

    async def run_slowly(work) -> None:
        await asyncio.sleep(10)
        work()

    behind.disk.run_in_thread = run_slowly
    await cluster.start(behind.name)
    await cluster.wait(lambda: behind.leads, limit_s=15)


@pytest.mark.parametrize(
    ("names", "timeout_s", "load_s"), [("abc", 0.4, 4), ("abcde", 0.4, 9), ("abc", 3.0, 25)]
)
@pytest.mark.parametrize("seed", range(3))
@virtual
async def test_only_node_with_room_leads_soon_after_it_has_loaded_a_large_snapshot(
    names: str, timeout_s: float, load_s: float, seed: int
):
    cluster = Cluster(names, seed=seed, trailing_entries=1)
    cluster.settings = cluster.settings.with_election_timeout(timeout_s)
    behind = await leave_only_room_behind_a_snapshot(await cluster.start())
    for name in [name for name in names if name != behind.name][: len(names) // 2]:
        cluster.kill(name)

    async def run_slowly(work) -> None:
        await asyncio.sleep(load_s)
        work()

    behind.disk.run_in_thread = run_slowly
    await cluster.start(behind.name)
    await cluster.wait(lambda: behind.recorder.installed, limit_s=60)
    await cluster.wait(lambda: behind.leads, limit_s=3 * cluster.settings.election_max_s)


@virtual
async def test_leader_elected_on_a_low_disk_waits_while_its_successor_stores_the_term():
    cluster = await Cluster(trailing_entries=1).start()
    behind = await leave_only_room_behind_a_snapshot(cluster)
    cluster.wire.bytes_per_s[behind.name] = 40_000
    await cluster.start(behind.name)
    low = await cluster.elected()
    term = low.consensus.term
    cluster.pause(behind.name)
    await asyncio.sleep(1.5)
    cluster.resume(behind.name)
    assert (low.consensus.role, low.consensus.term) == ("leader", term)
    await cluster.wait(lambda: behind.leads, limit_s=10)


@pytest.mark.parametrize("names", ["abc", "abcde"])
@pytest.mark.parametrize("seed", range(5))
@virtual
async def test_low_nodes_that_reach_no_successor_let_slower_ones_lead(names: str, seed: int):
    cluster = await Cluster(names, seed=seed, trailing_entries=1).start()
    behind = await leave_only_room_behind_a_snapshot(cluster)
    remote = [name for name in names if name != behind.name][: len(names) // 2]
    cluster.wire.cut |= {(name, behind.name) for name in remote}
    clock = asyncio.get_running_loop().time
    led_at = clock()

    def lets_remote_nodes_run_first(source, _target, sent) -> bool:
        nonlocal led_at
        if isinstance(sent, Append):
            led_at = clock()
        is_slow = source not in (*remote, behind.name) and isinstance(sent, PreVoteRequest)
        return not is_slow or clock() - led_at > 3

    cluster.wire.tap = lets_remote_nodes_run_first
    await cluster.start(behind.name)
    await cluster.wait(lambda: behind.leads, limit_s=30)


@pytest.mark.parametrize("cause", ["low", "stops", "removed"])
@pytest.mark.parametrize("place", range(4))
@virtual
async def test_leader_hands_over_at_once_to_the_only_follower_with_room(cause: str, place: int):
    cluster = await Cluster("abcde", disk_check_s=0.05).start()
    await cluster.propose(b"one")
    old, low = cluster.leader, cluster.followers()
    roomy = low.pop(place)
    for member in low:
        member.disk.capacity = LOW_BYTES
    await asyncio.sleep(0.5)
    if cause == "low":
        old.disk.capacity = LOW_BYTES
    else:
        ending = old.consensus.stop() if cause == "stops" else old.consensus.remove_member(old.name)
        ended = asyncio.gather(ending, return_exceptions=True)
    await cluster.wait(lambda: roomy.leads, limit_s=0.2)
    if cause != "low":
        await ended


@pytest.mark.parametrize("is_heard", [True, False])
@virtual
async def test_slow_follower_does_not_delay_a_handover_to_another(is_heard: bool):
    cluster = await Cluster("abcde", disk_check_s=0.05).start()
    await cluster.propose(b"one")
    old, slow = cluster.leader, cluster.followers()[0]
    cluster.wire.bytes_per_s[slow.name] = 40_000
    for _ in range(200):
        index = old.consensus.append(cluster.rng.randbytes(2_000))
    await cluster.wait(lambda: old.consensus.applied_index == index)
    cluster.wire.tap = lambda _source, _target, sent: is_heard or not isinstance(sent, TimeoutNow)
    old.disk.capacity = LOW_BYTES
    await cluster.wait(lambda: cluster.leader not in (None, old), limit_s=0.2 if is_heard else 2.5)


@virtual
async def test_no_election_is_held_while_all_disks_are_low():
    cluster = await Cluster().start()
    await cluster.propose(b"one")
    term = cluster.leader.consensus.term
    cluster.isolate(cluster.followers()[0].name)
    cluster.leader.consensus.append(b"the logs differ")
    for member in cluster.members.values():
        member.disk.capacity = LOW_BYTES
    await asyncio.sleep(5)
    cluster.heal()
    await asyncio.sleep(20)
    for member in cluster.members.values():
        assert member.consensus.term <= term + 1, "one handover may precede a disk check"
        assert "low on disk space" in member.consensus.obstacle


@pytest.mark.parametrize("capacity", [None, LOW_BYTES])
@virtual
async def test_leader_that_owes_its_quorum_to_a_full_disk_is_replaced(capacity: int | None):
    cluster = await Cluster("abcde").start()
    await cluster.propose(b"one")
    old = cluster.leader
    full, bridge, *others = cluster.followers()
    full.disk.capacity = 0
    bridge.disk.capacity = capacity
    await asyncio.sleep(1.5)
    cluster.wire.cut |= {(other.name, old.name) for other in others}
    old.consensus.append(b"two")
    await asyncio.sleep(0.1)
    cluster.wire.cut |= {(old.name, other.name) for other in others}
    await cluster.wait(lambda: b"two" in bridge.machine.entries(), limit_s=6)


# A stall that safety needs.


@virtual
async def test_emptied_disk_and_a_dead_node_elect_no_leader_and_the_nodes_say_why():
    cluster = await Cluster().start()
    await cluster.propose(b"one")
    leader = cluster.leader
    emptied, behind = cluster.followers()
    cluster.kill(behind.name)
    await cluster.propose(b"two")
    cluster.kill(emptied.name)
    cluster.kill(leader.name)
    emptied.disk.wipe()
    await cluster.start(emptied.name, behind.name)
    await asyncio.sleep(5)
    assert cluster.leader is None
    for member in (emptied, behind):
        assert f"new data directory ({emptied.name}) cannot vote" in member.consensus.obstacle
        assert f"reconnect these nodes: {leader.name} " in member.consensus.obstacle
    await cluster.start(leader.name)
    await cluster.settled()
    assert behind.machine.entries() == [b"one", b"two"]
    assert behind.consensus.obstacle is None
