"""A node without peers keeps its damaged files, and `timeball recover` saves what they hold."""

import errno
import gc
import sqlite3
from contextlib import closing, suppress
from datetime import timedelta

import pytest

from support.damaged_data import MovableNodes, Past, check_recovery, contents, recover, stored_state
from support.raft_harness import virtual
from timeball._system import files
from timeball.client import After, NewJob
from timeball.client.errors import IncompleteHistoryWarning
from timeball.cluster.archive.commands import Failure
from timeball.cluster.archive.interface import ArchiveUnavailable
from timeball.cluster.raft.errors import Misconfigured
from timeball.cluster.raft.storage.filesystem import RealDisk, RealFile
from timeball.cluster.raft.storage.intact_log import IntactLog
from timeball.cluster.state.indexes.packed_jobs import PackedJobs


def journals(past):
    return sorted(name for name in past.files if name.startswith("journal"))


@virtual
async def test_recovery_stops_at_a_missing_journal_file(tmp_path):
    past = await Past().live(tmp_path, snapshots=0)
    damaged = dict(past.files)
    del damaged[journals(past)[2]]
    assert "Later changes are lost" in await check_recovery(tmp_path / "hole", past, damaged)
    del damaged[journals(past)[0]]
    assert "timeball restore" in await check_recovery(tmp_path / "start", past, damaged)


@virtual
async def test_unreadable_sector_is_damage_and_a_missing_permission_is_not(tmp_path, monkeypatch):
    def read(file, offset, length, read=RealFile.read):
        if read(file, 0, 28) == past.files[journals(past)[0]][:28]:
            raise OSError(errno.EIO, "Input/output error")
        return read(file, offset, length)

    def open_file(disk, path, open_file=RealDisk.open):
        if path.name.startswith("snapshot"):
            raise PermissionError(errno.EACCES, "Permission denied")
        return open_file(disk, path)

    past = await Past().live(tmp_path, snapshots=1)
    nodes = MovableNodes(tmp_path)
    nodes.write(past.files)
    with monkeypatch.context() as patch:
        patch.setattr(RealDisk, "open", open_file)
        assert "correct that" in recover(nodes.url, code=3)
    monkeypatch.setattr(RealFile, "read", read)
    assert "no later change" in recover(nodes.url)


@virtual
async def test_recovery_refuses_the_data_of_a_member(tmp_path):
    async with MovableNodes(tmp_path, "abc") as nodes:
        await nodes.run(1)
        await nodes.compact()
        damaged = {name: raw for name, raw in nodes.files().items() if "journal" not in name}
    nodes.write(damaged)
    assert "member of a cluster" in recover(nodes.url, code=3)
    assert contents(nodes.data) == damaged


@virtual
async def test_node_that_starts_during_a_recovery_creates_no_empty_data(tmp_path, monkeypatch):
    def replace_and_start(disk, source, target, replace=RealDisk.replace):
        replace(disk, source, target)
        with suppress(Misconfigured):
            RealDisk().lock(nodes.data).close()

    async with MovableNodes(tmp_path) as nodes:
        job = await nodes.client().create()
        nodes.write(nodes.files() | {"metadata": b""})
    monkeypatch.setattr(RealDisk, "replace", replace_and_start)
    assert "Saved: 1 jobs" in recover(nodes.url)
    assert "metadata" in contents(nodes.data)
    assert stored_state(nodes.data).job(int(job.job_id)) is not None


@virtual
async def test_recovery_holds_one_copy_of_the_packed_jobs(tmp_path, forced_packing, monkeypatch):
    # Packed jobs may fill the memory that a node has for two states.
    def packed():
        maps = [one.by_id for one in gc.get_objects() if type(one) is PackedJobs]
        return sum(page.count for one in maps for page in one.pages)

    def load(log, start, machine, load=IntactLog.load):
        held.append(packed() - before)
        load(log, start, machine)

    async with MovableNodes(tmp_path) as nodes:
        state = (await nodes.serving()).group.state
        await nodes.wait(lambda: state.level == state.supported_level)
        await nodes.client().create_many([NewJob(schedule=After(timedelta(hours=1)))] * 1_000)
        await nodes.wait(lambda: state.packed.count == 1_000)
        await nodes.compact()
        nodes.write({name: raw for name, raw in nodes.files().items() if "journal" not in name})
    monkeypatch.setattr(IntactLog, "load", load)
    held = []
    gc.collect()
    before = packed()
    recover(nodes.url)
    assert held[0] < 200  # freeing leaves one page
    assert stored_state(nodes.data).packed.count >= 1_000


