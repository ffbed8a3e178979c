"""A key that is limited to queues uses only the named limits that it was given."""

import asyncio

import pytest

from support.auth_nodes import ADMIN, HOURLY, AuthNodes, read_stream
from support.raft_harness import virtual
from timeball.client import InvalidRequest
from timeball.cluster.monitoring import limit_metrics

SECRET = "classified"


async def start():
    """Return the nodes, and an admin key for the queue `q` and the limits `own*`."""
    nodes = await AuthNodes().start()
    for name in (SECRET, "own-1"):
        await nodes.admin("PATCH", f"/v1/limits/{name}", {"max_concurrency": 9})
    return nodes, (await nodes.client().create_api_key("k", "admin", queues="q", limits="own*")).key


def job_with(limit):
    return {"queue": "q", "limits": [{"name": limit}], "retry": {"max_attempts": 1}}


async def lease(nodes, key):
    (held,) = (
        await nodes.ask(key, "POST", "/v1/claims", {"queue": "q", "worker": "w", "wait_ms": 100})
    ).body["executions"]
    return {"execution_id": held["execution_id"], "token": held["token"]}


def creates(job):
    put = {**job, "schedule": HOURLY}
    with_steps = {"queue": "q", "schedule": HOURLY, "steps": {"a": job}}
    declared = {"name": "q.code", "module": "m", "fingerprint": "1", "job": put}
    change = {"name": "q.row", "queue": "q", "owners": [""], "job": put}
    rows = [{"job": job}, {"workflow": {"steps": {"a": job}}}, {"schedule": change}]
    return [
        ("POST", "/v1/jobs", job),
        ("POST", "/v1/jobs/batch", {"jobs": [{"queue": "q"}, job]}),
        ("POST", "/v1/workflows", {"steps": {"a": job}}),
        ("PUT", "/v1/jobs/by-name/q.put", put),
        ("PUT", "/v1/jobs/by-name/q.steps", with_steps),
        ("POST", "/v1/schedules/declare", {"jobs": [declared]}),
        ("POST", "/v1/schedules/apply", {"jobs": [{"name": "q.file", "job": put}]}),
        *(
            ("POST", "/v1/outbox/send", {"rows": [{"key": str(n) * 32, **row}], "seen_index": 0})
            for n, row in enumerate(rows)
        ),
    ]


@virtual
async def test_key_creates_jobs_only_with_the_limits_that_it_was_given():
    nodes, key = await start()
    for limit in (SECRET, "missing"):
        for request in creates(job_with(limit)):
            reply = await nodes.ask(key, *request)
            assert b"may not use limit" in reply.response.body, request
    assert (await nodes.admin("GET", "/v1/jobs"))["jobs"] == []
    for request in creates(job_with("own-1")):
        reply = await nodes.ask(key, *request)
        assert reply.status < 300, reply
        assert b"refused" not in reply.response.body, reply


@pytest.mark.parametrize("how", ["jobs", "steps", "child"])
@virtual
async def test_task_creates_jobs_only_with_the_limits_of_its_workers_key(how):
    nodes, key = await start()
    await nodes.admin("POST", "/v1/workflows", {"steps": {"a": {"queue": "q"}}})
    hold, job = await lease(nodes, key), job_with(SECRET)
    verb, item = {
        "jobs": ("complete", {"jobs": [job]}),
        "steps": ("complete", {"steps": {"b": job}}),
        "child": ("checkpoint", {"name": "c", "kind": "call", "job": job}),
    }[how]
    reply = await nodes.ask(key, "POST", f"/v1/executions/{verb}", {"items": [hold | item]})
    execution = await nodes.admin("GET", f"/v1/executions/{hold['execution_id']}")
    assert "may not use limit" in repr((reply.body, execution))
    assert len((await nodes.admin("GET", "/v1/jobs"))["jobs"]) == 1


