"""No request costs the leader more in a large fleet, and a fleet's repeats miss no change."""

import asyncio
import sys
from contextlib import contextmanager

import pytest

from support.auth_nodes import ADMIN, AuthNodes
from support.raft_harness import virtual
from timeball.cluster.services.node import HOLD_S

TASKS = [f"shop.send_{number}" for number in range(20)]
HOURLY = {"type": "every", "interval_ms": 3_600_000}
LIMITS = {"queues": [{"queue": "q", "app": "shop", "limits": {"max_concurrency": 5}}]}


@contextmanager
def counted_lines():
    """Count the lines of Python that run. Unlike a time, that does not depend on the machine."""
    count, previous = [0], sys.gettrace()

    def trace(*_):
        count[0] += 1
        return trace

    sys.settrace(trace)
    try:
        yield count
    finally:
        sys.settrace(previous)


def tasks_of(names=TASKS, fingerprint="1", **fields):
    one = {"queue": "q", "app": "shop", "fingerprint": fingerprint, "definition": {}}
    return {"tasks": [{"name": name, **one} for name in names], "watched": TASKS, **fields}


def schedules_of(names=("nightly",), **fields):
    one = {"module": "shop/jobs", "fingerprint": "1", "job": {"queue": "q", "schedule": HOURLY}}
    return {"jobs": [{"name": name, **one} for name in names], "modules": ["shop/jobs"], **fields}


def description(*tags, queues=("q",), tasks=TASKS):
    one = {"tasks": tasks, "apps": ["shop"], "tags": ["version:shop@1", *tags]}
    return {"queues": [{"queue": queue, **one} for queue in queues]}


async def claim(nodes, worker, *tags):
    body = {"queue": "q", "worker": worker, "tasks": TASKS, "tags": ["version:shop@1", *tags]}
    return await nodes.admin("POST", "/v1/claims", body, prefer="apps=shop")


async def statuses(nodes, path, body, key=ADMIN):
    reply = await nodes.ask(key, "POST", path, body)
    return [one["status"] for one in reply.body["results"]]


async def costs_beside(workers):
    """Return the lines of each request, while every task has a job that has waited for a minute."""
    nodes = await AuthNodes().start()
    await nodes.admin("POST", "/v1/tasks", tasks_of())
    jobs = [{"queue": "q", "task": task} for task in TASKS * 2]
    await nodes.admin("POST", "/v1/jobs/batch", {"jobs": jobs})
    await asyncio.sleep(70)
    for number in range(workers):
        await nodes.admin("PUT", f"/v1/workers/w{number}", description())
    await nodes.admin("POST", "/v1/workers/w0/quiet")
    scrape = (await nodes.serving()).group.services.scrape_metrics
    requests = {
        "confirmation": lambda: nodes.admin("POST", "/v1/tasks", tasks_of()),
        "scrape": scrape,
        "attention": lambda: nodes.admin("GET", "/v1/attention"),
        "queue": lambda: nodes.admin("GET", "/v1/queues/q"),
        "slots": lambda: nodes.admin("GET", "/v1/queues/q/slots?version=shop@1"),
        "first description": lambda: nodes.admin("PUT", "/v1/workers/new", description("gpu")),
        "first claim": lambda: claim(nodes, "newer"),
    }
    costs = {}
    for name, request in requests.items():
        with counted_lines() as count:
            await request()
        costs[name] = count[0]
    nodes.kill("a")
    return costs


@virtual
async def test_no_request_costs_more_beside_many_workers():
    few, many = await costs_beside(10), await costs_beside(500)
    assert {name: (few[name], cost) for name, cost in many.items() if cost > 1.1 * few[name]} == {}


@virtual
async def test_scrape_does_not_try_each_task_with_each_worker_that_has_a_tag_of_its_own():
    nodes, costs = await AuthNodes().start(), []
    for number in range(500):
        await nodes.admin("PUT", f"/v1/workers/w{number}", description(f"host:{number}"))
    scrape = (await nodes.serving()).group.services.scrape_metrics
    for tasks in (TASKS[:1], TASKS):
        jobs = [{"queue": "q", "task": task} for task in tasks]
        await nodes.admin("POST", "/v1/jobs/batch", {"jobs": jobs})
        await asyncio.sleep(5)
        with counted_lines() as count:
            await scrape()
            await nodes.admin("GET", "/v1/queues/q/slots?version=shop@1")
        costs.append(count[0])
    assert costs[1] <= 1.2 * costs[0]


