"""What a short or a lasting lack of disk space costs, and how the node says so."""

import asyncio
import os
from types import SimpleNamespace

import pytest

from support.archive.nodes import DAY_MS, ArchiveNodes
from support.raft_harness import virtual
from timeball.client.errors import NotFound, Unavailable

MIB = 1024 * 1024
MARK = 4 * MIB
LASTING_S = "timeball.cluster.archive.storage.disk.LASTING_S"


class Disks:
    """Each archive's disk has plenty of space, until `leave` is called."""

    def __init__(self, directory, monkeypatch):
        self._directory, self._capacity = directory, {}
        monkeypatch.setattr(os, "statvfs", self._statvfs)

    def _statvfs(self, path):
        return SimpleNamespace(f_bavail=self.free(path.name), f_frsize=1)

    def _used(self, name):
        return sum(path.stat().st_size for path in (self._directory / name).iterdir())

    def free(self, name):
        return self._capacity.get(name, 10**12) - self._used(name)

    def leave(self, names, free):
        self._capacity |= {name: self._used(name) + int(free) for name in names}


@pytest.fixture
def disks(tmp_path, monkeypatch):
    return Disks(tmp_path, monkeypatch)


async def start(history_nodes, names="a"):
    nodes = history_nodes(names, keep=0)
    nodes._config = nodes._config.replace("[process]", f"[process]\nmin_free_mib = {MARK // MIB}")
    await nodes.ready()
    return nodes


async def run(nodes, megabytes, error=None):
    """Run jobs whose records take about this much space. Return their ids, oldest first."""
    ids = []
    for _ in range(megabytes * 2):
        holds = await nodes.submit(10, noise=50_000)
        await ArchiveNodes.finish(nodes, holds, error)
        ids += [f"{job}-{nominal_ms}" for job, nominal_ms in holds]
        await nodes.settled()
        for name in nodes.nodes:
            await nodes.archive(name).caught_up()
    return ids


async def notice(nodes):
    """Let every archive look at its disk, and act."""
    await nodes.settled()
    for _ in range(2):
        for name in nodes.nodes:
            await nodes.archive(name).caught_up()
        await asyncio.sleep(0.5)


async def empty_logs(nodes):
    """Empty the write-ahead logs, whose space would be given up before any record."""
    await notice(nodes)
    for link in nodes.links.values():
        link.engine.writer._db.execute("PRAGMA wal_checkpoint(TRUNCATE)")


async def archived(nodes, name="a"):
    return [f"{job}-{nominal_ms}" for job, nominal_ms in await nodes.found(name)]


@pytest.mark.parametrize("free", [1.3 * MARK, MARK / 2, 0], ids=["margin", "low", "full"])
@virtual
async def test_brief_disk_shortage_loses_no_dead_letter(history_nodes, disks, free):
    nodes = await start(history_nodes)
    ids = await run(nodes, 1, "Boom") + await run(nodes, 1)
    await empty_logs(nodes)
    disks.leave("a", free)
    await notice(nodes)
    assert nodes.archive().status().state == "degraded"
    assert set(ids[:20]) <= set(await archived(nodes))
    if free > MARK:
        assert await archived(nodes) == ids
    assert (await nodes.client().replay([ids[0]]))[0].status == "replayed"


@pytest.mark.slow
@virtual
async def test_node_low_on_disk_relies_on_peers_and_copies_evicted_records_back(
    history_nodes, disks
):
    nodes = await start(history_nodes, "abc")
    ids, dead = [], []
    for _ in range(3):  # small records of both kinds share segments
        dead += await nodes.run(2, error="Boom")
        ids += await nodes.run(2) + await run(nodes, 2)
    await empty_logs(nodes)
    before, counted = await archived(nodes), await nodes.total()
    disks.leave("a", MARK * 1.245)
    await notice(nodes)

    kept = await archived(nodes)
    assert 1.9 * MARK < disks.free("a") < 2.25 * MARK, "only as much as is needed"
    assert {*dead, ids[-1]} <= set(kept)
    assert ids[0] not in kept
    with pytest.raises(Unavailable, match="almost full"):
        await nodes.client("a", timeout_ms=500).execution(ids[0])
    await nodes.client().purge([dead[0]])
    await nodes.restart("a")
    disks.leave("a", 100 * MARK)
    await notice(nodes)
    await nodes.complete()
    before.remove(dead[0])
    assert await archived(nodes) == before
    assert await nodes.found(page=3) == await nodes.found("b")
    assert (await nodes.total()).succeeded == counted.succeeded
    assert nodes.archive().status().detail == ""


@pytest.mark.slow
@virtual
async def test_when_all_disks_fill_only_archived_successes_are_lost_and_it_is_reported(
    history_nodes, disks
):
    nodes = await start(history_nodes, "abc")
    dead, ids = await run(nodes, 1, "Boom"), await run(nodes, 5)
    await empty_logs(nodes)
    disks.leave("abc", MARK * 1.245)
    await notice(nodes)
    await asyncio.sleep(31)
    with pytest.raises(NotFound, match="almost full"):
        await nodes.client().execution(ids[0])
    disks.leave("abc", 100 * MARK)
    await notice(nodes)
    await nodes.complete()
    for name in "abc":
        assert {*dead, ids[-1]} <= set(await archived(nodes, name))
        assert "lack of disk space" in nodes.archive(name).status().detail


@virtual
async def test_a_full_disk_costs_no_dead_letter_and_no_promised_history(
    history_nodes, disks, monkeypatch
):
    nodes = await start(history_nodes)
    await nodes.configure("billing", archive_keep_ms=90 * DAY_MS)
    billing = await nodes.run(3, queue="billing")
    dead, ids = await run(nodes, 4, "Boom"), await run(nodes, 3)
    await empty_logs(nodes)
    monkeypatch.setattr(LASTING_S, 0)
    disks.leave("a", -5 * MIB)  # so that the reserve does not help
    await notice(nodes)
    kept = await archived(nodes)
    assert {*billing, *dead} <= set(kept)
    assert ids[0] not in kept

    disks.leave("a", -2 * MIB)
    await notice(nodes)
    assert {*billing, *dead} <= set(await archived(nodes))


@virtual
async def test_dead_letters_that_exceed_their_queues_size_are_reported(history_nodes, caplog):
    nodes = history_nodes(keep=0)
    await nodes.ready()
    await nodes.configure("q", archive_max_bytes=MIB)
    dead = await run(nodes, 2, "Boom")
    dropped = len(dead) - len(await archived(nodes))
    assert "dead letters: their queue has reached its archive_max_bytes" in caplog.text
    metric = f'dead_letters_dropped_total{{cause="size"}} {dropped}.0'
    assert metric.encode() in await nodes.nodes["a"].metrics.scrape()
