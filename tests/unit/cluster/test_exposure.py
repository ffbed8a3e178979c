"""A node that serves other machines without API keys says so in its log, status and metrics."""

import asyncio
import random
from types import SimpleNamespace

import msgspec
import pytest

from timeball.client.cli.commands.cluster import _text
from timeball.client.messages import ClusterView
from timeball.cluster.config import parse_settings
from timeball.cluster.dev.single_node_consensus import SingleNodeConsensus
from timeball.cluster.http.messages import Request
from timeball.cluster.server.node import Node

AUTH = f'[[auth.keys]]\nname = "admin"\nrole = "admin"\nsha256 = "{"0" * 64}"'


async def idle():
    pass


@pytest.mark.parametrize(
    ("addresses", "auth", "exposed"),
    [
        ('http = "127.0.0.1:7001"', "", False),
        ('http = "jobs.test:7001"\nhttp_listen = "[::1]:7001"', "", False),
        ('http = "127.0.0.1:7001"\nhttp_listen = "0.0.0.0:7001"', "", True),
        ('http = "jobs.test:7001"', "", True),
        ('http = "jobs.test:7001"', AUTH, False),
    ],
)
async def test_a_node_warns_if_it_listens_beyond_loopback_without_auth(
    tmp_path, monkeypatch, caplog, addresses, auth, exposed
):
    text = 'name = "c"\nsecret = "a long enough secret"\n[[nodes]]\nname = "a"\nraft = "[::1]:1"\n'
    node = Node(
        parse_settings(f"{text}{addresses}\n{auth}", tmp_path / "timeball.toml"),
        "a",
        wall_clock_ms=lambda: 1_000,
        clock=asyncio.get_running_loop().time,
        rng=random.Random(1),
        member=lambda machine: SingleNodeConsensus("a", machine),
    )
    monkeypatch.setattr("timeball.cluster.server.node.configure_gc", lambda: None)
    node.http = SimpleNamespace(bind=lambda _: None, start=idle, stop=idle, open_requests=0)
    await node.start()
    try:
        assert ("no API key is required" in caplog.text) == exposed
        metric = node.metrics.registry.get_sample_value("timeball_http_exposed_without_auth")
        assert metric == exposed
        if not auth:
            response = await node.application.handle(Request("GET", "/v1/cluster"))
            view = msgspec.json.decode(response.body, type=ClusterView)
            assert ("no API key is required" in _text(view, {})) == exposed
    finally:
        await node._close()