@virtual
async def test_key_cannot_change_or_start_a_schedule_that_has_another_limit():
    nodes, key = await start()
    put = {"queue": "q", "schedule": HOURLY}
    plain = await nodes.admin("PUT", "/v1/jobs/by-name/q.a", job_with(SECRET) | put)
    flow = await nodes.admin(
        "PUT", "/v1/jobs/by-name/q.b", put | {"steps": {"a": job_with(SECRET)}}
    )
    past = {"start": "2025-11-01T00:00:00Z", "until": "2025-11-02T00:00:00Z"}
    path = f"/v1/jobs/{plain['job_id']}"
    for request in [
        ("PUT", "/v1/jobs/by-name/q.a", put),
        ("PATCH", path, {"priority": 9}),
        ("POST", f"{path}/trigger"),
        ("POST", f"{path}/backfill", past),
        ("POST", f"{path}/rerun"),
        ("POST", f"{path}/resume"),
        ("POST", f"/v1/jobs/{flow['job_id']}/trigger"),
    ]:
        reply = await nodes.ask(key, *request)
        assert (reply.status, SECRET in reply.body["detail"]) == (403, False), request
    declared = {"name": "q.a", "module": "m", "fingerprint": "1", "job": put}
    reply = await nodes.ask(
        key, "POST", "/v1/schedules/declare", {"jobs": [declared], "force": True}
    )
    assert reply.body["results"][0]["status"] == "refused"


@virtual
async def test_key_cannot_replay_a_job_that_has_another_limit():
    nodes, key = await start()
    run = await nodes.admin("POST", "/v1/workflows", {"steps": {"a": job_with(SECRET)}})
    await nodes.admin("POST", "/v1/jobs", job_with(SECRET))
    holds = [await lease(nodes, key) for _ in range(2)]
    await nodes.ask(key, "POST", "/v1/executions/fail", {"items": holds})
    ids = {"execution_ids": [hold["execution_id"] for hold in holds]}
    assert (
        "was not given"
        in (await nodes.ask(key, "POST", "/v1/dead/replay", ids)).body["warnings"][0]
    )
    await nodes.ask(key, "POST", "/v1/dead/replay-matching", {"queue": "q"})
    action = await nodes.ask(key, "POST", "/v1/bulk", {"action": "retry", "filter": {"queue": "q"}})
    ended = await nodes.ask(key, "GET", f"/v1/bulk/{action.body['bulk_id']}?wait_ms=5000")
    assert "foreign_limit" in [each["reason"] for each in ended.body["left_alone"]]
    assert (await nodes.ask(key, "POST", f"/v1/workflows/{run['workflow_id']}/retry")).status == 403
    assert (await nodes.admin("GET", "/v1/queues/q"))["dead"] == 2


@virtual
async def test_key_learns_nothing_of_other_limits():
    nodes, key = await start()
    await nodes.admin("PATCH", f"/v1/limits/{SECRET}", {"paused": True})
    uses = [{"name": SECRET, "key": SECRET}, {"name": f"{SECRET}-undeclared"}, {"name": "own-1"}]
    job = await nodes.admin("POST", "/v1/jobs", {"queue": "q", "limits": uses})
    steps = {"queue": "q", "schedule": HOURLY, "steps": {"a": job_with(SECRET)}}
    await nodes.admin("PUT", "/v1/jobs/by-name/q.a", steps)
    declaration = {"limits": [{"name": SECRET, "app": "shop", "max_concurrency": 9}]}
    await nodes.admin("POST", "/v1/queues", declaration)
    await nodes.admin("POST", "/v1/claims", {"queue": "q", "worker": "w", "wait_ms": 2_000})
    for target in [
        *("jobs", f"jobs/{job['job_id']}", "jobs/by-name/q.a", "schedules", "executions", "limits"),
        *(
            "history/executions?state=any",
            "queues/q",
            "attention",
            "events?after=oldest&follow=false",
        ),
    ]:
        reply = await nodes.ask(key, "GET", f"/v1/{target}")
        body = await read_stream(reply) if reply.response.stream else reply.response.body
        assert (reply.status, SECRET.encode() in body) == (200, False), target
    view = (await nodes.ask(key, "GET", f"/v1/jobs/{job['job_id']}")).body
    assert (view["limits"], len(view["waiting_for_limits"])) == ([{"name": "own-1"}], 1)
    reply = await nodes.ask(key, "POST", "/v1/queues", declaration | {"apps": ["shop"]})
    assert [each["status"] for each in reply.body["results"]] == ["refused"]
    reply = await nodes.ask(key, "POST", "/v1/queues", {"apps": ["shop"], "limits": []})
    assert reply.body["results"] == []


