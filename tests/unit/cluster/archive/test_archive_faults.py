"""The archive through restarts, gaps, damage and slowness."""

import asyncio
import shutil
import sqlite3
from contextlib import closing
from unittest import mock

import pytest
from msgspec.structs import replace

from support.archive.nodes import ArchiveNodes
from support.raft_harness import virtual
from support.workflows.state_driver import Driver, steps
from timeball.cluster.archive import capture, commands, feed, gaps, peers, rows
from timeball.cluster.archive.interface import ArchiveUnavailable
from timeball.cluster.archive.queries import Filter
from timeball.cluster.archive.storage import reader
from timeball.cluster.archive.storage.engine import StorageEngine
from timeball.cluster.state.schema import operations as op
from timeball.cluster.state.schema.definitions import Every, Options, StoredWorkflow, Timetable
from timeball.cluster.state.schema.operations import PurgeDead, Replay
from timeball.cluster.state.schema.workflows import GraphPart, encode_steps


async def follower_of(cluster):
    return cluster.others(await cluster.serving())[0]


async def assert_all_have(cluster, holds, succeeded):
    await cluster.complete()
    for name in cluster.nodes:
        assert await cluster.found(name) == holds, name
        assert (await cluster.total(name)).succeeded == succeeded, name


@virtual
async def test_archive_resumes_after_a_restart_without_gaps_or_duplicates(tmp_path):
    async with ArchiveNodes(tmp_path) as cluster:
        holds = await cluster.run(30)
        await cluster.archive().caught_up()
        holds += await cluster.run(30)
        await cluster.restart()
        holds += await cluster.run(30)
        await assert_all_have(cluster, holds, 90)
        assert cluster.archive().status().detail == ""


@virtual
async def test_repeated_archive_write_changes_nothing(tmp_path):
    async with ArchiveNodes(tmp_path) as cluster:
        link, execute = cluster.links["a"], cluster.links["a"].change

        async def die_before_replying(command):
            reply = await execute(command)
            if not getattr(command, "chunks", None):
                return reply
            link.change = execute
            return commands.Failure("error", "its process has ended")

        link.change = die_before_replying
        holds = await cluster.run(30)
        with pytest.raises(ArchiveUnavailable, match="its process has ended"):
            await cluster.found()
        await assert_all_have(cluster, holds, 30)


@virtual
async def test_rejected_archive_write_loses_only_its_own_entries(tmp_path):
    async with ArchiveNodes(tmp_path, limits="keep_finished = 0") as cluster:
        link, execute = cluster.links["a"], cluster.links["a"].change
        holds = await cluster.run(3)
        await cluster.archive().caught_up()
        link.change = lambda command: execute(
            replace(command, chunks=[b"\xc1"]) if getattr(command, "chunks", None) else command
        )
        await cluster.run(3)
        await cluster.archive().try_to_catch_up()
        await asyncio.sleep(1)
        link.change = execute
        await assert_all_have(cluster, holds + await cluster.run(3), 6)
        assert "were not archived" in cluster.archive().status().detail


@virtual
async def test_archive_lost_during_log_replay_is_refilled_completely(tmp_path):
    async with ArchiveNodes(tmp_path, "abc") as cluster:
        holds = await cluster.run(30)
        await assert_all_have(cluster, holds, 30)
        await cluster.restart("a")
        await cluster.settled()
        cluster.archive().storage.fail(commands.Failure("corrupt", "a bad page"))
        await assert_all_have(cluster, holds, 30)


@virtual
async def test_a_snapshot_waits_for_the_archive(tmp_path):
    async with ArchiveNodes(tmp_path) as cluster:
        holds = await cluster.run(30)
        await cluster.snapshot("a")
        await cluster.restart()
        await assert_all_have(cluster, holds, 30)


