"""Compaction deletes every file with earlier entries or state, and loses nothing else."""

import asyncio
import copy
import random
from pathlib import Path

import pytest

from support.raft_harness import Cluster, WatchedDisk, virtual
from timeball.cluster.raft.storage.snapshots import snapshot_name

NEVER = 10**9


async def compact(cluster, name, index):
    await cluster.wait(lambda: cluster[name].consensus.compact(index))


def indexes(member, prefix):
    names = [name for name in member.disk.names(Path("/data")) if name.startswith(prefix)]
    return [int(name.rpartition("-")[2].removesuffix(".damaged")) for name in names]


async def with_old_files(cluster):
    await cluster.start()
    proposed = [b"%d" % n for n in range(30)]
    for start in (0, 10):
        await cluster.propose(*proposed[start : start + 10])
        for name in cluster.members:
            await cluster.snapshot(name)
    return proposed, await cluster.propose(*proposed[20:])


@pytest.mark.parametrize("damaged", [0, 1])
@virtual
async def test_idle_node_keeps_a_fallback_for_its_snapshot_after_a_compaction(damaged):
    cluster = Cluster("a", snapshot_entries=NEVER)
    proposed, index = await with_old_files(cluster)
    await compact(cluster, "a", index)
    member = cluster["a"]
    assert (indexes(member, "journal"), indexes(member, "snapshot")) == ([index + 1], [index] * 2)

    cluster.kill("a")
    snapshots = sorted(path for path in member.disk.files if path.name.startswith("snapshot"))
    member.disk.files[snapshots[damaged]].written[40] ^= 1
    await cluster.start()
    index = await cluster.propose(b"more")
    assert member.machine.entries() == [*proposed, b"more"]
    await compact(cluster, "a", index)
    assert indexes(member, "snapshot") == [index] * 2, "the quarantined one is gone too"


@virtual
async def test_node_killed_at_any_point_of_a_compaction_loses_nothing_and_completes_it():
    cluster = Cluster("a", snapshot_entries=NEVER)
    disk = cluster["a"].disk = WatchedDisk()
    proposed, index = await with_old_files(cluster)
    disk.watching = True
    await compact(cluster, "a", index)
    disk.watching = False
    assert len(disk.moments) > 15
    for seed, moment in enumerate(disk.moments):
        again = Cluster("a", seed=seed, snapshot_entries=NEVER)
        again["a"].disk.files, again["a"].disk.durable = copy.deepcopy(moment)
        again["a"].disk.crash(random.Random(seed))
        await again.start()
        await again.settled(index)
        assert again["a"].machine.entries() == proposed
        await compact(again, "a", index)
        assert min(indexes(again["a"], "journal")) > index <= min(indexes(again["a"], "snapshot"))
        again.kill("a")


@pytest.mark.parametrize("entries", [1, 50], ids=["still in memory", "no longer in memory"])
@virtual
async def test_follower_that_lacks_compacted_entries_catches_up(entries):
    cluster = Cluster(snapshot_entries=NEVER, max_entry_bytes=400, log_memory_bytes=1_000)
    proposed, _ = await with_old_files(cluster)
    leader = await cluster.elected()
    absent = next(name for name in "abc" if name != leader.name)
    cluster.kill(absent)
    index = await cluster.propose(b"missed")
    await compact(cluster, leader.name, index)
    later = [b"later %d" % n for n in range(entries)]
    await cluster.propose(*later)
    await asyncio.sleep(1)

    await cluster.start(absent)
    await cluster.settled()
    assert leader.consensus.halted is None
    assert cluster[absent].machine.entries() == [*proposed, b"missed", *later]
    assert cluster[absent].recorder.installed == ([] if entries == 1 else [index])
    await compact(cluster, absent, index)
    assert min(indexes(cluster[absent], "snapshot")) >= index
    assert Path("/data", snapshot_name(cluster[absent].consensus.applied_index)) in (
        cluster[absent].disk.files
    )
