"""Containers of records become old before they are large."""

import asyncio
import gc
import random
from types import SimpleNamespace

import pytest

from timeball.cluster.config import parse_settings
from timeball.cluster.dev.single_node_consensus import SingleNodeConsensus
from timeball.cluster.runtime import resources
from timeball.cluster.runtime.resources import GrowthCollector
from timeball.cluster.server.node import Node
from timeball.cluster.state.schema.operations import CreateJobs, NewJob

CONFIG = """
name = "c"
secret = "a long enough secret"
nodes = [{name = "a", raft = "127.0.0.1:1", http = "127.0.0.1:2"}]
"""


@pytest.fixture
def collections(monkeypatch):
    """The generation of each collection that is requested, for a growth of 100 items."""
    generations = []
    monkeypatch.setattr(resources, "ITEMS_PER_COLLECTION", 100)
    monkeypatch.setattr(gc, "collect", generations.append)
    return generations


@pytest.mark.parametrize(
    ("counts", "expected"),
    [([0, 99, 10, 99, 0] * 3, 0), ([50, 100, 150, 200, 250], 2), ([100, 20, 120], 2)],
)
def test_only_growth_starts_a_collection(collections, counts, expected):
    collector = GrowthCollector(iter(counts).__next__)
    for _ in counts:
        collector.check()
    assert collections == [1] * expected


async def idle(*_):
    pass


async def test_node_collects_as_a_backlog_grows_is_loaded_and_comes_due(
    collections, tmp_path, monkeypatch
):
    clock = SimpleNamespace(ms=1_000)
    node = Node(
        parse_settings(CONFIG, tmp_path / "timeball.toml"),
        "a",
        wall_clock_ms=lambda: clock.ms,
        clock=lambda: clock.ms / 1_000,
        rng=random.Random(1),
        member=lambda machine: SingleNodeConsensus("a", machine),
    )
    monkeypatch.setattr("timeball.cluster.server.node.configure_gc", lambda: None)
    node.http = SimpleNamespace(bind=lambda _: None, start=idle, stop=idle, open_requests=0)
    await node.start()
    try:
        while not node.group.serving:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        await node.group.commit.propose(CreateJobs("", [NewJob("q", b"", first_ms=60_000)] * 100))
        for count, now_ms in enumerate((1_000, 59_000, 60_000), 1):
            clock.ms = now_ms
            async with asyncio.timeout(30):
                while len(collections) < count:  # noqa: ASYNC110
                    await asyncio.sleep(0.01)
        assert collections == [1, 1, 1]
    finally:
        await node._close()


@pytest.mark.parametrize(("count", "expected"), [(99, []), (100, [1])])
def test_a_large_backlog_that_is_only_replaced_starts_a_collection(
    collections, monkeypatch, count, expected
):
    """Each retry frees as many objects as it makes, so neither Python nor the count notices it."""
    young = {0: [], 1: []}
    monkeypatch.setattr(gc, "get_objects", young.get)
    collector = GrowthCollector(lambda: count)
    collector.check()
    collections.clear()
    for size in (49, 50):
        young.update({0: [None] * size, 1: [None] * 50})
        for _ in range(10):
            collector.check()
    assert collections == expected