@virtual
async def test_a_hung_archive_stops_neither_jobs_nor_snapshots(tmp_path):
    async with ArchiveNodes(tmp_path) as cluster:
        holds = await cluster.run(3)
        cluster.links["a"].gate.clear()
        with pytest.raises(ArchiveUnavailable, match="not responding"):
            await cluster.found()
        holds += await cluster.run(30)
        await cluster.snapshot("a")
        assert cluster.archive().status().state == "degraded"
        assert b"timeball_archive_degraded 1.0" in await cluster.nodes["a"].metrics.scrape()
        cluster.links["a"].gate.set()
        await assert_all_have(cluster, holds, 33)


@virtual
async def test_archive_buffer_overflow_leaves_a_gap_that_a_peer_fills(tmp_path, monkeypatch):
    monkeypatch.setattr(feed, "MAX_BUFFER_BYTES", 100_000)
    async with ArchiveNodes(tmp_path, "abc") as cluster:
        slow, holds = await follower_of(cluster), await cluster.run(3)
        cluster.links[slow].gate.clear()
        for _ in range(8):
            holds += await cluster.run(30, noise=1_000)
            await cluster.settled()
            assert cluster.archive(slow).feed.bytes <= 100_000 + 40_000  # and one entry
            for name in cluster.others(cluster.nodes[slow]):
                await cluster.archive(name).caught_up()
        cluster.links[slow].gate.set()
        await assert_all_have(cluster, holds, 243)


@virtual
async def test_memory_is_archived_for_the_lost_start_of_a_gap_whose_end_a_peer_has(tmp_path):
    async with ArchiveNodes(tmp_path, "ab", limits="keep_finished = 10") as cluster:
        await cluster.complete()
        holds = []
        cluster.links["b"].gate.clear()
        with mock.patch.object(cluster.archive("a")._filler, "_step", return_value=False):
            for name in "ab":
                cluster.links[name].gate.clear()
                holds += await cluster.run(5)
                await cluster.settled()
                cluster.archive(name).feed.drop()
                cluster.links[name].gate.set()
            await cluster.wait(lambda: cluster.archive("b").status().state == "complete")
        await assert_all_have(cluster, holds, 10)


@virtual
async def test_workflow_larger_than_the_archive_buffer_leaves_no_gap(tmp_path, monkeypatch):
    """Every node would skip its entry, so no peer could fill the gap."""
    monkeypatch.setattr(feed, "MAX_BUFFER_BYTES", 100_000)
    async with ArchiveNodes(tmp_path) as cluster:
        await cluster.complete()
        created = await cluster.apply(op.CreateWorkflow(GraphPart(steps(*"abcde"))))
        for _, due in list((await cluster.serving()).group.state.pending.upto(10**15)):
            for hold in [(one.job.id, one.nominal_ms) for one in due]:
                await cluster.archive().caught_up()
                (token,) = await cluster.apply(op.Claim("w", "", 10_000, [hold]))
                cluster.links["a"].gate.clear()
                await cluster.apply(op.Succeed([op.Success(*hold, token, bytes(30_000))]))
                await cluster.run(1)
                cluster.links["a"].gate.set()
        await cluster.complete()
        assert cluster.archive().feed.overflows == 0
        assert (await cluster.archive().workflow(created.id, with_steps=True)).step_count == 5


def test_scheduled_workflow_steps_count_toward_the_archived_size_of_its_runs():
    """A part is encoded in one step of the event loop, and each run's row holds the steps."""
    driver = Driver()
    packed = encode_steps(steps("a", a={"payload": bytes(60_000)}))
    options = Options(workflow=StoredWorkflow(packed, 1, ("q",)))
    first_ms = driver.now_ms + 1_000
    timetable = Timetable((Every(1_000, first_ms),))
    new = op.NewJob("q", b"", first_ms, timetable=timetable, options=options)
    job = driver.apply(op.PutJob("etl", new)).job
    driver.apply(op.BackfillJob(job, 1, list(range(1_000, 50_000, 1_000))))
    driver.apply(op.CancelJobs([job]))
    captured = capture.Capture(1, driver.now_ms, driver.machine.keys, driver.machine.workflows)
    captured.finished(driver.applied.touched, set())
    sizes = [len(rows.encode(part.rows)) for part in captured.parts]
    assert max(sizes) < 2 * capture.PART_BYTES < sum(sizes)


