"""A backup keeps the dead letters that have left memory."""

from contextlib import closing

import pytest

from support.raft_harness import virtual
from timeball.client.errors import Conflict
from timeball.cluster.archive import commands
from timeball.cluster.archive.queries import Filter
from timeball.cluster.archive.rows import DEAD
from timeball.cluster.archive.storage import replayed
from timeball.cluster.archive.storage.engine import StorageEngine
from timeball.cluster.backup.archive import restore_archive
from timeball.cluster.backup.restore import fence_old_cluster, load_backup

LIMITS = commands.RetentionPolicy(10**12, 10**9, 30)


def restored_dead_letters(file, directory):
    with file.open("rb") as data:
        info, state = load_backup(data)
        fence_old_cluster(state, 1)
        assert info.archive
        data.seek(0)
        restore_archive(data, info, state, directory, LIMITS)
    with closing(StorageEngine()) as engine:
        engine.change(commands.Open(str(directory), LIMITS))
        found = engine.read(commands.Search(Filter(states=(DEAD,)), None, 100))
    return [f"{row.job}-{row.nominal_ms}" for row in found.rows]


@virtual
async def test_default_backup_includes_archived_dead_letters(history_nodes, tmp_path):
    nodes = history_nodes()
    client = await nodes.ready()
    dead = await nodes.run(30, error="Boom")
    await client.backup(tmp_path / "backup")
    assert restored_dead_letters(tmp_path / "backup", tmp_path / "new") == dead
    assert not (await client.backup(tmp_path / "small", archive=False)).archive


@virtual
async def test_dead_letter_replayed_during_a_backup_is_included_in_it(history_nodes, tmp_path):
    nodes = history_nodes()
    client = await nodes.ready()
    dead = await nodes.run(30, error="Boom")
    archive, export = nodes.archive(), nodes.archive().export

    async def replay_first(question):
        archive.export = export
        assert (await client.replay([dead[-1]]))[0].status == "replayed"
        return await export(question)

    archive.export = replay_first
    await client.backup(tmp_path / "backup", archive=True)
    assert restored_dead_letters(tmp_path / "backup", tmp_path / "new") == dead


@virtual
async def test_a_node_without_an_archive_still_serves_a_default_backup(history_nodes, tmp_path):
    client = await history_nodes(archive="enabled = false").ready()
    assert not (await client.backup(tmp_path / "backup")).archive
    with pytest.raises(Conflict, match="keeps no archive"):
        await client.backup(tmp_path / "whole", archive=True)


@pytest.mark.parametrize("cause", ["too many replays", "restart"])
@virtual
async def test_a_backup_starts_again_if_the_archive_has_forgotten_a_replayed_letter(
    history_nodes, tmp_path, monkeypatch, caplog, cause
):
    nodes = history_nodes()
    client = await nodes.ready()
    dead = await nodes.run(30, error="Boom")
    archive, export = nodes.archive(), nodes.archive().export
    if cause == "too many replays":
        monkeypatch.setattr(replayed, "_MAX_BYTES", 0)

    async def replay_first(question):
        archive.export = export
        assert (await client.replay([dead[-1]]))[0].status == "replayed"
        await archive.caught_up()
        if cause == "restart":
            nodes.links["a"].engine.change(archive.storage.opening)
        return await export(question)

    archive.export = replay_first
    await client.backup(tmp_path / "backup", archive=True)
    assert "replayed during the backup" in caplog.text
    assert restored_dead_letters(tmp_path / "backup", tmp_path / "new") == dead[:-1]
    with (tmp_path / "backup").open("rb") as data:
        assert load_backup(data)[1].execution(*map(int, dead[-1].split("-"))) is not None
