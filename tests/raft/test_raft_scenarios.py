"""Situations in which other implementations of Raft have failed.

Those with slow, low or emptied disks are in `test_raft_liveness.py`.
"""

import asyncio
import contextlib
import copy
from itertools import permutations
from typing import Any

import pytest

from support.raft_harness import Cluster, Member, SimDisk, WatchedDisk, virtual
from timeball.cluster.raft.errors import ConsensusError, Corrupted, NotConfirmed
from timeball.cluster.raft.transport.messages import Append, AppendReply, ReadRequest, VoteRequest

SMALL_FILES = {"trailing_entries": 1, "segment_bytes": 2048}


async def started(names: str = "abc", **settings: Any) -> tuple[Any, ...]:
    """Return a cluster that has applied `one`, its leader, and each follower."""
    cluster = await Cluster(names, **settings).start()
    await cluster.propose(b"one")
    return cluster, cluster.leader, *cluster.followers()


async def commit(cluster: Cluster, *entries: bytes) -> None:
    """Commit one entry after another, without waiting for more than a majority."""
    consensus = cluster.leader.consensus
    for entry in entries:
        consensus.append(entry)
        await cluster.wait(lambda: consensus.applied_index == consensus.last_index)


async def successor_of(cluster: Cluster, old: Member) -> Member:
    return await cluster.wait(lambda: cluster.leader is not old and cluster.leader)


# Reads.


@virtual
async def test_old_replies_do_not_confirm_a_read_on_a_paused_and_deposed_leader():
    cluster, old, follower, _ = await started()
    delayed = []

    def delay_replies(source, target, message):
        if target == old.name and isinstance(message, AppendReply | ReadRequest):
            delayed.append((source, message))
            return False
        return True

    cluster.wire.tap = delay_replies
    earlier = [member.consensus.read(0, strong=True) for member in (old, follower)]
    await asyncio.sleep(0.25)
    cluster.pause(old.name)
    cluster.isolate(old.name)
    await successor_of(cluster, old)
    await commit(cluster, b"two")
    read = old.consensus.read(0, strong=True)
    for source, message in delayed * 3:
        await asyncio.sleep(0)
        old.endpoint.receiver.on_message(source, message)
    with pytest.raises(NotConfirmed):
        await read
    await asyncio.gather(*earlier, return_exceptions=True)


# Elections.


@virtual
async def test_node_that_is_four_terms_behind_returns_as_the_leader_dies():
    cluster, leader, follower, behind = await started()
    cluster.isolate(behind.name)
    for successor in (follower, leader, follower, leader):
        await (await cluster.elected()).consensus.transfer_leadership(successor.name)
    assert leader.consensus.term == behind.consensus.term + 4
    cluster.kill(leader.name)
    cluster.heal()
    await cluster.propose(b"two")
    assert behind.machine.entries() == [b"one", b"two"]


@virtual
async def test_survivor_with_the_longer_log_beats_the_one_with_the_higher_term():
    cluster, leader, longer, higher = await started()
    cluster.isolate(higher.name)
    await commit(cluster, b"two")
    higher.engine.step_down(9)
    cluster.kill(leader.name)
    cluster.heal()
    await cluster.settled()
    assert cluster.leader is longer
    assert higher.machine.entries() == [b"one", b"two"]


@virtual
async def test_node_votes_although_it_has_not_heard_of_its_promotion():
    cluster, leader, follower = await started("ab")
    new = cluster.prepare("c")
    await cluster.start("c")
    cluster.wire.tap = lambda _, target, __: (
        target != "c" or "c" not in leader.engine.members.voters
    )
    await leader.consensus.add_member("c", ("c", 1), "")
    await cluster.wait(lambda: "c" in leader.engine.member_tracker.committed.voters)
    assert "c" not in new.engine.members.voters
    cluster.kill(leader.name)
    cluster.wire.tap = None
    assert await cluster.elected() is follower


@virtual
async def test_cluster_recovers_when_the_vote_requests_of_a_transfer_are_lost():
    cluster, leader, successor, _ = await started()
    cluster.wire.tap = lambda _, __, sent: not (isinstance(sent, VoteRequest) and sent.transfer)
    with contextlib.suppress(ConsensusError):
        await leader.consensus.transfer_leadership(successor.name)
    await asyncio.sleep(2)
    await cluster.propose(b"two")
    assert successor.machine.entries() == [b"one", b"two"]


