"""The nginx block of the web UI's guide, in a real nginx, carries every legal request."""

import asyncio
import re
from collections.abc import AsyncIterator
from pathlib import Path

import aiohttp
import pytest
import pytest_asyncio

from support.api_keys import ADMIN, TESTER
from support.programs import program
from support.real_clusters import RealCluster
from timeball.client import After
from timeball.client.messages import MAX_BODY_BYTES
from timeball.cluster.dev.local_cluster import free_ports

pytestmark = [pytest.mark.asyncio(loop_scope="session"), pytest.mark.real_commands]

GUIDE = Path(__file__).parents[3] / "docs" / "guides" / "web-ui.md"
MAX_WAIT_S = 60
DEFAULT_TIMEOUT_MS = 500
"""Stands for nginx's default of 60 s, which the block must override."""
CONFIGURATION = """
daemon off;
master_process off;
pid nginx.pid;
events {{}}
http {{
    access_log off;
    {paths}
    proxy_read_timeout {default_ms}ms;
    server {{
        listen 127.0.0.1:{port};
        {block}
    }}
}}
"""


def documented_block() -> str:
    return re.search(r"```nginx\n(.*?)```", GUIDE.read_text("utf-8"), re.DOTALL)[1]


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def proxy(shared_cluster: RealCluster, tmp_path_factory) -> AsyncIterator[str]:
    """The base URL of the API behind nginx."""
    directory, (port,) = tmp_path_factory.mktemp("nginx"), free_ports(1)
    block = documented_block()
    assert "https://127.0.0.1:7001" in block
    leader = shared_cluster.url(await shared_cluster.leader())
    block = block.replace("https://127.0.0.1:7001", leader)
    block = block.replace("/etc/timeball/ca.pem", str(shared_cluster.ca_file))
    modules = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    paths = " ".join(f"{name}_temp_path {name};" for name in modules)
    text = CONFIGURATION.format(paths=paths, default_ms=DEFAULT_TIMEOUT_MS, port=port, block=block)
    (directory / "nginx.conf").write_text(text, "utf-8")
    arguments = ("-p", str(directory), "-c", "nginx.conf", "-e", "stderr")
    process = await asyncio.create_subprocess_exec(program("nginx"), *arguments)
    try:
        async with asyncio.timeout(30):
            while not (directory / "nginx.pid").exists():  # written once the port is open
                assert process.returncode is None, "nginx rejected the configuration"
                await asyncio.sleep(0.02)
        yield f"http://127.0.0.1:{port}/timeball"
    finally:
        if process.returncode is None:
            process.terminate()
        await process.wait()


@pytest_asyncio.fixture(loop_scope="session")
async def session() -> AsyncIterator[aiohttp.ClientSession]:
    async with TESTER.session(headers={"Content-Type": "application/json"}) as session:
        yield session


async def test_nginx_passes_the_largest_allowed_request_body(proxy, session):
    job = b'{"jobs": [{"queue": "nginx", "schedule": {"type": "after", "delay_ms": 3600000}}]}'

    async def chunks():
        yield job.ljust(MAX_BODY_BYTES)

    for headers in ({"Content-Length": str(MAX_BODY_BYTES)}, {}):
        async with session.post(f"{proxy}/v1/jobs/batch", data=chunks(), headers=headers) as reply:
            assert reply.status == 200, await reply.text()


async def test_longest_poll_ends_before_nginx_times_out(proxy, session):
    claim = {"queue": "nginx-idle", "worker": "w", "wait_ms": 2 * DEFAULT_TIMEOUT_MS}
    async with session.post(f"{proxy}/v1/claims", json=claim) as reply:
        assert reply.status == 200
    assert int(re.search(r"proxy_read_timeout (\d+)s", documented_block())[1]) > MAX_WAIT_S + 10


async def test_nginx_keeps_an_encoded_name_as_one_path_segment(proxy):
    name = "pool/../a b%2F?é"
    async with ADMIN.client(proxy) as client:
        assert (await client.quiet_worker(name)).name == name
        await client.resume_worker(name)


async def test_nginx_does_not_buffer_the_event_stream(proxy, session):
    async with session.get(f"{proxy}/v1/events?queue=nginx-events") as stream:
        async with TESTER.client(proxy) as client:
            await client.create(queue="nginx-events", schedule=After(delay_ms=3_600_000))
        async with asyncio.timeout(30):
            await stream.content.readuntil(b"execution.created")


async def test_nginx_path_prefix_redirects_to_the_web_ui(proxy, session):
    async with session.get(proxy, headers={"Accept": "text/html"}) as page:
        assert (page.status, str(page.url)) == (200, f"{proxy}/ui/")