@virtual
async def test_a_wiped_node_copies_the_archive_and_serves_the_same_cursors(tmp_path, monkeypatch):
    monkeypatch.setattr(reader, "PIECE_ROWS", 100)
    monkeypatch.setattr(reader, "PAGE_CELLS", 4)
    async with ArchiveNodes(tmp_path, "abc") as cluster:
        holds = await cluster.run(700) + await cluster.run(9, "Boom")
        wiped = await follower_of(cluster)
        cluster.wipe(wiped)
        await cluster.compact()
        await cluster.start(wiped)
        await cluster.wait(lambda: cluster.archive(wiped).status().state == "incomplete")
        succeeded = 700
        while cluster.archive(wiped).status().state == "incomplete":
            holds += await cluster.run(3)
            succeeded += 3
        await assert_all_have(cluster, holds, succeeded)
        pages = [await cluster.archive(name).search(Filter(), None, 333) for name in "abc"]
        assert len({page.next_after for page in pages}) == 1
        assert cluster.archive(wiped).status().complete_since_ms == 0


@virtual
async def test_archive_statistics_add_up_although_peers_have_deleted_records(tmp_path):
    async with ArchiveNodes(tmp_path, "abc", "max_bytes = 1048576") as cluster:
        await cluster.run(2_000, noise=1_000)
        wiped = await follower_of(cluster)
        cluster.wipe(wiped)
        await cluster.compact()
        await cluster.start(wiped)
        await cluster.complete()
        assert 0 < len(await cluster.found(wiped)) < 1_000
        assert (await cluster.total(wiped)).succeeded == 2_000


@virtual
async def test_returning_node_learns_of_purges_and_replays_that_it_missed(tmp_path):
    async with ArchiveNodes(tmp_path, "abc") as cluster:
        purged, replayed, kept = await cluster.run(3, "Boom")
        absent = await follower_of(cluster)
        await assert_all_have(cluster, [purged, replayed, kept], 0)
        cluster.kill(absent)
        await cluster.apply(PurgeDead([(*purged, 0)]))
        await cluster.apply(Replay([(*replayed, 0)]))
        await cluster.finish([replayed])
        await cluster.compact()
        await cluster.start(absent)
        await assert_all_have(cluster, [kept, replayed], 1)


def test_archive_data_copied_from_a_peer_does_not_undo_a_later_purge():
    peer, engine = StorageEngine(), StorageEngine()
    dead = rows.encode([rows.Row(rows.end_of(1) + 1, rows.DEAD, 7, 1, 1_000, "q")])
    purge = rows.encode([rows.Row(rows.end_of(2) + 1, rows.PURGED, 7, 1, 2_000, "q")])
    with closing(peer), closing(engine):
        for one in (peer, engine):
            one.change(commands.Open(None, commands.RetentionPolicy(10**9, 10**9, 30)))
        peer.change(commands.Write(0, 0, 2, 1_000, [dead]))
        (gap,) = engine.change(commands.Write(2, 1_000, 3, 2_000, [purge])).gaps
        piece = peer.read(commands.Export(gap.after, gap.through))
        assert piece.rows
        assert engine.change(piece).gaps == []
        assert engine.read(commands.Lookup(7, 1)).rows == []


@virtual
async def test_upgraded_cluster_archives_its_in_memory_records_once(tmp_path):
    async with ArchiveNodes(tmp_path, "abc", "enabled = false") as cluster:
        holds = (await cluster.run(20))[-5:] + await cluster.run(2, "Boom")
        for name in "abc":
            await cluster.compact()
            cluster.archive_settings[name] = ""
            await cluster.restart(name)
            await cluster.complete()
            holds += await cluster.run(1)
        await assert_all_have(cluster, holds, 8)
        for name in "abc":
            assert "were not archived" in cluster.archive(name).status().detail


