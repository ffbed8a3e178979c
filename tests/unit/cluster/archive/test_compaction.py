"""What is deleted leaves memory, new backups and the disks."""

import asyncio
import random
import re
import sqlite3
from contextlib import closing
from datetime import timedelta

import pytest

from support.archive.nodes import DAY_MS, ArchiveNodes
from support.raft_harness import virtual
from timeball.client import NotFound, Retry
from timeball.client.messages import NewStep
from timeball.cluster.archive.storage import database, scrubber
from timeball.cluster.state.schema.operations import CancelJobs

HOUR_MS = 3_600_000
SECRET = random.Random(7).randbytes(24)
"""It cannot be compressed, so it is also found in the archive."""


def files_with(nodes, name, text=SECRET):
    raft = {path.name: data.written for path, data in nodes.members[name].disk.files.items()}
    archive = {path.name: path.read_bytes() for path in (nodes.directory / name).iterdir()}
    return sorted(file for file, content in (raft | archive).items() if text in content)


def in_state(nodes):
    return any(SECRET in b"".join(node.group.state.records()) for node in nodes.nodes.values())


async def dead_letter(nodes):
    [dead] = await nodes.run(error="E", payload=SECRET)
    for name in nodes.nodes:
        await nodes.snapshot(name)
        await nodes.archive(name).caught_up()
        assert {file[:7] for file in files_with(nodes, name)} == {"archive", "journal", "snapsho"}
    return dead


@pytest.mark.parametrize("needs_snapshot", [False, True])
@virtual
async def test_purged_letter_leaves_every_disk_also_of_a_node_that_returns(
    history_nodes, needs_snapshot
):
    nodes = history_nodes("abc")
    client = await nodes.ready()
    [kept] = await nodes.run(error="E", payload="kept")
    dead = await dead_letter(nodes)
    absent = nodes.others(await nodes.serving())[0]
    nodes.kill(absent)
    await client.purge([dead])
    await client.compact(wait_ms=0)
    if needs_snapshot:
        await asyncio.sleep(2)
        assert [files_with(nodes, name) for name in nodes.nodes] == [[], []]

    await nodes.start(absent)
    await asyncio.sleep(5)
    assert bool(nodes.members[absent].consensus.stats.snapshots_installed) == needs_snapshot
    for name in "abc":
        assert files_with(nodes, name) == []
        assert (await nodes.client(name).execution(kept)).state == "dead"


@virtual
async def test_purged_letter_leaves_the_disk_of_an_idle_node_at_the_interval(history_nodes):
    nodes = history_nodes(limits="compact_every_ms = 60_000\n")
    client = await nodes.ready()
    await client.purge([await dead_letter(nodes)])
    await asyncio.sleep(40)
    await nodes.restart()
    assert files_with(nodes, "a")
    await asyncio.sleep(25)
    assert files_with(nodes, "a") == []


@pytest.mark.parametrize("error", [None, "E"])
@virtual
async def test_a_queues_retention_applies_to_memory_and_backups(history_nodes, tmp_path, error):
    nodes = history_nodes(keep=100)
    client = await nodes.ready()
    [older] = await nodes.run(queue="other", error=error)
    await client.update_queue("mail", archive_keep_ms=timedelta(seconds=20))
    [ended] = await nodes.run(error=error, payload=SECRET)
    steps = {"a": NewStep(queue="other")}
    steps["b"] = NewStep(queue="mail", after=["a"], payload=SECRET, retry=Retry(1))
    await client.create_workflow(steps)
    await nodes.finish(queue="other")
    await nodes.finish(error=error)
    await asyncio.sleep(15)
    assert nodes.in_memory(ended)

    await asyncio.sleep(10)
    if error:
        assert nodes.in_memory(ended)
        assert (await client.compact()).pending == []
    assert not in_state(nodes)
    assert nodes.in_memory(older)
    with pytest.raises(NotFound):
        await client.job(ended.split("-")[0])
    await client.backup(tmp_path / "backup", archive=False)
    assert SECRET not in (tmp_path / "backup").read_bytes()


@virtual
async def test_a_new_limit_expires_more_records_than_one_entry_may(history_nodes):
    nodes = history_nodes(keep=5_000)
    client = await nodes.ready()
    await nodes.run(1_100, batch=550, payload=SECRET)
    await asyncio.sleep(2)
    await client.update_queue("mail", archive_keep_ms=1_000)
    await asyncio.sleep(1.5)
    assert not in_state(nodes)


@virtual
async def test_the_runs_of_a_deleted_schedule_go_with_the_retention(tmp_path):
    async with ArchiveNodes(tmp_path, settings=f"keep_ms = {HOUR_MS}") as cluster:
        deleted, kept = await cluster.recurring(), await cluster.recurring()
        runs = {job: [await cluster.trigger(job)] for job in (deleted, kept)}
        await cluster.pass_ms(2 * HOUR_MS)
        assert await cluster.found(job=deleted) == runs[deleted]
        await cluster.apply(CancelJobs([deleted]))
        for ms in (2 * HOUR_MS, DAY_MS, 7 * DAY_MS):
            await cluster.pass_ms(ms)
            await asyncio.sleep(2)
            assert await cluster.found(job=kept) == runs[kept]
        assert await cluster.found(job=deleted) == []
        assert cluster.links["a"].engine.writer._db.execute("SELECT job FROM runs").fetchall() == [
            (kept,)
        ]
        assert cluster.nodes["a"].group.state.job(deleted) is None


def test_scrubbing_removes_the_copies_that_sqlite_leaves_of_moved_rows(tmp_path, monkeypatch):
    monkeypatch.setattr(scrubber, "_STEP_BYTES", 65_536)
    rng, path, rows = random.Random(1), tmp_path / database.FILE_NAME, {}

    def leftovers():
        return set(re.findall(rb"<\d+>", path.read_bytes())) - {row[:9] for row in rows.values()}

    with closing(database.open_for_writing(tmp_path)) as db, path.open("r+b") as file:
        with database.transaction(db):
            for number in range(20_000):
                key = rng.randrange(1_000)
                db.execute("DELETE FROM contents WHERE id = ?", (key,))
                rows[key] = b"<%07d>" % number * rng.choice([10, 20, 30, 50, 100, 600])
                db.execute("INSERT INTO contents VALUES (?, '', '', ?)", (key, rows[key]))
            for key in rng.sample(sorted(rows), 300):
                db.execute("DELETE FROM contents WHERE id = ?", (key,))
                del rows[key]
        database.empty_log(db)
        if not leftovers():
            pytest.skip(f"SQLite {sqlite3.sqlite_version} has left no copy")

        scrubbing = scrubber.Scrubber(db, file.fileno())
        steps = next(number for number in range(1, 1_000) if scrubbing.step(1))
        assert steps > 10
        assert leftovers() == set()
        assert db.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
        assert dict(db.execute("SELECT id, rows FROM contents")) == rows
