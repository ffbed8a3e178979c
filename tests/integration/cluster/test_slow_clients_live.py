"""A real node with little memory outlives slow clients, and reports a crash in its log."""

import asyncio
import contextlib
import os
import signal
import socket
import ssl

import aiohttp

from support.api_keys import READER
from support.real_clusters import RealCluster
from timeball.cluster.dev.local_cluster import LOOPBACK

PAGE = "/v1/jobs?limit=1000"


async def request_without_reading(cluster, context):
    """Connect as over a real network: the large segments of loopback would swallow a page."""
    raw = socket.socket()
    raw.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4_096)
    raw.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, 1_400)
    raw.connect((LOOPBACK, cluster.settings.node("a").http.port))
    _, writer = await asyncio.open_connection(sock=raw, ssl=context, server_hostname=LOOPBACK)
    writer.transport.pause_reading()
    writer.write(f"GET {PAGE} HTTP/1.1\r\n{READER.header_line}\r\n".encode())
    return writer


async def test_node_with_little_memory_serves_others_beside_slow_readers(tmp_path):
    local = RealCluster.in_directory(tmp_path, names=["a"])
    local.launcher = ("sh", "-c", f'ulimit -c 0 && ulimit -v {384 * 1024} && exec "$@"', "sh")
    async with local as cluster, cluster.session(timeout_s=120) as http:
        url, context = cluster.url("a"), ssl.create_default_context(cafile=cluster.ca_file)
        jobs = [{"queue": "large", "payload": "x" * 60_000}] * 15
        for _ in range(2):
            async with http.post(f"{url}/v1/jobs/batch", json={"jobs": jobs}) as response:
                assert response.status == 200
        slow, page = [], None
        try:
            with contextlib.suppress(OSError):  # the node has died
                while len(slow) < 100:
                    slow.append(await request_without_reading(cluster, context))
            while page is None:  # a host that stalls makes this reader look slow too
                assert cluster.running("a"), cluster.log_end("a")
                with contextlib.suppress(aiohttp.ClientError):
                    async with http.get(url + PAGE) as response:
                        page = await response.json()
            assert len(page["jobs"]) == 2 * len(jobs)
            async with http.post(f"{url}/v1/jobs", json={"queue": "small"}) as response:
                assert response.status == 201
            async with http.get(f"{url}/metrics") as response:
                lines = (await response.text()).splitlines()
        finally:
            for writer in slow:
                writer.transport.abort()
        metrics = dict(line.rsplit(" ", 1) for line in lines)
        held = float(metrics['timeball_http_buffer_bytes{pool="responses"}'])
        assert 0 < held <= float(metrics['timeball_http_buffer_limit_bytes{pool="responses"}'])
        dropped = 'timeball_http_buffer_shortages_total{action="dropped",pool="responses"}'
        assert float(metrics[dropped]) > 0

        os.kill(cluster.pid("a"), signal.SIGSEGV)
        while cluster.running("a"):  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        assert "Fatal Python error: Segmentation fault" in cluster.log_path("a").read_text()