@virtual
async def test_no_archive_message_is_sent_to_a_node_that_does_not_accept_it(tmp_path):
    async with ArchiveNodes(tmp_path, "abc") as cluster:
        cluster.archive_settings["b"] = "enabled = false"
        await cluster.restart("b")
        await cluster.settled()
        received = []
        cluster["b"].engine.on_aside = lambda peer, data: received.append(peer)
        cluster["a"].consensus.send_aside("b", b"unknown to older releases")
        await asyncio.sleep(0.1)
        assert received == []


@virtual
async def test_archive_gap_waits_a_limited_time_for_an_absent_peer(tmp_path, monkeypatch):
    monkeypatch.setattr(gaps, "GIVE_UP_S", 8.0)
    async with ArchiveNodes(tmp_path, "abc") as cluster:
        holds = await cluster.run(20)
        await cluster.compact()
        for name in "abc":
            cluster.kill(name)
        for name in "ab":
            shutil.rmtree(tmp_path / name)
        await cluster.start("a", "b")
        await asyncio.sleep(6)
        assert {cluster.archive(name).status().state for name in "ab"} == {"incomplete"}
        await assert_all_have(cluster, holds[-5:], 5)


async def lose_on_every_node(cluster, work):
    """Return what `work` returns. All archives are down meanwhile, and skip its entries."""
    await cluster.complete()
    for name, link in cluster.links.items():
        await cluster.archive(name).caught_up()
        link.gate.clear()
    holds = await work()
    await cluster.settled()
    for name, link in cluster.links.items():
        cluster.archive(name).feed.drop()
        link.gate.set()
    await cluster.complete()
    return holds


async def assert_regained(cluster, holds, succeeded):
    await asyncio.sleep(3)
    for name in cluster.nodes:
        await cluster.found(name)  # these archives are written only when they are read
    await asyncio.sleep(3)
    await assert_all_have(cluster, holds, succeeded)
    for name in cluster.nodes:
        assert cluster.archive(name).status().complete_since_ms == 0, name


@pytest.mark.parametrize("piece_rows", [4, 1_000])
@virtual
async def test_lost_range_is_copied_from_a_wiped_node_that_regains_it_from_the_log(
    tmp_path, monkeypatch, piece_rows
):
    monkeypatch.setattr(reader, "PIECE_ROWS", piece_rows)
    async with ArchiveNodes(tmp_path, "abc") as cluster:
        purged, replayed, kept = await cluster.run(3, "Boom")

        async def work():
            await cluster.apply(PurgeDead([(*purged, 0)]))
            await cluster.apply(Replay([(*replayed, 0)]))
            holds = await cluster.finish([replayed]) + await cluster.run(2, "Boom")
            return holds + await cluster.run(20)

        holds = [kept, *await lose_on_every_node(cluster, work)]
        for name in "abc":
            assert set(holds) - set(await cluster.found(name))
            assert "were not archived" in cluster.archive(name).status().detail
        wiped = await follower_of(cluster)
        cluster.wipe(wiped)
        await cluster.start(wiped)
        await assert_regained(cluster, holds, 21)


@virtual
async def test_lost_range_is_copied_from_a_peer_that_returns_too_late(tmp_path, monkeypatch):
    monkeypatch.setattr(gaps, "GIVE_UP_S", 2.0)
    async with ArchiveNodes(tmp_path, "abc") as cluster:
        holds = await cluster.run(20)
        await cluster.compact()
        for name in "abc":
            cluster.kill(name)
        for name in "ab":
            shutil.rmtree(tmp_path / name)
        await cluster.start("a", "b")
        await assert_all_have(cluster, holds[-5:], 5)
        await cluster.start("c")
        await assert_regained(cluster, holds, 20)


@virtual
async def test_node_stops_asking_for_a_range_that_every_peer_has_lost_too(tmp_path):
    async with ArchiveNodes(tmp_path, "abc") as cluster:
        holds = await lose_on_every_node(cluster, lambda: cluster.run(20))
        await asyncio.sleep(3)
        with mock.patch.object(peers.Peers, "ask") as ask:
            await assert_all_have(cluster, holds[-5:], 5)
            await asyncio.sleep(3)
        assert not ask.called


