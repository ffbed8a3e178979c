"""The workflow endpoints on whole nodes, in virtual time."""

import asyncio
import json

import pytest

from support.auth_nodes import ADMIN, AuthNodes, read_stream
from support.raft_harness import virtual
from timeball.cluster.api.views import parents
from timeball.cluster.state.schema import workflows
from timeball.cluster.state.schema.operations import SetBudget
from timeball.cluster.state.schema.settings import Budget

CHAIN = {"b": {"after": ["a"], "queue": "other"}, "a": {"payload": {"x": 1, "y": 2}}}


class Cluster(AuthNodes):
    async def create(self, steps, **fields) -> str:
        created = await self.admin("POST", "/v1/workflows", {"steps": steps, **fields})
        return f"/v1/workflows/{created['workflow_id']}"

    async def claim(self, queue="default", most=1):
        body = {"queue": queue, "worker": "w", "wait_ms": 1_000, "max_executions": most}
        return (await self.admin("POST", "/v1/claims", body))["executions"]

    async def report(self, delivery, verb="complete", key=ADMIN, **fields):
        item = {"execution_id": delivery["execution_id"], "token": delivery["token"], **fields}
        reply = await self.ask(key, "POST", f"/v1/executions/{verb}", {"items": [item]})
        assert reply.status == 200, reply
        return reply.body["results"][0]

    async def run_all(self, count):
        """Complete this many steps, each with its name as the result."""
        while count:
            claimed = await self.claim(most=min(count, 1_000))
            assert claimed
            items = [
                {
                    "execution_id": e["execution_id"],
                    "token": e["token"],
                    "result": e["step"]["name"],
                }
                for e in claimed
            ]
            await self.admin("POST", "/v1/executions/complete", {"items": items})
            count -= len(claimed)

    async def pages(self, target, field):
        pages, cursor = [], ""
        while cursor is not None:
            page = await self.admin("GET", target + (cursor and f"&cursor={cursor}"))
            pages.append(page[field])
            cursor = page["cursor"]
        return pages

    @property
    def state(self):
        return self.nodes["a"].group.state


@virtual
async def test_chained_step_gets_its_parent_result_in_the_delivery():
    cluster = await Cluster().start()
    path = await cluster.create(CHAIN, name="etl")
    (first,) = await cluster.claim()
    view = await cluster.admin("GET", path)
    assert view["step_counts"] == {"waiting": 1, "running": 1}
    waiting = {"state": "waiting", "queue": "other", "after": ["a"], "waiting_for": ["a"]}
    assert (list(view["steps"]), view["steps"]["b"]) == (["a", "b"], waiting)
    execution = await cluster.admin("GET", f"/v1/executions/{first['execution_id']}")
    assert (execution["workflow_id"], execution["step"]) == (view["workflow_id"], "a")

    ended = asyncio.ensure_future(cluster.admin("GET", path, prefer="wait=60"))
    await cluster.report(first, result=[7])
    (second,) = await cluster.claim("other")
    assert second["step"]["parents"] == [{"step": "a", "state": "succeeded", "result": [7]}]
    assert not ended.done()
    await cluster.report(second, result="done")
    view = await asyncio.wait_for(ended, 1)
    assert (view["state"], view["steps"]["b"]["result"]) == ("succeeded", "done")