@pytest.mark.parametrize("has_own_tag", [False, True])
@virtual
async def test_new_leader_takes_the_last_first_claims_as_cheaply_as_the_first(has_own_tag):
    nodes = await AuthNodes("abc").start()
    await nodes.admin("PUT", "/v1/workers/w0", description())
    nodes.kill((await nodes.serving()).me.name)
    costs = []
    for start in range(0, 300, 50):
        with counted_lines() as count:
            for number in range(start, start + 50):
                await claim(nodes, f"w{number}", *[f"host:{number}"] * has_own_tag)
        costs.append(count[0])
    assert costs[-1] <= 1.2 * costs[1]


@virtual
async def test_workers_with_tags_of_their_own_arrive_as_cheaply_last_as_first():
    nodes, costs = await AuthNodes().start(), []
    for start in range(0, 600, 100):
        with counted_lines() as count:
            for number in range(start, start + 100):
                tag = f"host:{number}"
                await nodes.admin("PUT", f"/v1/workers/w{number}", description(tag))
                job = {"queue": "q", "task": TASKS[0], "requires": [tag]}
                assert not (await nodes.admin("POST", "/v1/jobs", job)).get("queue_lacks")
        costs.append(count[0])
    assert costs[-1] <= 1.2 * costs[1]
    job = {"queue": "q", "task": TASKS[0], "requires": ["host:600"]}
    assert (await nodes.admin("POST", "/v1/jobs", job))["queue_lacks"] == ["tags host:600"]


@pytest.mark.parametrize("has_own_tag", [False, True])
@virtual
async def test_fleet_with_many_queues_and_tasks_pushes_no_worker_from_the_list(has_own_tag):
    nodes = await AuthNodes().start()
    await nodes.admin("PUT", "/v1/workers/other", description(queues=["mail"]))
    await nodes.admin("POST", "/v1/jobs", {"queue": "mail", "task": TASKS[0]})
    tasks, queues = [f"t{n}" for n in range(200)], [f"q{n}" for n in range(10)]
    for number in range(250):
        body = description(*[f"host:{number}"] * has_own_tag, queues=queues, tasks=tasks)
        for served in body["queues"]:
            served["own_queues"] = {tasks[0]: "home"}
        await nodes.admin("PUT", f"/v1/workers/w{number}", body)
    assert len((await nodes.admin("GET", "/v1/workers?limit=1000"))["workers"]) == 251
    assert (await nodes.admin("GET", "/v1/queues/mail"))["waiting_for_worker"] == {}


@pytest.mark.parametrize(
    ("path", "declaration"),
    [("/v1/tasks", tasks_of), ("/v1/schedules/declare", schedules_of)],
)
@virtual
async def test_equal_confirmation_costs_the_same_however_much_it_declares(path, declaration):
    nodes, costs = await AuthNodes().start(), []
    for size in (2, 100):
        body = declaration([f"n{size}-{number}" for number in range(size)])
        for _ in range(2):
            await nodes.admin("POST", path, body)
        with counted_lines() as count:
            reply = await nodes.admin("POST", path, body)
        assert [one["status"] for one in reply["results"][:size]] == ["unchanged"] * size
        costs.append(count[0])
    assert costs[1] <= 1.2 * costs[0]


@virtual
async def test_confirmation_costs_no_more_beside_many_queues_without_due_jobs():
    nodes, costs = await AuthNodes().start(), []
    for queues in (1, 500):
        later = {"type": "after", "delay_ms": 3_600_000}
        jobs = [{"queue": f"q{number}", "schedule": later} for number in range(queues)]
        await nodes.admin("POST", "/v1/jobs/batch", {"jobs": jobs})
        for _ in range(3):
            with counted_lines() as count:
                await nodes.admin("POST", "/v1/tasks", tasks_of())
        costs.append(count[0])
    assert costs[1] <= 1.2 * costs[0]


@virtual
async def test_repeated_confirmation_warns_of_unserved_tasks_as_they_are_now():
    nodes = await AuthNodes().start()

    async def unserved():
        reply = await nodes.admin("POST", "/v1/tasks", tasks_of())
        return [(one["queue"], one["task"]) for one in reply.get("unserved", ())]

    assert await unserved() == await unserved() == []
    await nodes.admin("POST", "/v1/jobs", {"queue": "mail", "task": TASKS[0]})
    assert await unserved() == [("mail", TASKS[0])]
    await nodes.admin("PUT", "/v1/workers/w", description(queues=["mail"]))
    assert await unserved() == []


