"""A node without API keys serves only its own machine, unless its file says otherwise."""

import asyncio
import random
from types import SimpleNamespace

import pytest
from click.testing import CliRunner

from timeball.client.cli import main
from timeball.cluster.config import parse_settings
from timeball.cluster.dev.single_node_consensus import SingleNodeConsensus
from timeball.cluster.http.messages import Request
from timeball.cluster.server.node import Node

HEAD = 'name = "c"\nsecret = "a long enough secret"\n[[nodes]]\nname = "a"\nraft = "[::1]:1"\n'
KEYS = f'[[auth.keys]]\nname = "admin"\nrole = "admin"\nsha256 = "{"0" * 64}"'
OPEN = "[auth]\nenabled = false"
LOCAL = 'http = "127.0.0.1:7001"'
BEHIND_PROXY = 'http = "node.test:7001"\nhttp_listen = "[::1]:7001"'
EXPOSED = [
    f'{LOCAL}\nhttp_listen = "0.0.0.0"',
    f'{LOCAL}\nhttp_listen = "[::]"',
    'http = "a.test:1"',
]
LISTED = '[process]\nallowed_hosts = ["jobs.example.com"]'


def write(tmp_path, *parts):
    (file := tmp_path / "timeball.toml").write_text(HEAD + "\n".join(parts))
    return file


@pytest.mark.parametrize("addresses", EXPOSED)
@pytest.mark.parametrize("table", ["", "[auth]", "[auth]\nenabled = true"])
@pytest.mark.parametrize("command", [("config", "check"), ("server",)])
def test_file_without_keys_is_refused_beyond_loopback_before_the_data_is_touched(
    tmp_path, monkeypatch, addresses, table, command
):
    monkeypatch.setattr("timeball.cluster.cli.server.log_to_stderr", pytest.fail)  # not a port
    file = write(tmp_path, addresses, table)
    result = CliRunner().invoke(main, [*command, "--config", str(file), "--node", "a"])
    assert result.exit_code == 2
    assert "timeball apikey generate --name admin" in result.output
    assert "write `enabled = false` under `[auth]`" in result.output
    assert list(tmp_path.iterdir()) == [file]


@pytest.mark.parametrize(
    "parts", [(LOCAL,), (BEHIND_PROXY,), *((one, auth) for one in EXPOSED for auth in (KEYS, OPEN))]
)
def test_file_with_keys_or_on_loopback_or_opened_on_purpose_has_no_warning(tmp_path, parts):
    file = write(tmp_path, *parts)
    assert CliRunner().invoke(main, ["config", "check", "--strict", str(file)]).exit_code == 0


async def idle():
    pass


@pytest.mark.parametrize(
    ("parts", "served", "is_open"),
    [
        ((LOCAL,), [], False),
        ((LOCAL, OPEN), [], False),
        ((LOCAL, LISTED), ["jobs.example.com"], False),
        ((BEHIND_PROXY,), ["node.test"], False),
        ((LOCAL, KEYS), ["jobs.example.com", "node.test"], False),
        ((EXPOSED[0], OPEN), ["jobs.example.com", "node.test"], True),
        ((EXPOSED[0], OPEN, LISTED), ["jobs.example.com"], True),
    ],
)
async def test_host_names_that_a_node_serves(tmp_path, monkeypatch, parts, served, is_open):
    node = Node(
        parse_settings(HEAD + "\n".join(parts), tmp_path / "timeball.toml"),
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
        for name in ("127.0.0.1", "localhost", "jobs.example.com", "node.test"):
            request = Request("GET", "/v1/jobs", headers={"host": f"{name}:7001"})
            is_served = (await node.application.handle(request)).status != 403
            assert is_served == (name in ("127.0.0.1", "localhost", *served)), name
        metric = node.metrics.registry.get_sample_value("timeball_http_exposed_without_auth")
        assert metric == is_open
        status = await node.application.handle(Request("GET", "/v1/cluster"))
        assert (b"not required by node a" in status.body) == is_open
    finally:
        await node._close()
