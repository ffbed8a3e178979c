"""A node that starts looks up the other nodes, and does not blame name servers for its own work."""

import asyncio
import random
import socket
import threading
from types import SimpleNamespace

from timeball import _names
from timeball.cluster.config import parse_settings
from timeball.cluster.dev.single_node_consensus import SingleNodeConsensus
from timeball.cluster.server.node import Node

CONFIG = 'name = "c"\nsecret = "a long enough secret"\nauth.enabled = false\n' + "".join(
    f'[[nodes]]\nname = "{name}"\nraft = "{name}.test:7101"\nhttp = "{name}.test:7001"\n'
    for name in "abc"
)


async def idle():
    pass


async def test_slow_garbage_collection_is_not_logged_as_a_slow_lookup(
    tmp_path, monkeypatch, caplog
):
    clock = SimpleNamespace(now_s=0.0)
    collected = threading.Event()
    asked = []

    def collect_slowly():
        clock.now_s += 2 * _names.WARN_S
        collected.set()

    def look_up(host, *_, **__):
        assert collected.wait(60)  # no other thread runs during a collection
        asked.append(host)
        return []

    monkeypatch.setattr("timeball.cluster.server.node.configure_gc", collect_slowly)
    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    monkeypatch.setattr(_names, "_now_s", lambda: clock.now_s)
    monkeypatch.setattr(_names, "_NAMES", {})
    node = Node(
        parse_settings(CONFIG, tmp_path / "timeball.toml"),
        "a",
        wall_clock_ms=lambda: 1_000,
        clock=asyncio.get_running_loop().time,
        rng=random.Random(1),
        member=lambda machine: SingleNodeConsensus("a", machine),
    )
    node.http = SimpleNamespace(bind=lambda _: None, start=idle, stop=idle, open_requests=0)
    earlier_threads = set(threading.enumerate())

    await node.start()
    try:
        for thread in set(threading.enumerate()) - earlier_threads:
            if thread.name == "timeball-lookup":
                thread.join()
        assert sorted(asked) == ["b.test", "c.test"]
        assert "name servers" not in caplog.text
    finally:
        await node._close()
