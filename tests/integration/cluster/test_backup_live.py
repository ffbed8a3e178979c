"""Backup and restore with real nodes, through the commands and the public client."""

import asyncio
import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from support.api_keys import ADMIN
from support.real_clusters import RealCluster
from timeball.client import Client
from timeball.client.errors import EventsGone, PermissionDenied, TimeballError
from timeball.client.messages import Hold, NewJob, Success

pytestmark = pytest.mark.asyncio(loop_scope="session")
TIMEBALL = Path(sys.executable).with_name("timeball")


async def timeball(*arguments, environment=None):
    done = await asyncio.to_thread(
        subprocess.run,
        [TIMEBALL, *arguments],
        env=os.environ | dict(environment or {}),
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


def connect(cluster, key=None, urls=None, **options):
    key = key or cluster.api_key
    return Client(urls or cluster.urls, api_key=key, ca_file=cluster.ca_file, **options)


async def read_only_key(cluster):
    body = {"name": "reports", "roles": ["read"]}
    url = f"{cluster.urls[0]}/v1/apikeys"
    async with cluster.session() as session, session.post(url, json=body) as response:
        return (await response.json())["key"]


async def test_a_secure_cluster_is_restored_under_new_names_and_fences_the_old_one(tmp_path):
    file = tmp_path / "cluster.backup"
    async with RealCluster.in_directory(tmp_path / "old") as old:
        async with connect(old) as client:
            reader = await read_only_key(old)
            await client.create(payload="running")
            (held,) = (await client.claim(worker="old", wait_ms=10_000)).executions
            leader = await old.leader()
            follower = old.url(next(name for name in old.names if name != leader))
            command = ("cluster", "backup", file, "--url", follower, "--json")
            info = json.loads(await timeball(*command, environment=old.client_environment))
            assert info["index"] >= client.seen_index
            lost = await client.create(payload="after the backup")
            (last,) = (await client.claim(worker="old", wait_ms=10_000)).executions
            seen_index = client.seen_index
        async with connect(old, reader) as client:
            with pytest.raises(PermissionDenied):
                await client.backup(tmp_path / "not allowed")

    new = RealCluster.in_directory(tmp_path / "new", names=("x", "y", "z"))
    for name in new.names:
        await timeball("restore", file, "--config", new.config, "--node", name)
    async with new, connect(new) as client:
        (beat,) = await client.heartbeat([Hold(held.execution_id, held.token)])
        reports = await client.complete([Success(e.execution_id, e.token) for e in (held, last)])
        assert [one.verdict for one in (beat, *reports)] == ["lost", "stale", "unknown"]
        (again,) = (await client.claim(worker="new", wait_ms=10_000)).executions
        assert (again.execution_id, again.attempt) == (held.execution_id, 1)
        assert again.token > last.token
        assert int((await client.create(payload="new")).job_id) > int(lost.job_id)
        with pytest.raises(EventsGone):
            await anext(client.events(after=seen_index))
        entries = client.audit_log(action="restore", consistency="strong")
        assert [one.action async for one in entries] == ["startAfterRestore", "restoreBackup"]
        async with connect(new, reader) as restored_key:
            assert (await restored_key.job(held.job_id, min_index=seen_index)).payload == "running"


async def test_a_stalled_download_blocks_no_writes_and_ends_with_its_connection(tmp_path):
    async with RealCluster.in_directory(tmp_path, names=("a",)) as cluster:
        async with ADMIN.client(cluster.urls) as client:
            await client.create_many([NewJob(payload="x" * 60_000)] * 500)
            url = f"{cluster.url('a')}/v1/cluster/backup"
            async with cluster.session() as session, session.post(url) as stalled:
                assert await stalled.content.readexactly(8) == b"TBBACKUP"
                await client.create(payload="meanwhile")
                async with session.post(url) as second:
                    assert (second.status, "Retry-After" in second.headers) == (503, True)
                stalled.close()
            assert (await client.backup(tmp_path / "whole.backup")).jobs == 501
        assert "Traceback" not in cluster.log_end("a", 100_000)


async def test_a_node_without_a_quorum_serves_no_backup(tmp_path):
    async with RealCluster.in_directory(tmp_path) as cluster:
        await cluster.kill("b")
        await cluster.kill("c")
        async with ADMIN.client(cluster.url("a"), timeout_ms=2_000) as client:
            with pytest.raises(TimeballError):
                await client.backup(tmp_path / "stale.backup")
    assert not list(tmp_path.glob("*stale*"))


async def test_the_restore_bench_grows_a_cluster_from_three_nodes_to_five():
    report = json.loads(await timeball("bench", "restore", "--jobs", "2500"))
    assert (report["missing_jobs"], report["violations"]) == (0, [])
    assert report["completed_during_backup"] > 0