@virtual
async def test_keys_show_their_limits_and_need_queues_to_have_any():
    nodes, key = await start()
    identity = await nodes.client(key).identity()
    listed = [one async for one in nodes.client().api_keys() if one.name == "k"]
    assert {(one.queues, one.limits) for one in (identity, *listed)} == {(("q",), ("own*",))}
    with pytest.raises(InvalidRequest, match="needs `queues`"):
        await nodes.client().create_api_key("wide", "submit", limits="own-1")


@virtual
async def test_key_without_a_list_of_limits_has_none():
    nodes, _ = await start()
    key = await nodes.create_key("plain", "admin", queues=["q"])
    assert (await nodes.ask(key, "POST", "/v1/jobs", job_with("own-1"))).status == 403


@virtual
async def test_metrics_of_limits_have_bounded_labels(monkeypatch):
    monkeypatch.setattr(limit_metrics, "LABELLED_LIMITS", 1)
    nodes, _ = await start()
    await nodes.admin("PATCH", f"/v1/limits/{SECRET}", {"paused": True})
    for limit in ("own-1", SECRET, "missing-1", "missing-2"):
        await nodes.admin("POST", "/v1/jobs", job_with(limit))
    await lease(nodes, ADMIN)
    lines = (await nodes.admin("GET", "/metrics")).decode().splitlines()
    assert {line for line in lines if line.startswith("timeball_limit_") and line[-3] != "0"} == {
        'timeball_limit_leased_executions{limit="(other)"} 1.0',
        'timeball_limit_stopped{limit="classified"} 1.0',
        'timeball_limit_waiting_executions{limit="classified"} 1.0',
        'timeball_limit_waiting_executions{limit="(undeclared)"} 2.0',
    }
    await asyncio.sleep(30)
    findings = (await nodes.admin("GET", "/v1/attention"))["findings"]
    assert ("limit_undeclared", "missing-1") in [(each["cause"], each["id"]) for each in findings]


@virtual
async def test_outbox_row_with_another_limit_does_not_fail_the_rows_beside_it():
    nodes, key = await start()
    rows = [{"key": name[0] * 32, "job": job_with(name)} for name in (SECRET, "own-1")]
    reply = await nodes.ask(key, "POST", "/v1/outbox/send", {"rows": rows, "seen_index": 0})
    assert [each["status"] for each in reply.body["results"]] == ["refused", "accepted"]


@virtual
async def test_operator_holds_and_pauses_a_key_but_changes_no_allowance():
    nodes, _ = await start()
    key = await nodes.create_key("on-call", "operate")

    async def ask(method, tail="", **body):
        return await nodes.ask(key, method, f"/v1/limits/own-1{tail}", {"key": "acme", **body})

    assert (await ask("POST", "/hold", delay_ms=60_000)).body["held_until_at"]
    assert (await ask("PATCH", paused=True)).body["paused"]
    for change in ({"max_concurrency": 99}, {"rate_limit": None}, {"reset": True}):
        assert (await ask("PATCH", paused=False, **change)).status == 403
    view = (await ask("PATCH", paused=False)).body
    assert (view["paused"], view["held_until_at"], view["max_concurrency"]) == (False, None, 9)
