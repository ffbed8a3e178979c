"""A request that may change something is refused if a part of it would be ignored."""

import msgspec
import pytest

from support.auth_nodes import ADMIN, AuthNodes
from support.raft_harness import virtual
from timeball.client import After
from timeball.cluster.api.routes import ENDPOINTS

CHANGES = [endpoint for endpoint in ENDPOINTS if endpoint.method != "GET"]


async def ask(nodes, endpoint, body=None, **headers):
    path = "/".join("1" if "{" in part else part for part in endpoint.path.split("/"))
    return await nodes.ask(ADMIN, endpoint.method, path, body, **headers)


def refuses(reply, field):
    return reply.status == 400 and [x["field"] for x in reply.body["errors"]] == [field]


@pytest.mark.parametrize(("header", "value"), [("If-Match", '"99"'), ("If-None-Match", "*")])
@virtual
async def test_no_endpoint_ignores_a_condition(header, value):
    nodes = await AuthNodes().start()
    others = [x for x in CHANGES if header not in [one.name for one in x.parameters]]
    name = header.lower()
    replies = {x.name: await ask(nodes, x, **{name: value}) for x in others}
    assert [route for route, reply in replies.items() if not refuses(reply, name)] == []


@virtual
async def test_no_endpoint_ignores_a_body():
    nodes = await AuthNodes().start()
    replies = {x.name: await ask(nodes, x, {"delay_ms": 1}) for x in CHANGES if x.body is None}
    assert [route for route, reply in replies.items() if not refuses(reply, "delay_ms")] == []


@pytest.mark.parametrize(
    ("action", "body", "headers"),
    [("run-now", {"delay_ms": 60_000}, {}), ("cancel", None, {"if-match": '"99"'})],
)
@virtual
async def test_a_refused_action_leaves_its_execution_as_it_is(action, body, headers):
    nodes = await AuthNodes().start()
    job = await nodes.client().create(schedule=After(3_600_000))
    path = f"/v1/executions/{job.execution_id}"
    before = await nodes.admin("GET", path)
    assert (await nodes.ask(ADMIN, "POST", f"{path}/{action}", body, **headers)).status == 400
    after = await nodes.admin("GET", path)
    assert (after["state"], after["due_at"]) == (before["state"], before["due_at"])


@pytest.mark.parametrize("body", [None, {}])
@pytest.mark.parametrize("action", ["run-now", "cancel"])
@virtual
async def test_an_action_takes_no_body_or_an_empty_one(action, body):
    nodes = await AuthNodes().start()
    job = await nodes.client().create(schedule=After(3_600_000))
    reply = await nodes.ask(ADMIN, "POST", f"/v1/executions/{job.execution_id}/{action}", body)
    assert reply.status == 200


@pytest.mark.parametrize("body", [b"null", b"[]", b'""', b"\n", b" "])
@virtual
async def test_an_endpoint_without_a_body_takes_one_that_says_nothing(body):
    nodes = await AuthNodes().start()
    reply = await nodes.ask(ADMIN, "POST", "/v1/cluster/resume", msgspec.Raw(body))
    assert reply.status == 200


@virtual
async def test_a_read_ignores_the_condition_that_a_cache_adds():
    nodes = await AuthNodes().start()
    reply = await nodes.ask(ADMIN, "GET", "/v1/queues/default", if_none_match='"7"')
    assert reply.status == 200