@pytest.mark.parametrize("mask", range(64))
@virtual
async def test_every_set_of_one_way_cuts_that_spares_a_pair_has_a_stable_leader(mask: int):
    cluster, *members = await started(seed=mask)
    links = list(permutations([member.name for member in members], 2))
    cluster.wire.cut = {link for bit, link in enumerate(links) if mask & 2**bit}
    cluster.leader.consensus.append(b"in doubt")
    await asyncio.sleep(5)
    if any(cluster.wire.cut.isdisjoint({(one, other), (other, one)}) for one, other in links):
        term = cluster.leader.consensus.term
        await commit(cluster, b"two")
        await asyncio.sleep(5)
        assert cluster.leader.consensus.term == term
    else:
        assert cluster.leader is None
    cluster.heal()
    await cluster.settled()


@virtual
async def test_leader_whose_sync_hangs_is_replaced():
    cluster, old, follower, _ = await started()
    writer = old.engine.storage.writer
    writer.slow = True

    def block_the_event_loop() -> None:
        cluster.loop.call_soon(cluster.pause, old.name)

    writer.wait = block_the_event_loop
    await commit(cluster, b"two")
    await successor_of(cluster, old)
    assert follower.machine.entries() == [b"one", b"two"]


# Replication and snapshots.


async def with_longer_divergent_log() -> tuple[Cluster, Member]:
    """Return a cluster and its isolated former leader, which needs a snapshot."""
    cluster = Cluster(**SMALL_FILES)
    for member in cluster.members.values():
        member.disk = WatchedDisk()
    await cluster.start()
    await cluster.propose(b"one")
    old = cluster.leader
    cluster.isolate(old.name)
    for _ in range(60):
        old.consensus.append(b"stale" * 20)
    new = await successor_of(cluster, old)
    for _ in range(3):
        await commit(cluster, *[b"good" * 50] * 10)
        await cluster.snapshot(new.name)
    assert old.consensus.last_index > new.consensus.last_index
    return cluster, old


@virtual
async def test_one_snapshot_replaces_a_longer_divergent_log():
    cluster, old = await with_longer_divergent_log()
    cluster.heal()
    await cluster.propose(b"last")
    assert len(old.recorder.installed) == 1


@virtual
async def test_power_loss_at_each_step_of_replacing_a_divergent_log_is_survived():
    cluster, old = await with_longer_divergent_log()
    watched = old.disk
    watched.watching = True
    cluster.heal()
    await cluster.settled()
    assert old.recorder.installed
    for files, durable in watched.moments:
        cluster.kill(old.name)
        await asyncio.sleep(0.01)
        old.disk = SimDisk()
        old.disk.files = files
        old.disk.durable = durable
        old.disk.crash(cluster.rng)
        await cluster.start(old.name)
        await cluster.settled()
        assert old.machine.entries() == [b"one", *[b"good" * 50] * 30]


@virtual
async def test_follower_that_compacted_entries_whose_acknowledgements_were_lost_still_counts():
    cluster, leader, unheard, other = await started(**SMALL_FILES)
    cluster.wire.cut.add((unheard.name, leader.name))
    for _ in range(3):
        await commit(cluster, *[bytes(200)] * 9)
        await asyncio.sleep(0.1)
        await cluster.snapshot(unheard.name)
    assert unheard.engine.log.base_index > leader.engine.leadership.progress(unheard.name).match
    cluster.kill(other.name)
    cluster.heal()
    await cluster.propose(b"last")
    assert not unheard.recorder.installed


@virtual
async def test_old_refusal_after_a_success_makes_the_leader_send_nothing_again():
    cluster, leader, follower, _ = await started()
    cluster.wire.cut.add((leader.name, follower.name))
    await commit(cluster, b"two", b"three")
    cluster.heal()
    await cluster.propose(b"four")
    replies = [sent for source, _, sent in cluster.wire.sent if source == follower.name]
    refusals = [one for one in replies if isinstance(one, AppendReply) and not one.accepted]
    assert refusals
    cluster.wire.sent.clear()
    for refusal in refusals:
        leader.endpoint.receiver.on_message(follower.name, refusal)
    assert not any(isinstance(sent, Append) for _, _, sent in cluster.wire.sent)


