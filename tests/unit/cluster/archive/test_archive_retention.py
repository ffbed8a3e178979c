"""What the archive deletes, by age, by size and for a full disk."""

import asyncio
import os
from types import SimpleNamespace

from support.archive.nodes import DAY_MS, ArchiveNodes
from support.raft_harness import virtual

MIB = 1024 * 1024
SMALL = f"max_bytes = {MIB}"


@virtual
async def test_archive_keeps_the_last_30_runs_of_a_nightly_job_despite_a_flood_of_others(tmp_path):
    async with ArchiveNodes(tmp_path, settings=SMALL) as cluster:
        job, runs = await cluster.recurring(), []
        for _ in range(35):
            runs.append(await cluster.trigger(job))
            await cluster.run(3, noise=100)
            await cluster.pass_ms(DAY_MS)
        dead = await cluster.run(5, "Boom", noise=1_000)
        flood = await cluster.run(4_000, noise=1_000)

        assert await cluster.found(job=job) == runs[-30:]
        assert all([await cluster.archive().execution(*hold) for hold in runs[-30:] + dead])
        assert await cluster.archive().execution(*flood[0]) is None
        assert await cluster.archive().execution(*flood[-1])
        assert MIB / 3 < cluster.archive().status().bytes <= 1.05 * MIB
        assert (await cluster.total(queue="q")).succeeded == 4_000 + 35 * 3


@virtual
async def test_flood_of_failures_does_not_evict_all_successes_of_a_queue_with_a_size(tmp_path):
    async with ArchiveNodes(tmp_path) as cluster:
        await cluster.configure("q", archive_max_bytes=MIB)
        successes = await cluster.run(50, noise=1_000)
        for _ in range(20):
            dead = await cluster.run(100, "Boom", noise=1_000)
            await cluster.archive().caught_up()
        assert await cluster.found(error_type="") == successes
        assert await cluster.archive().execution(*dead[-1])
        assert cluster.archive().status().executions < 1_000


@virtual
async def test_archived_records_expire_by_age_together_with_their_index_entries(tmp_path):
    async with ArchiveNodes(tmp_path, settings="keep_runs = 0") as cluster:
        await cluster.run(600)
        await cluster.configure("failing", archive_keep_ms=7 * DAY_MS)
        await cluster.run(3, "Boom", queue="failing")
        await cluster.trigger(await cluster.recurring())
        await cluster.pass_ms(6 * DAY_MS)
        young = await cluster.run(2)
        assert len(await cluster.found()) == 606
        await cluster.pass_ms(2 * DAY_MS)
        assert await cluster.found() == young
        await cluster.pass_ms(7 * DAY_MS)
        assert await cluster.found() == []
        db = cluster.links["a"].engine.writer._db
        for table in ("blocks", "contents", "postings", "eras", "runs", "dead_groups"):
            assert db.execute(f"SELECT count(*) FROM {table}").fetchone() == (0,), table
        assert (
            db.execute("SELECT 1 FROM statistics WHERE width_ms < 600000 AND kind = 1").fetchall()
            == []
        )
        assert (await cluster.total()).succeeded == 603


@virtual
async def test_queue_age_limit_applies_to_already_archived_records(tmp_path):
    async with ArchiveNodes(tmp_path) as cluster:
        long, plain = await cluster.run(2, queue="long"), await cluster.run(2)
        await cluster.trigger(await cluster.recurring("short"))
        await cluster.archive().caught_up()
        await cluster.configure("long", archive_keep_ms=30 * DAY_MS)
        await cluster.configure("short", archive_keep_ms=DAY_MS)
        await cluster.pass_ms(2 * DAY_MS)
        assert await cluster.found() == long + plain
        await cluster.pass_ms(20 * DAY_MS)
        assert await cluster.found() == long
        await cluster.configure("long", archive_keep_ms=0)
        assert await cluster.found() == []


@virtual
async def test_queue_archive_size_limit_protects_other_queues(tmp_path):
    async with ArchiveNodes(tmp_path, settings=SMALL) as cluster:
        quiet = await cluster.run(5)
        await cluster.configure("busy", archive_max_bytes=300_000)
        for _ in range(15):
            busy = await cluster.run(100, queue="busy", noise=1_000)
            await cluster.archive().caught_up()
        assert await cluster.found(queue="q") == quiet
        kept = await cluster.found(queue="busy")
        assert (len(kept), kept[-1]) == (200, busy[-1])


@virtual
async def test_changed_default_archive_age_limit_applies_after_a_restart(tmp_path):
    async with ArchiveNodes(tmp_path) as cluster:
        await cluster.run(2)
        await cluster.pass_ms(2 * DAY_MS)
        assert len(await cluster.found()) == 2
        cluster.archive_settings["a"] = f"keep_ms = {DAY_MS}"
        await cluster.restart()
        assert await cluster.found() == []


@virtual
async def test_a_clock_that_jumps_ahead_does_not_erase_the_archive(tmp_path):
    async with ArchiveNodes(tmp_path) as cluster:
        holds = await cluster.run(2)
        await cluster.archive().caught_up()
        cluster.set_all(365 * DAY_MS)
        await asyncio.sleep(1)  # records age only while time passes
        holds += await cluster.run(1)
        assert await cluster.found() == holds


@virtual
async def test_records_expire_on_a_node_that_wrote_before_the_log_had_a_time(tmp_path):
    async with ArchiveNodes(tmp_path, "abc", settings="keep_ms = 60000") as cluster:
        groups = [node.group for node in cluster.nodes.values()]
        while not all(group.state.log_time_ms for group in groups):
            await asyncio.gather(*(group.archive.try_to_catch_up() for group in groups))
            await asyncio.sleep(0.001)
        await cluster.run(2)
        await cluster.complete()
        assert [len(await cluster.found(name)) for name in "abc"] == [2, 2, 2]
        await asyncio.sleep(70)
        assert [await cluster.found(name) for name in "abc"] == [[], [], []]


@virtual
async def test_archive_frees_disk_space_before_the_journal_runs_out(tmp_path, monkeypatch):
    async with ArchiveNodes(tmp_path, process="min_free_mib = 2") as cluster:
        dead = await cluster.run(5, "Boom")
        await cluster.run(6_000, noise=1_000)
        await cluster.archive().caught_up()

        def size():
            return sum(path.stat().st_size for path in (tmp_path / "a").iterdir())

        def disk(_path):
            return SimpleNamespace(f_bavail=capacity - size(), f_frsize=1)

        capacity = size() - MIB  # 5 MiB short of twice min_free_mib
        monkeypatch.setattr(os, "statvfs", disk)
        await cluster.archive().caught_up()
        assert "almost full" in cluster.archive().status().detail
        assert cluster.archive().status().state == "degraded"
        assert capacity - size() > 3.9 * MIB
        assert await cluster.found(error_type="Boom") == dead
        capacity += MIB
        await cluster.archive().caught_up()
        assert cluster.archive().status().state == "complete"
