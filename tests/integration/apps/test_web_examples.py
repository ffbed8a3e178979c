"""The web examples, each with its real server and worker, against a secured cluster."""

import asyncio
import json
import socket
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from pathlib import Path
from urllib.error import HTTPError
from urllib.request import ProxyHandler, Request, build_opener

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from support.agents.model_server import OFFLINE
from support.api_keys import APP
from support.building import ROOT
from timeball.bench.ui.browser import chromium
from timeball.cluster.dev.local_cluster import free_ports

BIN = Path(sys.executable).parent
EXAMPLES = ROOT / "examples"

pytestmark = pytest.mark.usefixtures("_warnings_are_errors")


def fetch(port, path, body=None, content_type="application/json", method=None):
    headers = {"Content-Type": content_type, "User": "ann"}
    request = Request(f"http://127.0.0.1:{port}{path}", body, headers, method=method)
    try:
        with build_opener(ProxyHandler({})).open(request, timeout=60) as response:
            return response.status, json.load(response)
    except HTTPError as error:
        with error:
            return error.code, error.read().decode()


def poll(port, path, until):
    by = time.monotonic() + 60
    while not until(*(response := fetch(port, path))):
        assert time.monotonic() < by
        time.sleep(0.05)
    return response


def wait_for_port(port, server):
    while True:
        assert server.poll() is None, server.log.read_text()
        try:
            return socket.create_connection(("127.0.0.1", port)).close()
        except ConnectionRefusedError:
            time.sleep(0.05)


def test_fastapi_example_returns_a_result_and_cancels_a_running_job(start, tmp_path, monkeypatch):
    monkeypatch.setenv("CAFE_DATABASE", f"sqlite+aiosqlite:///{tmp_path}/cafe.db?timeout=60")
    [port], directory = free_ports(1), EXAMPLES / "fastapi"
    start(BIN / "timeball", "worker", "tasks", cwd=directory)
    wait_for_port(port, start(BIN / "uvicorn", "app:app", f"--port={port}", cwd=directory))
    orders = [{"item": "tea", "quantity": quantity} for quantity in (1, 100)]
    ids = [fetch(port, "/orders", json.dumps(order).encode())[1]["id"] for order in orders]
    small, large = (f"/orders/{each}" for each in ids)

    poll(port, large, lambda _, shown: shown["progress"])
    assert fetch(port, large, method="DELETE")[0] == 202
    poll(port, large, lambda _, shown: shown["state"] == "cancelled")

    _, shown = poll(port, small, lambda _, shown: shown["state"] == "succeeded")
    assert shown["receipt"] == {"order": orders[0], "total_cents": 350}
    assert fetch(port, "/sales") == (200, {"cents": 350})
    assert fetch(port, "/orders/nonsense")[0] == 404


def test_flask_example_works_under_gunicorn_with_preload(
    start, shared_cluster, tmp_path, monkeypatch
):
    monkeypatch.setenv("TEXTS_DATABASE", f"sqlite:///{tmp_path}/texts.db?timeout=60")
    [port], directory = free_ports(1), EXAMPLES / "flask"
    start(BIN / "timeball", "worker", "tasks", cwd=directory)
    options = ("--preload", "--workers=4", "--threads=2", f"--bind=127.0.0.1:{port}")
    server = start(BIN / "gunicorn", *options, "app:app", cwd=directory, HOME=str(tmp_path))
    wait_for_port(port, server)

    def count(number):
        _, job = fetch(port, "/counts", f"a A {number}".encode(), "text/plain")
        return poll(port, f"/counts/{job['id']}", lambda status, _: status != 202)

    with ThreadPoolExecutor(8) as threads:
        counts = list(threads.map(count, range(100)))
    assert counts == [(200, {"a": 2, str(number): 1}) for number in range(100)]
    assert fetch(port, "/total") == (200, {"words": 300})

    with APP.sync_client(shared_cluster.urls) as client:
        other = client.create(queue="texts", payload={"task": "payroll", "args": {}})
        assert fetch(port, f"/counts/{other.execution_id}")[0] == 404
        client.cancel(other.job_id)


REPORT = "The Moon pulls on the oceans, and so most coasts have two high tides a day. " * 3


@asynccontextmanager
async def proxy_to(port):
    """Yield the port of a reverse proxy, and a queue of the methods that it answers with 502."""
    refused = asyncio.Queue()

    async def relay(request):
        response = None
        try:
            url = f"http://127.0.0.1:{port}{request.raw_path}"
            async with session.request(request.method, url) as upstream:
                response = web.StreamResponse(status=upstream.status)
                response.content_type = upstream.content_type
                await response.prepare(request)
                async for data in upstream.content.iter_any():
                    await response.write(data)
        except aiohttp.ClientError:
            if response is None:
                refused.put_nowait(request.method)
                return web.Response(status=502)
        return response

    async with aiohttp.ClientSession() as session, RawTestServer(relay) as server:
        yield server.port, refused


@pytest.mark.asyncio(loop_scope="session")
async def test_the_agents_page_survives_its_worker_and_its_web_server(start, shared_cluster):
    [port], options = free_ports(1), {"cwd": EXAMPLES / "agent", "AGENT_MODEL": "", **OFFLINE}
    work = (BIN / "timeball", "worker", "tasks", "--lease", "3s")
    serve = (BIN / "uvicorn", "app:app", f"--port={port}")
    worker, server = start(*work, **options), start(*serve, **options)
    wait_for_port(port, server)
    async with proxy_to(port) as (proxy, refused), chromium() as browser:
        page = await browser.new_page()
        page.set_default_timeout(90_000)
        await page.goto(f"http://127.0.0.1:{proxy}/")
        await page.get_by_label("Topic").fill("<b>tides</b>")
        async with page.expect_response("**/research?*") as started:
            await page.get_by_role("button", name="Research").click()
        job_id = await (await started.value).json()

        await page.get_by_text("The Moon").wait_for()
        worker.kill()
        start(*work, **options)
        await page.get_by_role("button", name="Yes").wait_for()

        server.terminate()
        await asyncio.to_thread(server.wait, 60)  # although the page is open
        assert await refused.get() == "GET"
        await page.get_by_role("button", name="Yes").click()
        while await refused.get() != "POST":
            pass
        start(*serve, **options)
        await page.get_by_text("succeeded").wait_for()

        text = await page.locator("#text").text_content()
        assert text == f"Searching for <b>tides</b>. {REPORT}Published. "
    async with APP.client(shared_cluster.urls) as client:
        assert (await client.wait(job_id, wait_ms=30_000)).result == "Published. "
        names = [one.name async for one in client.checkpoints(job_id)]
    steps = [name.split("/")[-1].split()[0] for name in names if name[0] != "$"]
    assert steps == ["prompt", "model", "result", "model", "ask", "approval", "upload", "model"]


def test_the_agent_example_refuses_bad_requests(start, shared_cluster):
    [port] = free_ports(1)
    server = start(
        BIN / "uvicorn", "app:app", f"--port={port}", cwd=EXAMPLES / "agent", AGENT_MODEL=""
    )
    wait_for_port(port, server)
    job_id = fetch(port, "/research?topic=tides&key=7", method="POST")[1]
    assert fetch(port, "/research?topic=tides&key=7", method="POST")[1] == job_id
    with APP.sync_client(shared_cluster.urls) as client:
        client.cancel(job_id)
    assert fetch(port, "/research/nothing/output")[0] == 404
    late = f"/research/{job_id}/approval?question=1&approved=true"
    assert fetch(port, late, method="POST")[0] == 409
    assert fetch(port, f"/research/{job_id}/output?after=junk")[0] == 400
