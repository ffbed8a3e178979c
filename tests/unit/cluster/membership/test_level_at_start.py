"""The features of a new cluster whose first leader has not heard from every member yet."""

import asyncio

import pytest

from support.auth_nodes import ADMIN, AuthNodes
from support.raft_harness import virtual
from timeball.cluster.raft.transport.messages import Introduction

NEED_A_LEVEL = [
    ("POST", "/v1/workflows", {"steps": {"one": {"queue": "q"}}}),
    ("POST", "/v1/jobs", {"debounce": {"key": "k", "delay_ms": 1_000}}),
    ("POST", "/v1/apikeys", {"name": "app", "roles": ["submit"]}),
    ("POST", "/v1/outbox/release", {"keys": ["k" * 16]}),
    ("POST", "/v1/cluster/transfer", {"name": "b"}),
    ("PUT", "/v1/queues/q", {"max_pending": 5}),
]


async def start_with_slow_node(**levels):
    """Node c helps to bootstrap the cluster, and then sends nothing until the tap is removed."""
    nodes = AuthNodes("abc")
    nodes.levels |= levels
    nodes.wire.tap = lambda source, _, message: source != "c" or type(message) is Introduction
    return await nodes.start()


async def send_all(nodes):
    return [await nodes.ask(ADMIN, *request) for request in NEED_A_LEVEL]


@virtual
async def test_new_cluster_has_every_feature_once_its_leader_is_ready():
    nodes = await start_with_slow_node()
    nodes.loop.call_later(3, setattr, nodes.wire, "tap", None)
    await nodes.wait(lambda: any(n.group.serving and n.group.ready for n in nodes.nodes.values()))
    leader = (await nodes.serving()).me.name
    requests = [one for one in NEED_A_LEVEL if one[1] != "/v1/cluster/transfer"]
    for request in requests:
        reply = await nodes.ask(ADMIN, *request, node=leader)
        assert reply.status < 300, reply.body


@virtual
async def test_cluster_serves_without_a_silent_member_and_has_clients_retry_its_features():
    nodes = await start_with_slow_node()
    await asyncio.sleep(15)
    await nodes.admin("POST", "/v1/jobs", {})
    for reply in await send_all(nodes):
        assert reply.status == 503, reply.body
        assert "node c" in reply.body["detail"]
        assert "Retry-After" in reply.response.headers
    nodes.wire.tap = None
    await asyncio.sleep(1)
    await nodes.admin(*NEED_A_LEVEL[0])


@pytest.mark.parametrize("old", ["a", "b"])
@virtual
async def test_member_of_an_old_release_is_reported_at_once_as_a_conflict(old):
    nodes = await start_with_slow_node(**{old: 1})
    await asyncio.sleep(3)
    assert any(node.group.serving for node in nodes.nodes.values())
    for reply in await send_all(nodes):
        assert reply.status == 409, reply.body
        assert "upgrade every node" in reply.body["detail"]
