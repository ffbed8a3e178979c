"""Clients, workers and the command line against a real cluster with TLS and API keys."""

import asyncio
import contextlib
import json
import os
import sys
import time
from pathlib import Path

import pytest
import pytest_asyncio
import uvloop
from aiohttp import web

from support.api_keys import DEVELOPER, TESTER, WORKER, real_worker
from support.real_clusters import RealCluster
from timeball.client import Retry, SyncClient, Unauthenticated

pytestmark = pytest.mark.asyncio(loop_scope="module")

TIMEBALL = str(Path(sys.executable).with_name("timeball"))
WRONG_KEY = "tb_" + "x" * 43


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(tmp_path_factory):
    async with RealCluster.in_directory(tmp_path_factory.mktemp("secure")) as started:
        yield started


@pytest_asyncio.fixture(loop_scope="module")
async def client(cluster):
    async with DEVELOPER.client(cluster.urls) as opened:
        yield opened


@contextlib.asynccontextmanager
async def worker_process(cluster, *arguments, **variables):
    environment = {**os.environ, "TIMEBALL_URLS": ",".join(cluster.urls), **variables}
    process = await asyncio.create_subprocess_exec(
        *(TIMEBALL, "worker", "--ca-file", cluster.ca_file, *arguments),
        env=environment,
        stderr=asyncio.subprocess.PIPE,
    )
    try:
        yield process
    finally:
        if process.returncode is None:
            process.kill()
        await process.communicate()


async def run_job(client, queue):
    job = await client.create(queue=queue, retry=Retry(max_attempts=1))
    view = await client.wait(job.execution_id, wait_ms=60_000)
    assert view.state == "succeeded", view
    return view


async def test_the_environment_configures_a_sync_client(cluster, monkeypatch):
    DEVELOPER.export(monkeypatch, cluster.urls)
    with SyncClient() as client:
        job = client.create(queue="sync")
        assert client.job(job.job_id).queue == "sync"
        assert list(client.events(after="oldest", job=job.job_id, follow=False))
    with SyncClient(api_key="") as client, pytest.raises(Unauthenticated, match="TIMEBALL_API_KEY"):
        client.create()
    with SyncClient(api_key=WRONG_KEY) as client, pytest.raises(Unauthenticated) as caught:
        client.create()
    assert WRONG_KEY not in str(caught.value)


@pytest.mark.parametrize("loop", [asyncio.new_event_loop, uvloop.new_event_loop], ids=["std", "uv"])
async def test_every_node_notices_a_cancelled_claim(cluster, client, loop):
    async def wait_for_claims(observer, count):
        async with asyncio.timeout(30):  # shorter than the claims wait
            while (await observer.queue("cancelled")).waiting_claims != count:  # noqa: ASYNC110
                await asyncio.sleep(0.02)

    async def claim_and_cancel():
        for url in cluster.urls:
            async with TESTER.client(url) as poller:
                claim = asyncio.create_task(
                    poller.claim(worker="w", queue="cancelled", wait_ms=60_000)
                )
                await wait_for_claims(poller, 1)
                claim.cancel()
                await wait_for_claims(poller, 0)

    def in_thread():
        with asyncio.Runner(loop_factory=loop) as runner:
            runner.run(claim_and_cancel())

    await asyncio.to_thread(in_thread)
    assert (await client.queue("cancelled")).leased == 0


async def test_watchdog_of_a_blocked_worker_uses_its_api_key_and_ca(cluster, client):
    async def block(_context):
        time.sleep(4.5)  # noqa: ASYNC251 - longer than the lease

    async with real_worker(client, "blocked", block, lease_ms=4_000):
        assert len((await run_job(client, "blocked")).attempts) == 1


@pytest.mark.parametrize("source", ["TIMEBALL_API_KEY", "TIMEBALL_API_KEY_FILE"])
async def test_exec_command_does_not_inherit_the_api_key(cluster, client, source, tmp_path):
    (key_file := tmp_path / "worker.key").write_text(WORKER.secret)
    value = str(key_file) if "FILE" in source else WORKER.secret
    command = "env | grep ^TIMEBALL_"
    async with worker_process(cluster, "--queue", source, "--exec", command, **{source: value}):
        output = (await run_job(client, source)).result
    assert "TIMEBALL_EXECUTION_ID=" in output
    assert value not in output


async def test_a_command_can_call_the_cluster_with_pass_api_key(cluster, client, tmp_path):
    (key_file := tmp_path / "saved.key").write_bytes(f"{WORKER.secret}\r\n".encode("utf-8-sig"))
    arguments = ("--queue", "parent", "--api-key-file", key_file, "--pass-api-key")
    async with worker_process(
        cluster, *arguments, "--exec", f"'{TIMEBALL}' job create --queue child"
    ):
        await run_job(client, "parent")
    assert len([job async for job in client.jobs(queue="child")]) == 1


async def test_webhook_never_receives_the_api_key(cluster, client):
    async def echo(request):
        return web.json_response(dict(request.headers))

    runner = web.ServerRunner(web.Server(echo))
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0).start()
    arguments = ("--queue", "hook", "--http", f"http://127.0.0.1:{runner.addresses[0][1]}/")
    try:
        async with worker_process(cluster, *arguments, TIMEBALL_API_KEY=WORKER.secret):
            headers = json.dumps((await run_job(client, "hook")).result)
    finally:
        await runner.cleanup()
    assert "Timeball-Execution-Id" in headers
    assert WORKER.secret not in headers


async def test_worker_with_a_wrong_api_key_logs_an_error_and_exits(cluster):
    async with worker_process(cluster, "--exec", "true", TIMEBALL_API_KEY=WRONG_KEY) as process:
        log = (await asyncio.wait_for(process.communicate(), 60))[1].decode()
    assert process.returncode == 1
    assert "was denied access" in log
    assert WRONG_KEY not in log
    assert "Traceback" not in log


async def test_a_worker_whose_key_is_revoked_finishes_its_command_and_exits(
    cluster, client, tmp_path
):
    keys, request = f"{cluster.urls[0]}/v1/apikeys", {"name": "doomed", "roles": ["work"]}
    started, proceed, done = (tmp_path / name for name in ("started", "proceed", "done"))
    command = f"touch {started}; until [ -e {proceed} ]; do sleep 0.05; done; touch {done}"
    arguments = ("--queue", "revoked", "--lease", "60s", "--exec", command)
    await client.create(queue="revoked")
    async with cluster.session() as session, asyncio.timeout(90):
        async with session.post(keys, json=request, raise_for_status=True) as response:
            key = (await response.json())["key"]
        async with worker_process(cluster, *arguments, TIMEBALL_API_KEY=key) as process:
            while not started.exists():  # noqa: ASYNC110
                await asyncio.sleep(0.02)
            (await session.post(f"{keys}/doomed/revoke", raise_for_status=True)).release()
            await process.stderr.readuntil(b"was denied access")
            proceed.touch()
            log = (await process.communicate())[1].decode()
    assert (process.returncode, done.exists()) == (1, True), log
    assert "cannot report" in log
