"""Only a node's own user can read what it and its commands write, whatever the umask."""

import asyncio
import os
import shutil

import pytest

from support.commands_on_files import timeball
from timeball.client import Client
from timeball.client.messages import Success
from timeball.cluster.dev.local_cluster import LocalCluster

pytestmark = [pytest.mark.asyncio(loop_scope="session"), pytest.mark.real_commands]


@pytest.fixture(autouse=True)
def _open_umask():
    before = os.umask(0)
    yield
    os.umask(before)


def open_to_others(directory):
    return [path for path in directory.rglob("*") if path.stat().st_mode & 0o077]


async def test_data_history_logs_backups_and_restored_data_are_private(tmp_path):
    cluster = LocalCluster.in_directory(tmp_path, names=["a"], secure=False)
    async with cluster, Client(cluster.urls) as client:
        await client.create(payload="secret")
        (job,) = (await client.claim(worker="w", wait_ms=10_000)).executions
        await client.complete([Success(job.execution_id, job.token)])
        backup = ("cluster", "backup", tmp_path / "backup", "--url", cluster.urls[0])
        await asyncio.to_thread(timeball, *backup)
        assert list(tmp_path.glob("a/*/*-wal"))
        assert open_to_others(tmp_path) == []
    shutil.rmtree(tmp_path / "a")
    timeball("restore", tmp_path / "backup", "--config", cluster.config, "--node", "a")
    assert open_to_others(tmp_path) == []

    (tmp_path / "a").chmod(0o755)  # as an earlier release has left it
    async with LocalCluster(cluster.config):
        assert open_to_others(tmp_path) == []
