"""TLS in real processes: a cluster from `timeball init`, and the move from the shared secret."""

import asyncio
import itertools
import json
import os
import re
import shlex
import ssl
import sys
import time
from pathlib import Path

import aiohttp
import pytest

from support.real_clusters import RealCluster
from timeball.cluster.config import load_settings
from timeball.cluster.dev.local_cluster import LocalCluster, free_ports

TIMEBALL = Path(sys.executable).with_name("timeball")
EXPIRY = r'timeball_tls_certificate_expiry_timestamp_seconds\{certificate="node"\} (\S+)'


async def timeball(*arguments, environment=None, code=0):
    process = await asyncio.create_subprocess_exec(
        TIMEBALL,
        *map(str, arguments),
        env={**os.environ, **(environment or {})},
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
    )
    output = (await process.communicate())[0].decode()
    assert process.returncode == code, output
    return output


async def eventually(condition):
    async with asyncio.timeout(60):
        while not await condition():  # noqa: ASYNC110 - another process
            await asyncio.sleep(0.05)


class Caller:
    """Calls the nodes with or without TLS, and submits jobs until it is stopped."""

    def __init__(self, session, cluster):
        self.session, self.cluster = session, cluster
        self.context = None
        self.headers = {}
        self.acknowledged = []
        self.stopping = False

    async def call(self, node, path, body=None):
        """Return the body of a successful response, otherwise None."""
        scheme = "https" if self.context else "http"
        url = f"{scheme}://{self.cluster.settings.node(node).http}{path}"
        options = {"json": body, "headers": self.headers, "ssl": self.context or True}
        try:
            async with self.session.request("POST" if body else "GET", url, **options) as response:
                return await response.text() if response.ok else None
        except aiohttp.ClientError, TimeoutError:
            return None

    async def submit(self):
        for number, node in enumerate(itertools.cycle(self.cluster.names)):
            if self.stopping:
                return
            payload = f"job-{number}-"
            if await self.call(node, "/v1/jobs", {"queue": "q", "payload": payload}):
                self.acknowledged.append((node, payload))
            await asyncio.sleep(0.01)

    async def every_node_accepts_writes(self):
        start = len(self.acknowledged)

        async def accepted():
            return {node for node, _ in self.acknowledged[start:]} == set(self.cluster.names)

        await eventually(accepted)

    async def restart(self, node):
        assert await self.cluster.stop_node(node) == 0
        await self.cluster.start_node(node)
        await eventually(lambda: self.call(node, "/readyz"))
        await self.every_node_accepts_writes()


@pytest.fixture
async def session():
    async with aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=10)) as session:
        yield session


@pytest.mark.timeout(300)  # nine restarts
async def test_a_cluster_moves_from_the_secret_to_tls_one_node_at_a_time(tmp_path, session):
    async with RealCluster.in_directory(tmp_path, secure=False) as cluster:
        caller, config = Caller(session, cluster), cluster.config
        plain = config.read_text()
        writing = asyncio.create_task(caller.submit())
        try:
            for mode in ("accept", "prefer", "require"):
                text = re.sub(r"secret = .*", "", plain) if mode == "require" else plain
                config.write_text(f'{text}\n[tls]\nmode = "{mode}"\n')
                if mode == "accept":
                    await timeball("cert", "add-ca", "--config", config)
                    await timeball("cert", "issue", "--config", config)
                for node in cluster.names:
                    await caller.restart(node)
                caller.context = ssl.create_default_context(cafile=tmp_path / "ca.pem")
        finally:
            caller.stopping = True
            await writing

        stored, cursor = [], ""
        while cursor is not None:
            page = await caller.call("a", f"/v1/jobs?queue=q&limit=500&consistency=strong{cursor}")
            stored += [job["payload"] for job in json.loads(page)["jobs"]]
            cursor = (after := json.loads(page).get("cursor")) and f"&cursor={after}"
        assert {payload for _, payload in caller.acknowledged} <= set(stored)
        logs = [cluster.log_path(node).read_text() for node in cluster.names]
        assert not any(re.search("Traceback|certificate|does not use TLS", log) for log in logs)

        caller.context = None
        assert await caller.call("a", "/v1/cluster") is None
        await cluster.stop_node("c")
        config.write_text(plain)
        await cluster.start_node("c")

        async def refused():
            return "it does not use TLS" in cluster.log_path("a").read_text()

        await eventually(refused)


async def test_a_cluster_from_init_serves_and_loads_a_renewed_certificate(tmp_path, session):
    output = await timeball("init", tmp_path, "--local", "--base-port", free_ports(1)[0])
    exports = re.findall(r"export (\w+)=(.*)", output)
    environment = {name: shlex.split(value)[0] for name, value in exports}
    config = tmp_path / "timeball.toml"
    text = config.read_text()
    nodes = load_settings(config).nodes
    ports = [address.port for node in nodes for address in (node.http, node.raft)]
    free = dict(zip(map(str, ports), free_ports(len(ports)), strict=True))

    def on_free_ports(text):
        return re.sub(r"(?<=127.0.0.1:)\d+", lambda port: str(free[port[0]]), text)

    config.write_text(on_free_ports(text))
    environment["TIMEBALL_URLS"] = on_free_ports(environment["TIMEBALL_URLS"])
    cluster = LocalCluster(config)
    caller = Caller(session, cluster)
    caller.context = ssl.create_default_context(cafile=environment["TIMEBALL_CA_FILE"])
    try:
        for node in cluster.names:
            await cluster.start_node(node)
        for node in cluster.names:
            await eventually(lambda node=node: caller.call(node, "/readyz"))
        assert await caller.call("a", "/v1/cluster") is None, "a key is required"
        assert "leader" in await timeball("cluster", environment=environment)

        key = (tmp_path / "admin.key").read_text().strip()
        caller.headers = {"Authorization": f"Bearer {key}"}
        await timeball("cert", "issue", "--config", config, "--days", 3)

        async def renewed():
            expiry = re.search(EXPIRY, await caller.call("b", "/metrics"))[1]
            return float(expiry) < time.time() + 4 * 86_400

        await eventually(renewed)
    finally:
        await cluster.close()


async def test_a_node_with_unusable_tls_files_exits_with_the_reason(tmp_path):
    await timeball("init", tmp_path, "--local", "--base-port", free_ports(1)[0])
    (tmp_path / "certs/b.key").replace(tmp_path / "certs/a.key")
    output = await timeball("server", "--config", tmp_path / "timeball.toml", "--node", "a", code=2)
    assert "a.key is not the key of" in output
    assert "Traceback" not in output
