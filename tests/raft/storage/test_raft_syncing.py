"""A busy leader defers its own sync while followers keep up, and syncs when one does not."""

import asyncio
from typing import Any

from support.raft_harness import Cluster, Puppet, virtual
from timeball.cluster.raft.transport.messages import AppendReply


class Busy:
    """A leader that has just written, and whose followers hold all of it."""

    def __init__(self, puppet: Puppet) -> None:
        self.puppet = puppet
        self.engine = puppet.node.engine
        self.settings = self.engine.settings

    @classmethod
    async def start(cls, names: str = "abc", **settings: Any) -> Busy:
        puppet = await Puppet.start(names, **settings)
        await puppet.lead()
        busy = cls(puppet)
        await asyncio.sleep(2.5 * busy.settings.tick_s)
        await busy.write(held_by=names[1:])
        return busy

    async def write(self, data: bytes = b"x", held_by: str = "") -> int:
        index = self.engine.append(data)
        await self.puppet.settle()
        for peer in held_by:
            self.puppet.say(peer, AppendReply(self.engine.term, True, index))
        await self.puppet.settle()
        return index

    @property
    def durable(self) -> int:
        return self.engine.storage.durable_index


@virtual
async def test_entries_commit_without_a_leader_sync_while_followers_keep_up():
    leader = await Busy.start()
    index = await leader.write(held_by="bc")
    await asyncio.sleep(2 * leader.settings.follower_wait_s)
    assert (leader.engine.applied_index, leader.durable) == (index, index - 1)
    await asyncio.sleep(leader.settings.sync_every_s + leader.settings.tick_s)
    assert leader.durable == index


@virtual
async def test_idle_leader_syncs_within_a_tick_of_its_sync_interval():
    cluster = await Cluster(sync_every_s=0.07).start()
    await cluster.propose(b"first")
    engine, settings = cluster.leader.engine, cluster.settings
    written_at, longest_s = {}, 0.0
    for step in range(400):
        if step % 3 == 0:
            written_at[engine.append(b"x")] = cluster.loop.time()
        await asyncio.sleep(0.001)
        if oldest_at := written_at.get(engine.storage.durable_index + 1):
            longest_s = max(longest_s, cluster.loop.time() - oldest_at)
    assert settings.sync_every_s / 2 < longest_s <= settings.sync_every_s + settings.tick_s + 0.002


@virtual
async def test_lightly_loaded_leader_syncs_immediately():
    leader = await Busy.start()
    await asyncio.sleep(2.5 * leader.settings.tick_s)
    assert await leader.write() == leader.durable


@virtual
async def test_leader_syncs_when_too_much_unsynced_data_accumulates():
    leader = await Busy.start(sync_every_bytes=100)
    assert await leader.write(bytes(60), held_by="bc") > leader.durable
    assert await leader.write(bytes(60), held_by="bc") == leader.durable
    assert await leader.write(bytes(60), held_by="bc") > leader.durable


@virtual
async def test_leader_syncs_every_entry_until_a_lagging_follower_catches_up():
    leader = await Busy.start()
    index = await leader.write(held_by="b")
    assert leader.engine.commit_index < index, "one durable copy is no majority"
    await asyncio.sleep(1.1 * leader.settings.follower_wait_s)
    assert leader.engine.commit_index == leader.durable == index
    assert await leader.write(held_by="b") == leader.engine.commit_index
    assert await leader.write(held_by="bc") == leader.durable
    assert await leader.write(held_by="bc") > leader.durable


@virtual
async def test_three_of_five_members_commit_without_a_leader_sync():
    leader = await Busy.start("abcde")
    for _ in range(2):
        assert await leader.write(held_by="bcd") == leader.engine.commit_index > leader.durable
    assert await leader.write(held_by="bc") > leader.engine.commit_index


@virtual
async def test_leader_that_steps_down_syncs_its_remaining_entries():
    leader = await Busy.start()
    index = await leader.write(held_by="bc")
    leader.engine.step_down(leader.engine.term)
    await leader.puppet.settle()
    assert leader.durable == index


@virtual
async def test_leader_whose_deferred_sync_hits_a_full_disk_steps_down_and_syncs_later():
    leader = await Busy.start()
    disk = leader.puppet.node.disk
    plenty, disk.capacity = disk.capacity, disk.used
    index = await leader.write(bytes(5_000), held_by="bc")
    await asyncio.sleep(leader.settings.sync_every_s + 2 * leader.settings.tick_s)
    assert (leader.engine.role, leader.durable) == ("follower", index - 1)
    disk.capacity = plenty
    await asyncio.sleep(2 * leader.settings.disk_check_s)
    assert (leader.engine.halted, leader.durable) == (None, index)


@virtual
async def test_snapshot_is_never_ahead_of_the_durable_journal():
    leader = await Busy.start(sync_every_s=60.0)
    index = await leader.write(held_by="bc")
    leader.engine.snapshotter.ask()
    await leader.engine.snapshotter.ended()
    assert leader.engine.storage.position.index == leader.durable == index


@virtual
async def test_no_snapshot_covers_entries_that_a_full_disk_kept_out_of_the_journal():
    leader = await Busy.start(sync_every_s=60.0, journal_step_bytes=65_536)
    index = await leader.write(bytes(70_000), held_by="bc")
    leader.engine.machine.applied.clear()  # so that the snapshot itself fits
    disk = leader.puppet.node.disk
    disk.capacity = disk.used + 10_000
    leader.engine.snapshotter.ask()
    await leader.engine.snapshotter.ended()
    assert leader.engine.storage.position.index < index
    assert (leader.engine.stats.snapshot_failures, leader.engine.halted) == (1, None)


@virtual
async def test_entries_the_leader_never_synced_survive_a_power_cut_and_a_lost_follower():
    cluster = await Cluster(sync_every_s=60.0, follower_wait_s=60.0).start()
    leader = await cluster.elected()
    await cluster.settled(await cluster.propose(b"first"))
    leader.engine.append(b"busy")
    await asyncio.sleep(0.001)
    index = leader.engine.append(b"acknowledged")
    await cluster.wait(lambda: leader.engine.applied_index == index)
    assert leader.engine.storage.durable_index < index
    follower, _ = cluster.followers()
    for name in "abc":
        cluster.kill(name, power_lost=True)
    await cluster.start(leader.name, follower.name)
    await cluster.wait(lambda: (index, b"acknowledged") in leader.machine.applied)
