"""An action on an execution is refused if a part of its request would be ignored."""

import msgspec
import pytest

from support.auth_nodes import ADMIN, AuthNodes
from support.raft_harness import virtual
from timeball.client import After


async def waiting_execution():
    nodes = await AuthNodes().start()
    job = await nodes.client().create(schedule=After(delay_ms=3_600_000))
    return nodes, f"/v1/executions/{job.execution_id}"


@pytest.mark.parametrize(
    ("action", "body", "headers", "field"),
    [
        ("run-now", {"delay_ms": 60_000}, {}, "delay_ms"),
        ("run-now", None, {"if-match": '"99"'}, "if-match"),
        ("cancel", None, {"if-match": '"99"'}, "if-match"),
        ("cancel", None, {"if-none-match": "*"}, "if-none-match"),
    ],
)
@virtual
async def test_a_refused_action_leaves_its_execution_as_it_is(action, body, headers, field):
    nodes, path = await waiting_execution()
    before = await nodes.admin("GET", path)
    reply = await nodes.ask(ADMIN, "POST", f"{path}/{action}", body, **headers)
    assert (reply.status, [one["field"] for one in reply.body["errors"]]) == (400, [field])
    after = await nodes.admin("GET", path)
    assert (after["state"], after["due_at"]) == (before["state"], before["due_at"])


@pytest.mark.parametrize("body", [None, {}])
@pytest.mark.parametrize("action", ["run-now", "cancel"])
@virtual
async def test_an_action_takes_no_body_or_an_empty_one(action, body):
    nodes, path = await waiting_execution()
    assert (await nodes.ask(ADMIN, "POST", f"{path}/{action}", body)).status == 200


@pytest.mark.parametrize("body", [b"null", b"[]", b'""', b"\n", b" "])
@virtual
async def test_run_now_takes_a_body_that_says_nothing(body):
    nodes, path = await waiting_execution()
    assert (await nodes.ask(ADMIN, "POST", f"{path}/run-now", msgspec.Raw(body))).status == 200


@virtual
async def test_other_routes_still_take_what_released_programs_send_them():
    nodes = await AuthNodes().start()
    created = await nodes.ask(ADMIN, "POST", "/v1/jobs", {}, **{"if-none-match": "*"})
    assert created.status == 201
    reason = {"reason": "an incident"}
    path = f"/v1/jobs/{created.body['job_id']}"
    assert (await nodes.ask(ADMIN, "DELETE", path, reason)).status == 200
    assert (await nodes.ask(ADMIN, "POST", "/v1/cluster/pause", reason)).status == 200