@virtual
async def test_archive_does_not_wait_for_the_answer_of_a_peer_that_has_stopped(tmp_path):
    async with ArchiveNodes(tmp_path, "abc") as cluster:
        await cluster.run(1)
        clock = asyncio.get_running_loop().time
        began = clock()
        cluster.kill("c")
        assert await cluster.archive("a")._peers.ask("c", commands.Export(0, 1)) is None
        assert clock() - began < peers.REPLY_TIMEOUT_S / 2


def damage_block(path, number):
    with closing(sqlite3.connect(path)) as db:
        (stored,) = db.execute("SELECT rows FROM contents ORDER BY id").fetchall()[number]
    data = bytearray(path.read_bytes())
    data[data.index(stored[20:52]) + 9] ^= 1
    path.write_bytes(data)


@pytest.mark.parametrize("names", ["a", "abc"])
@virtual
async def test_corrupted_archive_block_is_deleted_and_copied_from_a_peer(tmp_path, names):
    async with ArchiveNodes(tmp_path, names) as cluster:
        holds = []
        for _ in range(3):
            holds += await cluster.run(200, noise=50)
            await cluster.settled()
            await cluster.archive().caught_up()
        cluster.kill("a")
        damage_block(cluster.file(), 1)
        await cluster.start("a")
        with pytest.raises(ArchiveUnavailable, match="checksum"):
            await cluster.found()
        assert cluster.archive().status().state != "complete"
        await assert_all_have(cluster, holds if names == "abc" else holds[:200] + holds[400:], 600)
        assert bool(cluster.archive().status().detail) is (names == "a")


@pytest.mark.parametrize("offset", [0, 4096, 40_000])
@virtual
async def test_corrupted_archive_file_is_replaced_by_a_copy_from_a_peer(tmp_path, offset, caplog):
    async with ArchiveNodes(tmp_path, "abc") as cluster:
        holds = await cluster.run(300, noise=200)
        await cluster.compact()
        cluster.kill("a")
        with cluster.file().open("r+b") as file:
            file.seek(offset)
            file.write(b"\xa5" * 60_000)
        await cluster.start("a")
        holds += await cluster.run(1)
        await cluster.settled()
        await cluster.archive().try_to_catch_up()
        await assert_all_have(cluster, holds, 301)
        assert "archive is damaged" in caplog.text


@virtual
async def test_archive_with_a_newer_schema_is_not_modified(tmp_path):
    async with ArchiveNodes(tmp_path) as cluster:
        await cluster.run()
        cluster.kill("a")
        with closing(sqlite3.connect(cluster.file())) as db:
            db.execute("PRAGMA user_version = 2")
        before = cluster.file().read_bytes()
        await cluster.start("a")
        await cluster.run()
        assert "schema version 2" in cluster.archive().status().detail
        assert cluster.file().read_bytes() == before


@pytest.mark.parametrize(("incarnation", "last_index", "kept"), [(1, 1, 2), (2, 1, 1), (2, 0, 0)])
def test_archive_is_reset_when_a_recovery_has_cut_its_entries_from_the_log(
    tmp_path, incarnation, last_index, kept
):
    limits = commands.RetentionPolicy(10**9, 10**9, 30)
    written = [rows.Row(rows.end_of(n) + 1, rows.SUCCEEDED, n, 1, 1_000, "q") for n in (0, 1)]
    with closing(StorageEngine()) as engine:
        engine.change(commands.Open(str(tmp_path), limits, 1, 0))
        engine.change(commands.Write(0, 0, 2, 1_000, [rows.encode(written)]))
        summary = engine.change(commands.Open(str(tmp_path), limits, incarnation, last_index))
        assert (summary.index, summary.executions) == (kept, kept)


@virtual
async def test_cancel_of_a_job_that_leaves_memory_does_not_wait_for_the_archive(history_nodes):
    nodes = history_nodes("a", keep=0)
    client = await nodes.ready()
    job = await client.create()
    nodes.links["a"].gate.clear()
    async with asyncio.timeout(1):
        assert (await client.cancel(job.job_id)).status == "cancelled"
    assert not nodes.in_memory(job.execution_id)
    nodes.links["a"].gate.set()