# Changes of the members.


@virtual
async def test_isolated_leader_cannot_remove_the_others_and_commit_alone():
    cluster, old, *others = await started("abcde")
    cluster.isolate(old.name)
    old.consensus.append(b"alone")
    for removal in [old.consensus.remove_member(other.name) for other in others]:
        with pytest.raises(ConsensusError):
            await removal
    assert old.machine.entries() == [b"one"]
    assert len(old.consensus.members.voters) == 5


@pytest.mark.parametrize("delay_us", range(0, 12_000, 1_500))
@virtual
async def test_power_loss_on_three_of_five_during_a_removal_loses_nothing(delay_us: int):
    cluster, leader, removed, second, third, _ = await started("abcde", seed=delay_us)
    removal = leader.consensus.remove_member(removed.name)
    await asyncio.sleep(delay_us / 1e6)
    names = [leader.name, second.name, third.name]
    for name in names:
        cluster.kill(name, power_lost=True)
    removal.cancel()
    await cluster.start(*names)
    await asyncio.sleep(3)
    if removed.recorder.removals:
        cluster.kill(removed.name)
    await cluster.propose(b"two")
    assert leader.machine.entries() == [b"one", b"two"]


# Disks.


@pytest.mark.parametrize("returning", [0, 1], ids=["leader", "follower"])
@virtual
async def test_either_holder_brings_an_entry_back_after_both_lost_power(returning: int):
    cluster, *holders, behind = await started()
    cluster.isolate(behind.name)
    entries = [b"%d" % number for number in range(20)]
    await commit(cluster, *entries)
    for holder in holders:
        cluster.kill(holder.name, power_lost=True)
    cluster.heal()
    await cluster.start(holders[returning].name)
    await cluster.settled()
    assert behind.machine.entries() == [b"one", *entries]


@pytest.mark.parametrize("damage", ["flipped bit", "cut"])
@pytest.mark.parametrize("seed", range(50))
@virtual
async def test_damage_to_any_file_of_the_only_live_holder_loses_nothing(seed: int, damage: str):
    cluster, leader, holder, behind = await started(seed=seed, **SMALL_FILES)
    cluster.isolate(behind.name)
    for number in range(30):
        await commit(cluster, b"%d" % number * 40)
        if number in (10, 20):
            await cluster.snapshot(holder.name)
    await asyncio.sleep(1.5)  # until the high-water mark is stored
    acknowledged = leader.machine.entries()
    cluster.kill(leader.name)
    cluster.kill(holder.name)
    files = [data.written for _, data in sorted(holder.disk.files.items()) if data.written]
    content = cluster.rng.choice(files)
    offset = cluster.rng.randrange(len(content.rstrip(b"\0")))
    if damage == "cut":
        del content[offset:]
    else:
        content[offset] ^= 1 << cluster.rng.randrange(8)
    cluster.heal()
    with contextlib.suppress(Corrupted):
        await cluster.start(holder.name)
    await asyncio.sleep(2)
    await cluster.start(leader.name)
    await cluster.settled()
    assert behind.machine.entries() == acknowledged


@virtual
async def test_leader_warns_once_of_a_disk_that_was_put_back_to_an_older_copy(caplog):
    cluster, _, follower, _ = await started()
    older = copy.deepcopy((follower.disk.files, follower.disk.durable))
    await cluster.propose(b"two")
    cluster.kill(follower.name)
    follower.disk.files, follower.disk.durable = older
    await cluster.start(follower.name)
    await cluster.settled()
    assert caplog.text.count(f"node {follower.name} has lost log entries") == 1
    assert "with an empty data directory instead" in caplog.text


@pytest.mark.parametrize("event", ["restart", "power loss", "emptied disk"])
@virtual
async def test_node_that_is_only_behind_causes_no_warning_of_an_older_copy(event: str, caplog):
    cluster, _, follower, _ = await started()
    await cluster.propose(b"two")
    cluster.kill(follower.name, power_lost=event == "power loss")
    if event == "emptied disk":
        follower.disk.wipe()
    await cluster.propose(b"three")
    await cluster.start(follower.name)
    await cluster.settled()
    assert "has lost log entries" not in caplog.text
