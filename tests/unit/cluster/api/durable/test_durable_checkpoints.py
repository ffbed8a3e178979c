"""Checkpoints and suspensions over HTTP: results, refusals, permissions and size limits."""

import asyncio

import pytest

from support.archive.durable_runs import Run
from support.raft_harness import virtual
from timeball.client import NewJob
from timeball.client.messages import CheckpointWrite, Suspension
from timeball.cluster.state.schema.feature_levels import DURABLE_TASKS
from timeball.cluster.state.schema.operations import RaiseLevel

LARGE = "x" * 60_000


@virtual
async def test_a_plain_delivery_has_no_durable_field(history_nodes):
    nodes = history_nodes()
    await (await nodes.ready()).create(queue="mail")
    claim = {"queue": "mail", "worker": "w", "wait_ms": 1_000}
    [delivery] = (await nodes.admin("POST", "/v1/claims", claim))["executions"]
    assert "durable" not in delivery


@virtual
async def test_invalid_items_are_refused_without_affecting_their_batch(history_nodes):
    run = await Run.start(await history_nodes().ready())
    await run.write("taken", value=1)
    invalid = [
        ({"value": float("nan")}, 400, "value"),
        ({"value": LARGE * 18}, 413, "value"),
        ({"delay_ms": 1}, 400, "delay_ms"),
        ({"kind": "sleep"}, 400, "delay_ms"),
        ({"kind": "sleep", "delay_ms": 1, "until_ms": 1}, 400, "delay_ms"),
        ({"kind": "receive", "timeout_ms": 1, "until_ms": 1}, 400, "timeout_ms"),
        ({"kind": "call"}, 400, "job"),
        ({"kind": "call", "job": NewJob(idempotency_key="k")}, 400, "job.idempotency_key"),
        ({"kind": "call", "job": NewJob(queue="no such")}, 400, "job.queue"),
        ({"name": "taken", "kind": "receive"}, 409, "name"),
    ]
    items = [CheckpointWrite(*run.hold, **{"name": "bad"} | fields) for fields, _, _ in invalid]
    others = [CheckpointWrite("nonsense", 1, "a"), CheckpointWrite(*run.hold, "a", value=LARGE)]
    padding = [CheckpointWrite(*run.hold, "taken", value=LARGE)] * 4  # a large body
    for batch, verdict in ((items + others, "accepted"), (items + others + padding, "duplicate")):
        results = await run.client.write_checkpoints(batch)
        for result, (_, status, field) in zip(results, invalid, strict=False):
            assert (result.verdict, result.status) == ("refused", status)
            assert result.problem.errors[0].field == field
        assert [one.verdict for one in results[len(items) :]][:2] == ["unknown", verdict]


@virtual
async def test_a_refused_suspension_keeps_its_lease(history_nodes):
    run = await Run.start(await history_nodes().ready())
    invalid = [{}, {"delay_ms": 1, "restart": True}, {"delay_ms": 1, "value": 1}]
    items = [Suspension(*run.hold, **fields) for fields in [*invalid, {"waiting_for": ["a"]}]]
    reports = await run.client.suspend(items)
    assert all(one.refusal for one in reports)
    assert [one.status for one in reports] == [400, 400, 400, 409]
    assert (await run.suspend(restart=True, value={"page": 2})).verdict == "accepted"
    assert (await run.suspend(restart=True, value={"page": 2})).verdict == "duplicate"
    again = await Run.claim(run.client)
    assert (again.delivery.durable.generation, again.stored["$restart"].value) == (1, {"page": 2})


@pytest.mark.slow
@virtual
async def test_responses_stay_bounded_when_checkpoints_are_large(history_nodes):
    nodes = history_nodes()
    client = await nodes.ready()
    runs = [await Run.start(client) for _ in range(2)]
    for run in runs:
        items = [CheckpointWrite(*run.hold, f"c{n}", value=LARGE) for n in range(40)]
        assert {one.checkpoint.value for one in await client.write_checkpoints(items)} == {None}
    poll = {"execution_id": run.id, "token": run.delivery.token, "name": "c0"}
    response = await nodes.admin("POST", "/v1/executions/checkpoint", {"items": [poll] * 40})
    assert 1 < len(response["results"]) < 40
    assert [one.checkpoint.value for one in await client.write_checkpoints(items)] == [LARGE] * 40
    page = await nodes.admin("GET", f"/v1/executions/{run.id}/checkpoints")
    assert len(page["checkpoints"]) < page["total"] == 40
    assert [one.name async for one in client.checkpoints(run.id)] == [one.name for one in items]

    for run in runs:
        await run.suspend(delay_ms=0)
    await asyncio.sleep(1)
    [delivery] = (await client.claim(worker="w", queue="mail", max_executions=2)).executions
    assert len(delivery.durable.checkpoints) == 40
    full = [
        CheckpointWrite(delivery.execution_id, delivery.token, f"d{n}", value=LARGE * 17)
        for n in range(15)
    ]
    assert "restart a long loop" in (await client.write_checkpoints(full))[-1].problem.detail


@virtual
async def test_a_child_needs_the_submit_role_and_its_queue(history_nodes):
    nodes = history_nodes()
    run = await Run.start(await nodes.ready())
    run.client = nodes.client(key=await nodes.create_key("worker", "work"))
    assert (await run.write("a", value=1)).verdict == "accepted"
    assert (await run.write("b", "call", job=NewJob(queue="mail"))).status == 403
    run.client = nodes.client(key=await nodes.create_key("both", "work", "submit", queues=["mail"]))
    assert (await run.write("b", "call", job=NewJob(queue="other"))).status == 403
    assert (await run.write("b", "call", job=NewJob(queue="mail"))).verdict == "accepted"


@virtual
async def test_a_failed_call_has_its_childs_error_and_never_its_sensitive_arguments(history_nodes):
    nodes = history_nodes()
    client = await nodes.ready()
    run = await Run.start(client)
    payload = {"task": "pay", "args": {"card": "4242-4242"}, "sensitive": ["card"]}
    await run.wait_for("pay", "call", job=NewJob(queue="bank", payload=payload))
    child = await Run.claim(client, "bank")
    assert child.delivery.payload == payload
    assert (await client.execution(child.id)).parent_id == run.id
    assert (await client.execution(run.id)).waiting_for[0].child_id == child.id
    await child.fail(non_retryable=True)
    error = (await Run.claim(client)).stored["pay"].error
    assert (error.state, error.error_type, error.message) == ("dead", "Boom", "it broke")
    for path in ("executions", "history/executions", f"executions/{run.id}/checkpoints"):
        assert "4242-4242" not in repr(await nodes.admin("GET", f"/v1/{path}"))


async def test_checkpoints_suspensions_and_messages_are_accepted_during_overload(api, log):
    log.apply(RaiseLevel(1, DURABLE_TASKS))
    (job, nominal_ms), token = log.claimed()
    hold = {"execution_id": f"{job}-{nominal_ms}", "token": token}
    object.__setattr__(api.services, "congested", lambda: True)
    assert (await api.request("POST", "/v1/jobs", {})).status == 503
    for path, body in {
        "executions/checkpoint": {"items": [{**hold, "name": "go", "kind": "receive"}]},
        "executions/suspend": {"items": [{**hold, "waiting_for": ["go"]}]},
        "messages": {"execution_id": hold["execution_id"], "name": "go"},
    }.items():
        assert (await api.request("POST", f"/v1/{path}", body)).status == 200
    assert [one.is_new_work() for one in api.proposed] == [False] * 3
