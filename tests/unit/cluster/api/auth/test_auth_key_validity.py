"""When a key starts and stops working: on lagging and cut-off nodes, and for open requests."""

import asyncio

import pytest

from support.auth_nodes import ADMIN, AuthNodes, read_stream
from support.raft_harness import virtual
from timeball.cluster.api.auth.revocation import MAX_AGE_S
from timeball.cluster.api.pipeline.router import Route, Router
from timeball.cluster.http.messages import StreamBroken

CLAIM = {"queue": "q", "worker": "w", "wait_ms": 30_000}


async def three_nodes():
    nodes = await AuthNodes("abc").start()
    return nodes, nodes.others(await nodes.serving())[0]


@virtual
async def test_new_api_key_works_immediately_on_a_lagging_node():
    nodes, follower = await three_nodes()
    older = await nodes.create_key("older", "read")
    assert (await nodes.ask(older, "GET", "/v1/jobs", node=follower)).status == 200
    nodes.isolate(follower)
    key = await nodes.create_key("new", "read")
    nodes.heal()
    assert (
        nodes.nodes[follower].group.state.applied_index
        < (await nodes.serving()).group.state.applied_index
    )
    assert (await nodes.ask(key, "GET", "/v1/jobs", node=follower)).status == 200
    nodes.isolate(follower)
    worker = await nodes.create_key("worker", "work")
    nodes.heal()
    assert (await nodes.ask(worker, "GET", "/v1/jobs", node=follower)).status == 403


@virtual
async def test_write_with_a_replicated_api_key_gets_507_while_all_disks_are_full():
    nodes, follower = await three_nodes()
    key = await nodes.create_key("app", "submit")
    for member in nodes.members.values():
        member.disk.capacity = member.disk.used
    await asyncio.sleep(MAX_AGE_S + 5)
    assert (await nodes.ask(key, "POST", "/v1/jobs", {}, node=follower)).status == 507
    assert (await nodes.ask(key, "GET", "/v1/jobs/1", node=follower)).status == 503


@virtual
async def test_partitioned_node_stops_accepting_replicated_api_keys():
    nodes, follower = await three_nodes()
    key = await nodes.create_key("k", "read")
    assert (await nodes.ask(key, "GET", "/v1/jobs", node=follower)).status == 200
    stream = asyncio.ensure_future(
        read_stream(await nodes.ask(key, "GET", "/v1/events", node=follower))
    )
    nodes.isolate(follower)
    await nodes.revoke("k")
    newer = await nodes.create_key("newer", "read")
    await asyncio.sleep(MAX_AGE_S + 0.5)
    assert isinstance(stream.exception(), StreamBroken)
    for unverifiable in (key, newer):  # 401 would make a worker with a good key exit
        assert (await nodes.ask(unverifiable, "GET", "/v1/jobs", node=follower)).status == 503
    assert (await nodes.ask(ADMIN, "GET", "/metrics", node=follower)).status == 200
    nodes.heal()
    await asyncio.sleep(3)
    assert (await nodes.ask(key, "GET", "/v1/jobs", node=follower)).status == 401


@virtual
async def test_requests_do_not_wait_for_the_leader_while_their_api_key_is_in_use():
    nodes, follower = await three_nodes()
    key = await nodes.create_key("k", "read")
    await nodes.ask(key, "GET", "/v1/jobs", node=follower)
    for _ in range(3 * int(MAX_AGE_S)):
        await asyncio.sleep(1)
        before_s = nodes.loop.time()
        assert (await nodes.ask(key, "GET", "/v1/jobs", node=follower)).status == 200
        assert nodes.loop.time() == before_s


@virtual
async def test_many_requests_with_wrong_api_keys_share_one_strong_read():
    nodes, follower = await three_nodes()
    flood = asyncio.gather(
        *(nodes.ask(f"{n}", "GET", "/v1/jobs", node=follower) for n in range(200))
    )
    await asyncio.sleep(0)
    assert nodes.nodes[follower].group.consensus.waiting_reads == 1
    assert {reply.status for reply in await flood} == {401}


async def invalidate(nodes, how):
    await (nodes.revoke("k") if how == "revoked" else asyncio.sleep(4))


@pytest.mark.parametrize("how", ["revoked", "expired"])
@virtual
async def test_open_long_polls_and_streams_end_when_their_api_key_does(how):
    nodes = await AuthNodes().start()
    key = await nodes.create_key("k", "work", "read", expires_in_ms=5_000)
    created = await nodes.admin("POST", "/v1/jobs", {"queue": "other"})
    target = f"/v1/executions/{created['execution_id']}"
    claim = asyncio.ensure_future(nodes.ask(key, "POST", "/v1/claims", CLAIM))
    wait = asyncio.ensure_future(nodes.ask(key, "GET", target, prefer="wait=60"))
    stream = asyncio.ensure_future(read_stream(await nodes.ask(key, "GET", "/v1/events")))
    await asyncio.sleep(1)
    assert not any(task.done() for task in (claim, wait, stream))
    await invalidate(nodes, how)
    await asyncio.sleep(0.5)
    assert (claim.result().status, wait.result().status) == (401, 401)
    assert how in claim.result().body["detail"]
    assert isinstance(stream.exception(), StreamBroken)
    assert (await nodes.admin("GET", "/v1/queues/q"))["waiting_claims"] == 0
    assert not nodes.nodes["a"].application.open_requests._requests


@virtual
async def test_long_poll_gets_401_and_no_delivery_after_its_api_key_is_revoked():
    nodes = await AuthNodes().start()
    key = await nodes.create_key("k", "work", "read")
    awaited = await nodes.admin("POST", "/v1/jobs", {"queue": "other"})
    target = f"/v1/executions/{awaited['execution_id']}"
    claim = asyncio.ensure_future(nodes.ask(key, "POST", "/v1/claims", CLAIM))
    wait = asyncio.ensure_future(nodes.ask(key, "GET", target, prefer="wait=60"))
    await asyncio.sleep(0.02)
    await nodes.revoke("k")
    await nodes.admin("POST", f"/v1/jobs/{awaited['job_id']}/cancel")
    await nodes.admin("POST", "/v1/jobs", {"queue": "q"})
    assert [(await task).status for task in (claim, wait)] == [401, 401]
    (lease,) = (await nodes.admin("POST", "/v1/claims", {**CLAIM, "wait_ms": 1_000}))["executions"]
    assert lease["attempt"] == 1, "the lease was released without using an attempt"


@pytest.mark.parametrize(
    ("header", "status"),
    [
        (f"bearer {ADMIN}", 200),
        (f"Bearer   {ADMIN}", 200),
        (ADMIN, 401),
        (f"Basic {ADMIN}", 401),
        (f"Bearer {ADMIN}x", 401),
        (f"Bearer {ADMIN}\udcff", 401),
        ("Bearer", 401),
        ("", 401),
    ],
    ids=range(8),
)
@virtual
async def test_authorization_header_variants_are_accepted_or_rejected(header, status):
    nodes = await AuthNodes().start()
    reply = await nodes.ask(None, "GET", "/v1/jobs", authorization=header)
    assert reply.status == status
    assert ADMIN.encode() not in reply.response.body


@virtual
async def test_a_route_without_a_permission_is_denied_to_everyone():
    nodes = await AuthNodes().start()
    await nodes.serving()
    route = Route(method="GET", pattern="/new", handler=pytest.fail)
    nodes.nodes["a"].application.router = Router([route])
    assert (await nodes.ask(ADMIN, "GET", "/new")).status == 403
