"""The migrated crontab and the Node.js worker of `examples/`, against real nodes."""

import asyncio
import contextlib
import json
import os
import re
import sys
from pathlib import Path

import httpx2
import pytest

from support.api_keys import ADMIN, DEVELOPER, WORKER
from support.real_clusters import RealCluster
from timeball.client import Client, Retry

pytestmark = pytest.mark.asyncio(loop_scope="session")

EXAMPLES = Path(__file__).resolve().parents[3] / "examples"
TIMEBALL = Path(sys.executable).with_name("timeball")
WAIT_MS = 60_000


@contextlib.asynccontextmanager
async def running(*command, **variables):
    """Run a program during the block; it must then exit cleanly on SIGTERM."""
    process = await asyncio.create_subprocess_exec(*command, env=os.environ | variables)
    try:
        yield process
        process.terminate()
        assert await asyncio.wait_for(process.wait(), 30) == 0
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()


async def test_the_crontab_runs_on_a_worker_that_allows_commands(shared_cluster, tmp_path):
    variables = WORKER.variables(shared_cluster.urls)
    (tmp_path / "data").mkdir()
    crontab = f"HOME={tmp_path}\n" + (EXAMPLES / "crontab/crontab").read_text()
    importing = await asyncio.create_subprocess_exec(
        *(TIMEBALL, "schedule", "import", "-", "--queue", "crontab"),
        env=ADMIN.environment(shared_cluster.urls),
        stdin=asyncio.subprocess.PIPE,
    )
    await importing.communicate(crontab.encode())
    assert importing.returncode == 0

    worker = running(TIMEBALL, "worker", "--queue", "crontab", "--allow-commands", **variables)
    async with DEVELOPER.client(shared_cluster.urls) as client, worker:
        views = [view async for view in client.schedules(queue="crontab", consistency="strong")]
        assert len(views) == 3
        for view in reversed(views):  # by name: the backup comes before the clean-up
            triggered = await client.trigger_job(view.job_id)
            if triggered.status == "created":  # otherwise its time has just come
                ended = await client.wait(triggered.execution_id, wait_ms=WAIT_MS)
                assert ended.state == "succeeded", ended
    assert len(list(tmp_path.glob("backups/data-????-??-??.tgz"))) == 1
    reminder = "Check last week's backups.\nThey must be 100% restorable.\n"
    assert (tmp_path / "reminders.txt").read_text().startswith(reminder)


async def test_nodejs_worker_keeps_its_lease_when_the_leader_dies(tmp_path):
    async with (
        RealCluster.in_directory(tmp_path) as cluster,
        DEVELOPER.client(cluster.urls) as client,
    ):
        leader = await cluster.leader()
        urls = sorted(cluster.urls, key=lambda url: url != cluster.url(leader))
        script = EXAMPLES / "node_worker/worker.mjs"
        variables = WORKER.variables(urls) | {"NODE_EXTRA_CA_CERTS": str(cluster.ca_file)}
        async with running("node", script, "js", **variables):
            slow = await client.create(queue="js", payload={"name": "Ada", "work_ms": 12_000})
            bad = await client.create(queue="js", priority=0, retry=Retry(max_attempts=1))
            async with asyncio.timeout(WAIT_MS / 1_000):
                while (await client.execution(slow.execution_id)).state != "running":  # noqa: ASYNC110
                    await asyncio.sleep(0.05)
            await cluster.kill(leader)

            done = await client.wait(slow.execution_id, wait_ms=WAIT_MS)
            assert (done.state, done.result) == ("succeeded", {"greeting": "Hello, Ada"})
            assert [attempt.outcome for attempt in done.attempts] == ["succeeded"]
            dead = await client.wait(bad.execution_id, wait_ms=WAIT_MS)
            assert (dead.state, dead.attempts[0].error_type) == ("dead", "TypeError")


async def test_nodejs_worker_that_stops_withdraws_a_claim_without_a_response(tmp_path):
    async def lose_the_response(reader, writer):
        """Pass one claim on, and stop the worker while its lease is on the way."""
        with contextlib.closing(writer):
            head = await reader.readuntil(b"\r\n\r\n")
            length = int(re.search(rb"content-length: (\d+)", head)[1])
            body = json.loads(await reader.readexactly(length))
            async with httpx2.AsyncClient(trust_env=False, timeout=60) as http:
                granted.set_result((await http.post(f"{url}/v1/claims", json=body)).json())
            await reader.read()

    granted = asyncio.Future()
    async with (
        RealCluster.in_directory(tmp_path, names=("a",), secure=False) as cluster,
        Client(cluster.urls) as client,
        await asyncio.start_server(lose_the_response, "127.0.0.1", 0) as proxy,
    ):
        [url] = cluster.urls
        job = await client.create(queue="js", retry=Retry(max_attempts=1))
        urls = f"http://127.0.0.1:{proxy.sockets[0].getsockname()[1]},{url}"
        async with running("node", EXAMPLES / "node_worker/worker.mjs", "js", TIMEBALL_URLS=urls):
            assert len((await asyncio.wait_for(granted, 60))["executions"]) == 1
        view = await client.execution(job.execution_id)
        assert view.state == "scheduled", view