def test_recovery_refuses_mixed_forms_and_a_wrong_path(tmp_path):
    url = f"dir:{tmp_path}/jobs"
    assert "check the path" in recover(url, code=3)
    assert "write dir:" in recover(tmp_path, code=2)
    assert "pass only" in recover(url, "--node", "a", code=2)
    assert "--survivor" in recover("--config", "FILE", code=2)
    assert "without" in recover("--config", "FILE", "--survivor", "a", "--dry-run", code=2)
    assert not list(tmp_path.iterdir())


async def cut_archive(nodes):
    await nodes.compact()
    nodes.kill("a")
    cut = nodes.file().read_bytes()[:-4096]
    nodes.file().write_bytes(cut)
    await nodes.start("a")
    await nodes.serving()
    await nodes.complete()
    return cut


@virtual
async def test_damaged_archive_is_set_aside_and_recovery_adds_it_to_the_later_history(tmp_path):
    async with MovableNodes(tmp_path) as nodes:
        client = nodes.client()
        dead = await nodes.run(300, error="Broken")
        await nodes.archive().caught_up()
        await nodes.run(5, queue="last", payload=nodes.rng.randbytes(20_000).hex())
        cut = await cut_archive(nodes)
        copy = tmp_path / "a/damaged.db"
        assert copy.read_bytes() == cut
        detail = nodes.archive().status().detail
        assert (str(copy) in detail, "disk space" in detail) == (True, False)
        for wanted in (client.erase_jobs(dead[0]), client.erase_jobs(queue="other")):
            assert str(copy) in (await wanted).warnings[0]
        await client.purge([dead[1]])
        later = await nodes.run(100, error="Broken")
        await nodes.compact()
        nodes.write(nodes.files())
    assert "set aside" in recover(nodes.url)
    recovered = MovableNodes(tmp_path)
    client = await recovered.start_from_directory()
    with pytest.warns(IncompleteHistoryWarning, match="was damaged"):
        assert sorted(await nodes.listed(client.dead())) == sorted(later + dead[2:])
    await client.replay([dead[-1]])
    assert await recovered.finish() == [dead[-1]]
    assert not copy.exists()
    recovered.kill("a")


@virtual
async def test_one_damaged_archive_is_kept_even_on_a_full_disk(tmp_path, monkeypatch):
    async with MovableNodes(tmp_path) as nodes:
        for _ in range(2):
            await nodes.run(20)
            cut = await cut_archive(nodes)
        (copy,) = tmp_path.glob("a/damaged*")
        assert copy.read_bytes() == cut
        needed = 1.25 * nodes.nodes["a"].settings.process.min_free_mib * 2**20
        monkeypatch.setattr(files, "free_bytes", lambda _: int(needed - len(cut)))
        await nodes.archive().caught_up()
        assert copy.exists()
        copy.unlink()
        monkeypatch.undo()
        await nodes.archive().caught_up()
        assert "file was damaged" in nodes.archive().status().detail


@virtual
async def test_member_of_a_cluster_keeps_no_damaged_archive(tmp_path):
    async with MovableNodes(tmp_path, "abc") as nodes:
        await nodes.run(20)
        await cut_archive(nodes)
        assert len(await nodes.found()) == 20
        assert not list(tmp_path.glob("a/damaged*"))


@virtual
async def test_single_node_keeps_the_dead_letters_beside_a_damaged_block(tmp_path):
    async with MovableNodes(tmp_path) as nodes:
        await nodes.run(20)
        await nodes.run(30, error="Broken")
        await nodes.archive().caught_up()
        with closing(sqlite3.connect(nodes.file())) as db, db:
            db.execute("UPDATE contents SET rows = x'00' WHERE id = (SELECT min(id) FROM blocks)")
        with pytest.raises(ArchiveUnavailable):
            await nodes.found()
        await nodes.complete()
        assert len(await nodes.found()) == 30
        assert "file was damaged" in nodes.archive().status().detail


