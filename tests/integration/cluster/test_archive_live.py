"""The archive with real nodes and its real process: kills, stalls, failing writes and restores."""

import asyncio
import os
import resource
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from support.api_keys import ADMIN, READER, TESTER
from support.real_clusters import RealCluster
from timeball.bench.harness.probes import children_of
from timeball.client.errors import TimeballError
from timeball.client.messages import NewJob, Success

pytestmark = pytest.mark.asyncio(loop_scope="session")
TIMEBALL = Path(sys.executable).with_name("timeball")
FORGETFUL = {"keep_finished": 0}


def connect(cluster, **options):
    return TESTER.client(cluster.urls, **options)


async def timeball(*arguments, environment=None):
    done = await asyncio.to_thread(
        subprocess.run,
        [TIMEBALL, *arguments],
        env=os.environ | dict(environment or {}),
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


async def run_jobs(cluster, count):
    """Return the ids of executions that have succeeded."""
    ids = []
    async with connect(cluster) as client:
        await client.create_many([NewJob(payload=os.urandom(50).hex()) for _ in range(count)])
        while len(ids) < count:
            held = (await client.claim(worker="w", max_executions=500, wait_ms=10_000)).executions
            await client.complete([Success(one.execution_id, one.token) for one in held])
            ids += [one.execution_id for one in held]
    return ids


async def archive_reaches(cluster, name, state, executions=None):
    async with asyncio.timeout(60):
        while True:
            view = await cluster.view(name)
            archive = view and view.archive
            if archive and archive.state == state and executions in (None, archive.executions):
                return archive
            await asyncio.sleep(0.05)


def has_ended(pid):
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] == "Z"
    except OSError:
        return True


async def test_archive_survives_process_kills_stalls_write_errors_and_a_node_restart(tmp_path):
    async with RealCluster.in_directory(tmp_path, names=("a",), limits=FORGETFUL) as cluster:
        ids = await run_jobs(cluster, 600)
        await archive_reaches(cluster, "a", "complete", 600)

        (child,) = children_of(cluster.pid("a"))
        os.kill(child, signal.SIGSTOP)
        try:
            ids += await run_jobs(cluster, 600)
            assert "not responding" in (await archive_reaches(cluster, "a", "degraded")).detail
            async with connect(cluster, timeout_ms=2_500) as client:
                with pytest.raises(TimeballError, match="archive is not responding"):
                    await client.execution(ids[-1])
        finally:
            os.kill(child, signal.SIGKILL)
        await archive_reaches(cluster, "a", "complete", 1_200)

        (child,) = children_of(cluster.pid("a"))
        resource.prlimit(child, resource.RLIMIT_FSIZE, (0, resource.RLIM_INFINITY))
        ids += await run_jobs(cluster, 600)
        assert "not being written" in (await archive_reaches(cluster, "a", "degraded")).detail
        resource.prlimit(child, resource.RLIMIT_FSIZE, (resource.RLIM_INFINITY,) * 2)
        await archive_reaches(cluster, "a", "complete", 1_800)

        ids += await run_jobs(cluster, 600)
        await cluster.kill("a")
        async with asyncio.timeout(30):
            while not has_ended(child):  # noqa: ASYNC110 — another process
                await asyncio.sleep(0.01)
        await cluster.restart("a")
        assert (await archive_reaches(cluster, "a", "complete", 2_400)).detail == ""
        async with connect(cluster) as client:
            assert {(await client.execution(one)).state for one in ids[::97]} == {"succeeded"}
        assert await cluster.stop_node("a") == 0
        assert "Traceback" not in cluster.log_end("a", 100_000)


async def test_lost_archive_is_refilled_from_peers_and_included_in_a_backup(tmp_path):
    file = tmp_path / "cluster.backup"
    async with RealCluster.in_directory(tmp_path / "old", limits=FORGETFUL) as old:
        ids = await run_jobs(old, 2_500)
        await archive_reaches(old, "c", "complete", 2_500)
        async with ADMIN.client(old.url("c")) as client:
            await client.take_snapshot()
        async with asyncio.timeout(30):
            while not list(old.settings.data_dir("c").glob("snapshot-*")):  # noqa: ASYNC110
                await asyncio.sleep(0.02)
        await old.stop_node("c")
        shutil.rmtree(old.settings.data_dir("c") / "archive")
        await old.restart("c")
        await archive_reaches(old, "c", "complete", 2_500)
        assert "asks its peers" in old.log_end("c", 100_000)
        command = ("cluster", "backup", file, "--url", old.url("c"))
        await timeball(*command, environment=old.client_environment)

    new = RealCluster.in_directory(tmp_path / "new", names=("x",), limits=FORGETFUL)
    assert "executions: 2,500" in await timeball(
        "restore", file, "--config", new.config, "--node", "x"
    )
    async with new, connect(new) as client:
        ids += await run_jobs(new, 5)
        assert (await archive_reaches(new, "x", "complete", 2_505)).detail == ""
        assert {(await client.execution(one)).state for one in ids[::100]} == {"succeeded"}
        assert (await client.statistics()).series[0].total.succeeded == 2_505
        assert "complete, 2,505 executions" in await timeball(
            "cluster", environment=READER.variables(new.urls)
        )