@virtual
async def test_confirmation_notices_an_operators_edit_at_once():
    nodes = await AuthNodes().start()

    async def confirm(path, body):
        return (await nodes.admin("POST", path, body))["results"][0]

    for _ in range(3):
        await confirm("/v1/queues", LIMITS)
    await nodes.admin("PATCH", "/v1/queues/q", {"max_concurrency": 1})
    assert "an operator has changed" in (await confirm("/v1/queues", LIMITS))["detail"]
    path = "/v1/schedules/declare"
    for _ in range(3):
        before = await confirm(path, schedules_of())
    job = f"/v1/jobs/{before['job_id']}"
    await nodes.admin("PATCH", job, {"schedule": {**HOURLY, "interval_ms": 60_000}})
    assert (await confirm(path, schedules_of()))["description"] != before["description"]
    await nodes.admin("DELETE", job)
    assert (await confirm(path, schedules_of()))["status"] == "ended"


@virtual
async def test_quick_rollback_is_seen_by_both_versions():
    nodes = await AuthNodes().start()
    old = tasks_of(TASKS[:1], "1", versions=["shop@1"])
    new = tasks_of(TASKS[:1], "2", versions=["shop@2"])
    steps = [old, old, old, new, old, old, new, new]
    assert [(await statuses(nodes, "/v1/tasks", body))[0] for body in steps] == [
        *("created", "unchanged", "unchanged", "changed"),
        *("superseded", "superseded", "unchanged", "unchanged"),
    ]
    await nodes.admin("POST", "/v1/versions/shop@2/drain")
    assert await statuses(nodes, "/v1/tasks", old) == ["unchanged"]
    assert await statuses(nodes, "/v1/tasks", new) == ["superseded"]


@virtual
async def test_confirmations_that_reuse_a_result_keep_the_declaration_held():
    nodes = await AuthNodes().start()
    old, new = tasks_of(TASKS[:1], "1"), tasks_of(TASKS[:1], "2")
    await nodes.admin("POST", "/v1/tasks", old)
    for _ in range(3 * HOLD_S):
        await nodes.admin("POST", "/v1/tasks", new)
        await asyncio.sleep(0.5)
    assert await statuses(nodes, "/v1/tasks", old) == ["superseded"]


@virtual
async def test_dry_run_and_prune_are_decided_again_when_a_hold_has_just_ended():
    nodes = await AuthNodes().start()
    for fingerprint in "12":
        await nodes.admin("POST", "/v1/tasks", tasks_of(TASKS[:1], fingerprint))
    await asyncio.sleep(HOLD_S - 0.5)
    for field in ("dry_run", "prune"):
        body = tasks_of(TASKS[:1], "1", **{field: True})
        assert await statuses(nodes, "/v1/tasks", body) == ["superseded"]
    await asyncio.sleep(0.6)
    for field in ("dry_run", "prune"):
        body = tasks_of(TASKS[:1], "1", **{field: True})
        assert await statuses(nodes, "/v1/tasks", body) == ["changed"]


@virtual
async def test_result_of_one_key_is_not_given_to_another():
    nodes = await AuthNodes().start()
    worker = await nodes.create_key("worker", "work")
    tenant = await nodes.create_key("tenant", "work", queues=["mine"])
    kept = {"queues": [{"queue": "q", "app": "shop", "limits": {"archive_keep_ms": 86_400_000}}]}
    assert await statuses(nodes, "/v1/queues", kept, worker) == ["refused"]
    assert await statuses(nodes, "/v1/queues", kept) == ["created"]
    assert await statuses(nodes, "/v1/queues", kept) == ["unchanged"]
    assert (await nodes.ask(tenant, "POST", "/v1/queues", kept)).status == 403


@virtual
async def test_invalid_tasks_are_refused_each_time():
    nodes = await AuthNodes().start()
    requests = {
        "tasks[0]": ("POST", "/v1/claims", {"worker": "w", "tasks": [7]}),
        "queues[0].tasks[0]": ("PUT", "/v1/workers/w", description(tasks=[7])),
    }
    for field, request in [*requests.items()] * 2:
        reply = await nodes.ask(ADMIN, *request)
        assert (reply.status, reply.body["errors"][0]["field"]) == (400, field)