@virtual
async def test_late_report_of_the_same_damage_keeps_the_copy_and_the_new_archive(tmp_path):
    async with MovableNodes(tmp_path) as nodes:
        await nodes.run(20)
        cut = await cut_archive(nodes)
        await nodes.run(20)
        found = await nodes.found()
        nodes.archive().storage.fail(Failure("corrupt", "the reply to a concurrent read"))
        await nodes.complete()
        assert await nodes.found() == found
        assert (tmp_path / "a/damaged.db").read_bytes() == cut


@pytest.mark.parametrize("is_recovered_first", [False, True])
@virtual
async def test_recovery_restores_an_emptied_archive_from_the_journal(tmp_path, is_recovered_first):
    async with MovableNodes(tmp_path) as nodes:
        dead = await nodes.run(100, error="Broken")
        await nodes.snapshot("a")
        nodes.kill("a")
        nodes.file().write_bytes(b"")
        emptied = nodes.files()
        await nodes.start("a")
        await nodes.serving()
        await nodes.complete()
        assert "timeball recover" in nodes.archive().status().damaged_copy
        assert len(await nodes.found()) < 100
        nodes.write(emptied if is_recovered_first else nodes.files())
    report = recover(nodes.url)
    assert ("History: 100 " in report, "may be lost" in report) == (True, False)
    assert "needs no recovery" in recover(nodes.url)
    recovered = MovableNodes(tmp_path)
    client = await recovered.start_from_directory()
    assert sorted(await nodes.listed(client.dead())) == sorted(dead)
    recovered.kill("a")


@virtual
async def test_emptied_archive_of_a_member_is_copied_from_its_peers(tmp_path):
    async with MovableNodes(tmp_path, "abc") as nodes:
        await nodes.run(20)
        await nodes.compact()
        nodes.kill("a")
        nodes.file().write_bytes(b"")
        await nodes.start("a")
        await nodes.serving()
        await nodes.complete()
        assert len(await nodes.found()) == 20
        assert not list(tmp_path.glob("a/damaged*"))


@virtual
async def test_empty_archive_that_the_journal_refills_is_no_damage(tmp_path):
    """An earlier release leaves it if it dies during its first start."""
    async with MovableNodes(tmp_path) as nodes:
        await nodes.run(20)
        nodes.kill("a")
        nodes.file().write_bytes(b"")
        await nodes.start("a")
        await nodes.serving()
        await nodes.complete()
        assert len(await nodes.found()) == 20
        assert (nodes.archive().status().detail, nodes.archive().storage.failures) == ("", 0)


@pytest.mark.parametrize("is_compacted", [False, True])
@virtual
async def test_dead_letters_whose_replay_is_lost_return_or_are_reported(tmp_path, is_compacted):
    async with MovableNodes(tmp_path) as nodes:
        dead = await nodes.run(20, error="Broken", batch=1)
        await nodes.archive().caught_up()
        if is_compacted:
            await nodes.compact()
        journal = {name: raw for name, raw in nodes.files().items() if "journal" in name}
        await nodes.client().replay([dead[0], dead[-1]])  # only the first is in memory
        await nodes.archive().caught_up()
        others = {name: raw for name, raw in nodes.files().items() if "journal" not in name}
    nodes.write(others | journal)
    report = recover(nodes.url)
    recovered = MovableNodes(tmp_path)
    await recovered.start_from_directory()
    found = {f"{job}-{nominal_ms}" for job, nominal_ms in await recovered.found()}
    recovered.kill("a")
    assert "Later changes are lost" in report
    assert found == set(dead[:-1] if is_compacted else dead)
    assert ("may be lost, also dead letters" in report) is is_compacted


@virtual
async def test_lost_end_of_the_journal_is_reported_beside_a_damaged_archive(tmp_path):
    async with MovableNodes(tmp_path) as nodes:
        await nodes.run(20)
        await cut_archive(nodes)
        earlier = nodes.files()
        await nodes.run(1)
        await nodes.archive().caught_up()
        archive = {name: raw for name, raw in nodes.files().items() if "archive" in name}
    nodes.write(earlier | archive)
    assert "Later changes are lost" in recover(nodes.url)
