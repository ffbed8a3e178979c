"""A backup holds the large values of its jobs, wherever the node keeps those jobs."""

import hashlib
import io
from datetime import timedelta

import msgspec
import pytest

from support.archive.history_nodes import history_nodes
from support.archive.nodes import DAY_MS
from support.object_stores import objects_in
from support.raft_harness import virtual
from timeball.client import Retry
from timeball.client.api import stored_values
from timeball.client.messages import STORED_MARK
from timeball.client.messages.backup import STATE, BackupStore
from timeball.client.store import access, backup_values
from timeball.client.store.objects import Store
from timeball.client.testing import VirtualCluster
from timeball.cluster.backup.own_copies import UPGRADE_BACKUP, values_of_upgrade_backup
from timeball.cluster.backup.restore import load_backup
from timeball.cluster.backup.values import BackedUpValues, NoStore, restore_values
from timeball.cluster.state.snapshot.writer import CHUNK_HEAD

__all__ = ["history_nodes"]

LARGE = "x" * 100_000


def values_of(file):
    values = BackedUpValues()
    load_backup(io.BytesIO(file.getvalue()), on_frame=values.note)
    return values


def restore(file, *stores):
    targets = values_of(file).targets([Store(str(one)) for one in stores])
    restore_values(io.BytesIO(file.getvalue()), targets)


async def test_a_waiting_jobs_argument_returns_after_days_of_clean_ups(store, monkeypatch):
    monkeypatch.setattr(backup_values, "_PART_BYTES", 30_000)
    file = io.BytesIO()
    async with VirtualCluster(temporary_store=False) as cluster:
        client = cluster.client()
        job = await client.create(payload=LARGE)
        reference = (await client.job(job.job_id)).payload
        assert (await client.backup(file)).values == 1
        await client.cancel(job.job_id)
        for _ in range(9):
            await cluster.advance(timedelta(days=1))
            await client.compact()
            await client.clean_store()
        assert objects_in(store.url) == []

        restore(file, store.url)
        assert await client.load(reference) == LARGE


@virtual
async def test_an_archived_dead_letter_keeps_its_value_and_a_backup_has_it(
    history_nodes, store, monkeypatch
):
    for module in (access, stored_values):  # virtual time does not wait for a thread
        monkeypatch.setattr(module, "start_in_thread", lambda attempt: attempt.run())
    nodes = history_nodes(keep=0)
    client = await nodes.ready()
    await client.create(queue="mail", payload=LARGE, retry=Retry(1))
    [dead] = await nodes.finish(error="Boom")
    for _ in range(3):
        await nodes.pass_ms(5 * DAY_MS)
        assert (await nodes.client().clean_store()).kept == 1
    assert not nodes.in_memory(dead)
    file = io.BytesIO()
    assert (await nodes.client().backup(file)).values == 1
    assert (values_of(file).held, values_of(file).lacking) == (1, 0)


async def test_a_value_that_is_already_lost_does_not_stop_backups(store):
    async with VirtualCluster(temporary_store=False) as cluster:
        client = cluster.client()
        await client.create(payload=LARGE)
        (store.root / objects_in(store.url)[0]).unlink()
        await client.create(payload=LARGE + "!")
        info = await client.backup(io.BytesIO())
    assert (info.values, info.lost_values) == (1, 1)


async def test_a_cluster_without_a_store_backs_up_and_restores_without_one():
    file = io.BytesIO()
    async with VirtualCluster(temporary_store=False) as cluster:
        await cluster.client().create(payload=LARGE)
        await cluster.client().backup(file)
    assert (values_of(file).targets([]), values_of(file).lacking) == ([], 0)


async def test_the_values_of_an_upgrades_backup_are_found(store, tmp_path):
    assert values_of_upgrade_backup(tmp_path / "a") == set()
    (tmp_path / UPGRADE_BACKUP).parent.mkdir()
    async with VirtualCluster(temporary_store=False) as cluster:
        await cluster.client().create(payload=LARGE)
        await cluster.client().backup(tmp_path / UPGRADE_BACKUP, values=False)
    digest = hashlib.sha256(msgspec.msgpack.encode(LARGE)).digest()
    assert values_of_upgrade_backup(tmp_path / "a") == {digest}


def test_a_reference_is_found_wherever_a_snapshot_cuts_it():
    digest = bytes(range(32))
    record = b"before" + STORED_MARK + digest + b"after"
    for cut in range(len(record)):
        references = backup_values.References()
        for part in (record[:cut], record[cut:]):
            references.add(STATE, bytes(CHUNK_HEAD.size) + part)
        assert references.digests == {digest}


def test_each_of_several_stores_gets_its_own_values(tmp_path):
    values = BackedUpValues()
    first, second = Store(str(tmp_path / "first")), Store(str(tmp_path / "second"))
    second.backend.put(f"id/{'2' * 32}", memoryview(b""))
    values.stores = [BackupStore("s3://old", ("2" * 32,)), BackupStore(first.name, ("1" * 32,))]
    assert values.targets([first, second]) == [second, first]
    with pytest.raises(NoStore, match="s3://old"):
        values.targets([first])
