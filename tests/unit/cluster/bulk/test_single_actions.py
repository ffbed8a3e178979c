"""Actions on one run over HTTP: roles, repeats, the audit log, and ids that select more."""

import pytest

from support.auth_nodes import ADMIN, HOURLY, AuthNodes
from support.raft_harness import virtual
from timeball.client import Failure, NotFound, PermissionDenied
from timeball.cluster.state.schema import bulk


async def run_that_backs_off(nodes):
    job = await nodes.admin("PUT", "/v1/jobs/by-name/sync", {"queue": "shop", "schedule": HOURLY})
    await nodes.admin("POST", f"/v1/jobs/{job['job_id']}/trigger")
    client = nodes.client()
    [lease] = (await client.claim(queue="shop", worker="w", wait_ms=1_000)).executions
    failure = {"token": lease.token, "retry_after_ms": 600_000}
    await nodes.admin("POST", f"/v1/executions/{lease.execution_id}/fail", failure)
    return lease.execution_id


@virtual
async def test_actions_respect_keys_take_effect_once_and_need_no_bulk_action(monkeypatch):
    monkeypatch.setattr(bulk, "MAX_RUNNING", 0)
    nodes = await AuthNodes("abc").start()
    path = f"/v1/executions/{await run_that_backs_off(nodes)}"
    keys = [
        await nodes.create_key("reader", "read"),
        await nodes.create_key("other", "operate", queues=("mail",)),
        await nodes.create_key("app", "submit", queues=("shop",)),
        await nodes.create_key("ann", "operate"),
    ]
    for action, statuses in ("run-now", [403, 404, 403, 200]), ("cancel", [403, 404, 200, 409]):
        for key, status in zip(keys, statuses, strict=True):
            first = await nodes.ask(key, "POST", f"{path}/{action}", timeball_request_id=action)
            repeat = await nodes.ask(key, "POST", f"{path}/{action}", timeball_request_id=action)
            assert (first.status, repeat.body) == (status, first.body)
    entries = (await nodes.admin("GET", "/v1/audit?action=execution"))["entries"]
    changes = [(entry["actor"], entry["action"]) for entry in entries]
    assert changes == [("app", "cancelExecution"), ("ann", "runExecutionNow")]


@virtual
async def test_retry_respects_keys_is_audited_and_needs_no_bulk_action(monkeypatch):
    monkeypatch.setattr(bulk, "MAX_RUNNING", 0)
    nodes = await AuthNodes().start()
    run = await run_that_backs_off(nodes)
    admin = nodes.client()
    await admin.run_now(run)
    [lease] = (await admin.claim(queue="shop", worker="w", wait_ms=1_000)).executions
    await admin.fail([Failure(run, lease.token, non_retryable=True)])
    with pytest.raises(PermissionDenied):
        await nodes.client(await nodes.create_key("app", "submit")).retry_execution(run)
    stranger = nodes.client(await nodes.create_key("other", "operate", queues=("mail",)))
    with pytest.raises(NotFound):
        await stranger.retry_execution(run)
    operator = nodes.client(await nodes.create_key("ann", "operate", queues=("shop",)))
    await operator.retry_execution(run)
    assert (await admin.execution(run)).due
    assert "ann" in [entry.actor async for entry in admin.audit_log(queue="shop")]


@virtual
async def test_operator_runs_a_delayed_job_now():
    nodes = await AuthNodes().start()
    job = await nodes.admin("POST", "/v1/jobs", {"schedule": {"type": "after", "delay_ms": 10**7}})
    client = nodes.client(await nodes.create_key("ann", "operate"))
    assert await client.run_now(job["job_id"])
    again = await nodes.admin("POST", f"/v1/executions/{job['execution_id']}/run-now")
    moved = await client.execution(job["job_id"])
    assert again == {"execution_id": moved.execution_id, "status": "unchanged"}


@virtual
async def test_requests_that_would_reach_beyond_a_run_are_refused():
    nodes = await AuthNodes().start()
    run = await run_that_backs_off(nodes)
    refused = await nodes.ask(ADMIN, "POST", f"/v1/jobs/{run}/cancel")
    assert refused.status == 409
    assert f"execution cancel {run}" in refused.body["detail"]
    refused = await nodes.ask(ADMIN, "POST", f"/v1/jobs/{run}/pause")
    assert f"For that run alone, use `timeball execution pause {run}`" in refused.body["detail"]
    for path in ("/v1/bulk/preview", "/v1/bulk"):
        refused = await nodes.ask(ADMIN, "POST", path, {"action": "cancel", "filter": {"job": run}})
        assert (refused.status, "would cancel all of them" in refused.body["detail"]) == (409, True)