@pytest.mark.parametrize(
    ("steps", "status", "field", "detail"),
    [
        ({}, 400, "steps", "at least one"),
        ({"a": {"after": ["a"]}}, 400, "steps.a.after", "cycle (a after a)"),
        (
            {"x": {"after": ["b"]}, "a": {"after": ["b"]}, "b": {"after": ["ok", "a"]}, "ok": {}},
            400,
            "steps.b.after",
            "cycle (b after a after b)",
        ),
        ({"a": {"after": ["nope"]}}, 400, "steps.a.after", "unknown step 'nope'"),
        ({"a/b": {}}, 400, "steps", "invalid step name 'a/b'"),
        ({"a": {}, "b": {"priority": 10}}, 400, "steps.b.priority", "<= 9"),
        ({"a": {}, "b": {"afterr": []}}, 400, "steps.b.afterr", "unknown field"),
        ({"a": {}, "b": {"after": "a"}}, 400, "steps.b.after", "array"),
        ({"a": {"when": "failure"}}, 400, "steps.a.when", "needs `after`"),
        ({"a": {"idempotency_key": "k"}}, 400, "steps.a.idempotency_key", "workflow"),
        ({"a": {"schedule": {"type": "every", "interval_ms": 999}}}, 400, "steps.a.schedule", "at"),
        ({"a": {"queue": "no spaces"}}, 400, "steps.a.queue", "no spaces"),
        ({"a": {"payload": "x" * 1_100_000}}, 413, "steps.a.payload", "reference"),
        ({f"s{n}": {} for n in range(20_001)}, 413, "steps", "20,001 steps"),
        ({f"s{n}": {"queue": f"q{n}"} for n in range(257)}, 413, "steps", "257 queues"),
        ({"a": {}, "b": {"after": ["a"] * 200_001}}, 413, "steps", "200,001 names"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
@virtual
async def test_invalid_workflow_graph_is_rejected_with_its_field_and_creates_nothing(
    steps, status, field, detail
):
    cluster = await Cluster().start()
    await cluster.serving()
    before = cluster.state.digest()
    reply = await cluster.ask(ADMIN, "POST", "/v1/workflows", {"steps": steps})
    assert (reply.status, reply.body["errors"][0]["field"]) == (status, field)
    assert detail in reply.body["detail"]
    assert cluster.state.digest() == before


@pytest.mark.parametrize("padding", [0, 800])
@virtual
async def test_a_repeated_create_returns_the_first_workflow(padding):
    cluster = await Cluster().start()
    more = {f"s{n}": {} for n in range(padding)}
    body = {"steps": CHAIN | more}

    async def create(body, **headers):
        reply = await cluster.ask(ADMIN, "POST", "/v1/workflows", body, **headers)
        return reply.status, reply.body.get("workflow_id")

    first, again = await asyncio.gather(*[create(body, timeball_request_id="r") for _ in "12"])
    assert first == again
    assert (await create(body | {"name": "x"}, timeball_request_id="r"))[0] == 422
    _, keyed = await create(body, idempotency_key="k")
    reordered = more | {"a": {"payload": {"y": 2, "x": 1}}, "b": CHAIN["b"]}
    assert await create({"steps": reordered, "idempotency_key": "k"}) == (200, keyed)
    assert (await create({"steps": reordered | {"a": {}}}, idempotency_key="k"))[0] == 422
    assert len(cluster.state.workflows.by_id) == 2
    assert (await cluster.admin("POST", "/v1/jobs", {"idempotency_key": "k"}))[
        "status"
    ] == "created"


@virtual
async def test_map_reduce_works_over_steps_that_a_completion_adds():
    cluster = await Cluster().start()
    path = await cluster.create({"split": {}, "reduce": {"after": ["split"], "queue": "last"}})
    (split,) = await cluster.claim()
    maps = {f"m{n}": {} for n in range(1_200)}
    verdicts = [(await cluster.report(split, steps=maps, result=0))["verdict"] for _ in "12"]
    assert verdicts == ["accepted", "duplicate"]
    (one,) = await cluster.claim()
    assert one["step"]["parents"] == [{"step": "split", "state": "succeeded", "result": 0}]
    await cluster.report(one, steps={"deep": {}}, result=one["step"]["name"])
    await cluster.run_all(1_200)
    (reduce,) = await cluster.claim("last")
    assert reduce["step"]["parents"] is None

    target = f"/v1/executions/{reduce['execution_id']}/parents?limit=500"
    pages = await cluster.pages(target, "parents")
    names = [f"split/{name}" for name in maps]
    names.insert(names.index(one["step"]["name"]) + 1, f"{one['step']['name']}/deep")
    assert [parent["result"] for page in pages for parent in page] == [0, *names]
    assert [len(page) for page in await cluster.pages(f"{path}?limit=1000", "steps")] == [
        1_000,
        203,
    ]
    running = await cluster.admin("GET", f"{path}?state=running")
    named = await cluster.admin("GET", f"{path}?step=split/m7")
    assert (list(running["steps"]), named["steps"]["split/m7"]["after"]) == (["reduce"], ["split"])

    graph = await cluster.admin("GET", f"{path}/graph")
    assert (graph["states"], graph["names"][:3]) == (
        "32" + "3" * 1_201,
        ["split", "reduce", "split/m0"],
    )
    assert (graph["after"][:3], graph["added_by"][:3]) == ([[], [0], [0]], [None, None, 0])
    for start, count in ((1_202, 1), (1_203, 0)):
        assert len((await cluster.admin("GET", f"{path}/graph?start={start}"))["names"]) == count


@virtual
async def test_large_parent_results_are_paged_and_the_cursor_reaches_only_parents():
    cluster = await Cluster().start()
    joins = {"ab": {"after": ["a", "b"], "queue": "ab"}, "ac": {"after": ["a", "c"], "queue": "ac"}}
    await cluster.create({"a": {}, "b": {}, "c": {}, **joins})
    for delivery in await cluster.claim(most=3):
        await cluster.report(delivery, result="x" * parents.INLINE_BYTES)
    (ab,), (ac,) = await cluster.claim("ab"), await cluster.claim("ac")
    assert ab["step"]["parents"] is None
    page = await cluster.admin("GET", f"/v1/executions/{ab['execution_id']}/parents?limit=1")
    target = f"/v1/executions/{ac['execution_id']}/parents?cursor={page['cursor']}"
    assert (await cluster.ask(ADMIN, "GET", target)).status == 400


@virtual
async def test_failure_handler_step_learns_what_failed_and_a_retry_resumes_the_workflow():
    cluster = await Cluster().start()
    path = await cluster.create({"a": {}, "alert": {"after": ["a"], "when": "failure"}})
    (first,) = await cluster.claim()
    await cluster.report(first, "fail", error_type="Boom", message="why", non_retryable=True)
    (alert,) = await cluster.claim()
    (parent,) = alert["step"]["parents"]
    assert parent == {"step": "a", "state": "dead", "reason": "non_retryable", "error": "Boom: why"}
    assert (await cluster.ask(ADMIN, "POST", f"{path}/retry")).status == 409
    await cluster.report(alert)
    replay = await cluster.admin(
        "POST", "/v1/dead/replay", {"execution_ids": [first["execution_id"]]}
    )
    assert "retry the workflow" in replay["results"][0]["refusal"]
    for _ in "12":
        retried = await cluster.admin("POST", f"{path}/retry", timeball_request_id="once")
        assert retried["status"] == "changed"
    (again,) = await cluster.claim()
    assert again["idempotency_key"] == first["idempotency_key"]
    await cluster.report(again)

    reply = await cluster.ask(ADMIN, "GET", "/v1/events?after=oldest&follow=false&type=workflow")
    lines = (await read_stream(reply)).splitlines()
    events = [json.loads(line[5:]) for line in lines if line.startswith(b"data:")]
    summaries = [
        " ".join([e["type"][9:], e.get("step", ""), e.get("step_state", "")]) for e in events
    ]
    assert [one.strip() for one in summaries] == [
        *("created", "step_released a", "step_ended a dead"),
        *("step_released alert", "step_ended alert succeeded", "failed", "retried"),
        *("step_released a", "step_ended a succeeded", "step_ended alert skipped", "succeeded"),
    ]
    assert {f"/v1/workflows/{event['workflow_id']}" for event in events} == {path}
    metrics = (await cluster.admin("GET", "/metrics")).decode()
    assert 'timeball_workflows_ended_total{state="failed"} 1.0' in metrics
    assert "timeball_workflows_running 0.0" in metrics


@virtual
async def test_repeated_workflow_cancel_does_not_undo_a_later_retry():
    cluster = await Cluster().start()
    path = await cluster.create(CHAIN)
    first = await cluster.admin("POST", f"{path}/cancel", timeball_request_id="once")
    await cluster.admin("POST", f"{path}/retry")
    again = await cluster.admin("POST", f"{path}/cancel", timeball_request_id="once")
    assert again["status"] == first["status"]
    assert (await cluster.admin("GET", path))["state"] == "running"


@virtual
async def test_workflows_are_listed_and_filtered():
    cluster = await Cluster().start()
    paths = [await cluster.create({"a": {"queue": name}}, name=name) for name in "xyz"]
    await cluster.admin("POST", f"{paths[1]}/cancel")
    job = await cluster.admin("POST", "/v1/jobs", {})
    await cluster.report((await cluster.claim())[0], steps={"a": {}})
    expected = {"limit=1": ["", "z", "y", "x"], "state=cancelled": ["y"], "name=x": ["x"]}
    for query, names in (expected | {"queue=z": ["z"], f"job={job['job_id']}": [""]}).items():
        pages = await cluster.pages(f"/v1/workflows?{query}", "workflows")
        assert [one["name"] for page in pages for one in page] == names
    for missing in ("/v1/workflows/wf-1", f"/v1/workflows/{job['job_id']}", f"{paths[0]}?step=b"):
        assert (await cluster.ask(ADMIN, "GET", missing)).status == 404


@pytest.mark.parametrize(
    ("follow_ups", "detail", "state"),
    [
        ({"steps": {"a": {"after": ["a"]}}}, "cycle", "dead"),
        ({"jobs": [{}] * 1_001}, "1,001 jobs", "dead"),
        ({"jobs": [{"payload": "x" * 60_000}] * 25}, "bytes", "dead"),
        ({"jobs": [{}, {"queue": "closed"}]}, "'closed' is draining", "retry"),
    ],
    ids=["cycle", "many", "large", "draining"],
)
@virtual
async def test_rejected_follow_ups_fail_only_their_own_attempt(follow_ups, detail, state):
    cluster = await Cluster().start()
    await cluster.admin("POST", "/v1/queues/closed/drain")
    await cluster.admin("POST", "/v1/jobs/batch", {"jobs": [{}, {}, {}]})
    items = [
        {key: e[key] for key in ("execution_id", "token")} for e in await cluster.claim(most=3)
    ]
    items[1] |= follow_ups
    items[2] |= {"jobs": [{"queue": "next"}]}
    for others in ("accepted", "duplicate"):
        reply = await cluster.admin("POST", "/v1/executions/complete", {"items": items})
        assert [one["verdict"] for one in reply["results"]] == [others, "stale", others]
        assert detail in reply["results"][1]["refusal"]
    path = f"/v1/executions/{items[1].pop('execution_id')}"
    execution = await cluster.admin("GET", path)
    assert (execution["state"], execution["attempts"][0]["error_type"]) == (
        state,
        "FollowUpsRefused",
    )
    single = await cluster.ask(ADMIN, "POST", f"{path}/complete", items[1])
    assert (single.status, detail in single.body["detail"]) == (409, True)
    assert cluster.state.counters.created == 4


@virtual
async def test_api_key_needs_access_to_every_queue_of_a_workflow():
    cluster = await Cluster().start()
    partial = await cluster.create_key("partial", "submit", "read", queues=["default"])
    whole = await cluster.create_key("whole", "submit", "read", queues=["default", "other"])
    path = await cluster.create(CHAIN, idempotency_key="k")
    body = {"steps": CHAIN, "idempotency_key": "k"}
    denied = await cluster.ask(partial, "POST", "/v1/workflows", body)
    assert (denied.status, "steps.b.queue" in denied.body["detail"]) == (403, True)
    assert (await cluster.ask(partial, "GET", "/v1/workflows")).body["workflows"] == []
    assert (await cluster.ask(whole, "POST", "/v1/workflows", body)).status == 200  # a repeat
    for method, end in (("GET", ""), ("GET", "/graph"), ("POST", "/cancel"), ("POST", "/retry")):
        assert (await cluster.ask(partial, method, path + end)).status == 404
        assert (await cluster.ask(whole, method, path + end)).status == 200
    other = body | {"name": "another workflow"}
    assert (await cluster.ask(whole, "POST", "/v1/workflows", other)).status == 201


@pytest.mark.parametrize("field", ["jobs", "steps"])
@pytest.mark.parametrize(
    ("roles", "queue", "verdict"),
    [
        (["work"], "default", "stale"),
        (["work", "submit"], "foreign", "stale"),
        (["work", "submit"], "default", "accepted"),
    ],
)
@virtual
async def test_follow_ups_need_permission_to_submit_to_their_queue(field, roles, queue, verdict):
    cluster = await Cluster().start()
    key = await cluster.create_key("worker", *roles, queues=["default"])
    await cluster.admin("POST", "/v1/jobs", {})
    follow_up = [{"queue": queue}] if field == "jobs" else {"a": {"queue": queue}}
    report = await cluster.report((await cluster.claim())[0], key=key, **{field: follow_up})
    assert (report["verdict"], "API key" in report.get("refusal", "")) == (
        verdict,
        verdict == "stale",
    )
    assert cluster.state.counters.created == 1 + (verdict == "accepted")


@virtual
async def test_new_leader_continues_an_unfinished_release_of_workflow_steps(monkeypatch):
    monkeypatch.setattr(workflows, "WORK_PER_ENTRY", 10)
    cluster = await Cluster("abc").start()
    await cluster.create({f"s{n}": {} for n in range(200)})
    leader = await cluster.serving()
    assert leader.group.state.workflows.busy
    cluster.kill(leader.me.name)
    await asyncio.sleep(10)
    assert len((await cluster.serving()).group.state.pending) == 200


@virtual
async def test_step_result_beyond_the_memory_budget_is_rejected_with_the_cause():
    cluster = await Cluster().start()
    await cluster.create(CHAIN)
    (delivery,) = await cluster.claim()
    leader = next(node for node in cluster.nodes.values() if node.group.serving)
    await leader.group.commit.propose(SetBudget(Budget(50_000)))
    report = await cluster.report(delivery, result="x" * 60_000)
    assert (report["verdict"], "memory budget" in report["refusal"]) == ("stale", True)
    path = f"/v1/executions/{delivery['execution_id']}"
    execution = await cluster.admin("GET", path)
    assert (execution["state"], execution["attempts"][0]["error_type"]) == (
        "retry",
        "ResultRefused",
    )
    single = await cluster.ask(ADMIN, "POST", f"{path}/complete", {"token": delivery["token"]})
    assert (single.status, "its result was refused" in single.body["detail"]) == (409, True)
