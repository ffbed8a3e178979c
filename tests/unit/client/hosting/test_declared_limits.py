"""Named limits from an app's code to a node: deploys, keys, waits and every way to submit."""

import asyncio
import logging
from datetime import timedelta
from functools import partial

import pytest
from msgspec.structs import replace

from timeball.client import (
    App,
    Conflict,
    Every,
    InvalidRequest,
    LimitUse,
    NewJob,
    NewStep,
    NotFound,
    RateLimit,
    Worker,
    Workflow,
    current_execution,
)
from timeball.client.api import queues as queue_calls
from timeball.client.tasks.queues import queue_declarations
from timeball.client.testing import ImmediateCluster, RecordingCluster, VirtualCluster

MINUTE, HOUR = timedelta(minutes=1), timedelta(hours=1)


def rate(executions):
    return RateLimit(executions=executions, per_ms=60_000)


def release(executions=2, name="shop", max_concurrency=None):
    """One version of an app. `app.ran` has the customer of each run."""
    app = App(name)
    app.customers = app.limit(
        "tenant", max_concurrency=max_concurrency, rate_limit=rate(executions)
    )
    app.ran = []

    @app.task(name="sync", limits=[app.customers.per("customer").cost("cost")])
    async def sync(customer: str = "own", cost: int = 1) -> int:
        app.ran.append(customer)
        return cost

    app.sync = sync
    return app


@pytest.fixture
async def cluster(monkeypatch):
    monkeypatch.setattr(queue_calls, "_warned", set())
    async with VirtualCluster() as cluster:
        cluster.api = cluster.client()
        yield cluster


async def run_briefly(client, app, seconds=1):
    async with Worker(client, tasks=app):
        await asyncio.sleep(seconds)


async def declare(client, app, **flags):
    request = replace(queue_declarations(list(app.tasks.values()), only_used=False), **flags)
    return [result.status for result in await client.declare_queues(request)]


async def reasons(client, job):
    return [wait.reason for wait in (await client.execution(job.execution_id)).waiting_for_limits]


async def test_each_key_has_its_allowance_and_the_views_say_who_waits(cluster):
    api, app = cluster.api, release()
    jobs = await app.sync.aenqueue_many([("a",)] * 5 + [("b",)] * 3 + [("c",)])
    await run_briefly(api, app)
    assert sorted(app.ran) == ["a", "a", "b", "b", "c"]
    keys = [(key.key, key.waiting, key.used) async for key in api.limit_keys("tenant")]
    assert keys == [("a", 3, 2), ("b", 1, 2), ("c", 0, 1)]
    assert [(one.name, one.waiting) async for one in api.limits()] == [("tenant", 4)]
    views = [await api.job(job.job_id) for job in jobs[:5]]
    (wait,) = next(view.waiting_for_limits for view in views if view.state == "active")
    assert wait.text == f"Key 'a' of limit 'tenant' is at its rate limit until {wait.until_at}"
    queue = await api.queue("default")
    assert (queue.wait_reason.cause, queue.wait_reason.jobs) == ("key_at_rate", 4)


async def test_cost_that_can_never_fit_is_refused_unless_its_key_allows_more(cluster):
    api, app = cluster.api, release()
    await declare(api, app)
    await api.set_limit(app.customers.key("large"), rate_limit=rate(10**9))
    await api.set_limit(app.customers, key="small", rate_limit=rate(1))
    await app.sync.aenqueue("large", 10**8)
    for call in [("usual", 3), ("small", 2)]:
        with pytest.raises(InvalidRequest, match=r"limits\[0\].cost.*can never fit"):
            await app.sync.aenqueue(*call)
    with pytest.raises(InvalidRequest, match="3 can never fit"):
        await api.create(limits=["tenant"] * 3)


async def test_job_waits_for_an_undeclared_limit_and_its_submitter_is_warned(cluster, caplog):
    api = cluster.api
    job, _ = [await api.create(limits=["tokens"]) for _ in range(2)]
    await cluster.advance()
    assert not (await api.claim(worker="w")).executions
    assert caplog.text.count("nothing has declared limit 'tokens'") == 1
    assert await reasons(api, job) == ["undeclared"]
    assert not (await api.limit("tokens")).exists
    await api.set_limit("tokens", max_concurrency=1)
    assert len((await api.claim(worker="w", max_executions=2, wait_ms=100)).executions) == 1
    with pytest.raises(Conflict, match="no code declares"):
        await api.clear_limit("tokens")


async def test_pause_and_hold_stop_one_key_until_they_end(cluster):
    api, app = cluster.api, release()
    await declare(api, app)
    await api.pause_limit("tenant", key="paused")
    await api.set_limit("tenant", key="paused", max_concurrency=1)
    assert (await api.clear_limit("tenant", key="paused")).paused
    await api.hold_limit(app.customers.key("held"), HOUR)
    await api.hold_limit(app.customers.key("held"), MINUTE)
    await api.hold_limit("tenant", MINUTE, key="brief")
    jobs = await app.sync.aenqueue_many([("paused",), ("held",), ("brief",), ("other",)])
    await run_briefly(api, app, 61)
    assert app.ran == ["other", "brief"]
    assert [await reasons(api, job) for job in jobs] == [["paused"], ["held"], [], []]
    for key in ("paused", "held"):
        await api.resume_limit("tenant", key=key)
    await run_briefly(api, app)
    assert len(app.ran) == 4
    with pytest.raises(NotFound, match="no limit is named"):
        await api.hold_limit("tennant", MINUTE)


async def test_deploys_keep_what_was_set_for_keys(cluster):
    api, keys = cluster.api, ["", "a", "a/b ?", "x" * 255]
    await declare(api, release(max_concurrency=1))
    for key in keys:
        await api.set_limit("tenant", key=key, rate_limit=rate(9))
    assert await declare(api, release(3, max_concurrency=4), force=True) == ["changed"]
    listed = [one async for one in api.limit_keys("tenant", overridden=True, page_size=1)]
    assert listed == [await api.limit("tenant", key=key) for key in keys]
    assert {(one.rate_limit, one.max_concurrency) for one in listed} == {(rate(9), 4)}
    assert (await api.clear_limit("tenant", key="a")).rate_limit == rate(3)


async def test_old_worker_does_not_undo_a_new_allowance_but_a_rollback_does(cluster, caplog):
    api = cluster.api
    async with Worker(api, tasks=release(1)):
        await asyncio.sleep(1)
        await run_briefly(api, release(2), seconds=150)
        assert (await api.limit("tenant")).rate_limit == rate(2)
        await asyncio.sleep(140)
        assert (await api.limit("tenant")).rate_limit == rate(1)
    (warning,) = [each.message for each in caplog.records if each.levelno >= logging.WARNING]
    assert warning.startswith("limit 'tenant' is not as declared: a later deploy")


async def test_second_app_cannot_change_a_limit_that_the_first_holds(cluster):
    api = cluster.api
    assert await declare(api, release(1)) == ["created"]
    assert await declare(api, release(1, "blog")) == ["unchanged"]
    assert await declare(api, release(2, "blog")) == ["refused"]
    await asyncio.sleep(121)
    assert await declare(api, release(2, "blog")) == ["changed"]
    assert await declare(api, release(2, "blog"), limits=(), prune=True) == ["undeclared"]
    assert (await api.limit("tenant")).declared_by == "blog"


async def test_limits_travel_through_schedules_workflows_children_and_reruns(cluster):
    api, app = cluster.api, release(100)
    app.sync.declare_schedule("declared", Every(HOUR), "declared")

    @app.task(name="tick", schedule=Every(HOUR), limits=[app.customers.per("customer")])
    def tick(customer: str = "periodic") -> None: ...

    @app.task(name="parent")
    async def parent() -> None:
        await current_execution().call("child", app.sync.step("child"))
        current_execution().follow_up(app.sync.step("follow-up"))

    await app.sync.aput_schedule("put", Every(HOUR), "old")
    await app.sync.aput_schedule("put", Every(HOUR), "put")
    await Workflow(app.sync.step("step")).submit(api)
    await api.create_workflow({"a": NewStep(queue="q", limits=[app.customers.key("plain step")])})
    await api.create_many([NewJob(queue="q", limits=[app.customers.key("batch")])])
    await api.put_job("run", schedule=Every(HOUR), steps=Workflow(app.sync.step("run")).steps)
    await parent.aenqueue()
    original = await app.sync.aenqueue("rerun")
    await run_briefly(api, app)
    await api.rerun(original.job_id, {"cost": 2})
    keys = sorted([use.key async for job in api.jobs() for use in job.limits])
    assert keys == [
        *("batch", "child", "declared", "follow-up", "periodic", "plain step", "put"),
        *("rerun", "rerun", "step"),
    ]
    (step,) = (await api.job_by_name("run")).steps.values()
    assert step["limits"] == [{"name": "tenant", "key": "run"}]


async def test_edited_and_rerun_jobs_wait_for_their_new_customer(cluster):
    api, app = cluster.api, release(100)
    done = await app.sync.aenqueue("acme")
    await run_briefly(api, app)
    await api.pause_limit("tenant", key="paused")
    edited = await app.sync.aenqueue("acme")
    payload = {"task": "sync", "args": {"customer": "paused", "cost": 3}}
    assert (await api.update_job(edited.job_id, payload=payload)).warnings == []
    rerun = await api.rerun(done.job_id, {"customer": "paused", "cost": 3})
    assert rerun.warnings == []
    await run_briefly(api, app)
    assert app.ran == ["acme"]
    for job in edited, rerun:
        assert (await api.job(job.job_id)).limits == (LimitUse("tenant", "paused", 3),)
    with pytest.raises(InvalidRequest, match="can never fit"):
        await api.update_job(edited.job_id, payload={"task": "sync", "args": {"cost": 101}})
    await api.update_job(edited.job_id, payload={"task": "sync", "args": {}})
    await run_briefly(api, app)
    assert app.ran == ["acme", "own"]


async def test_edit_keeps_computed_and_chosen_keys_with_a_warning(cluster):
    api, app = cluster.api, release(100)

    @app.task(name="fetch", limits=[app.customers.per(lambda customer: customer.upper())])
    async def fetch(customer: str) -> None: ...

    await run_briefly(api, app)
    chosen = app.sync.with_options(limits=[app.customers.key("A")])
    for task, name in (fetch, "fetch"), (chosen, "sync"):
        job = await task.aenqueue("a")
        changed = await api.update_job(
            job.job_id, payload={"task": name, "args": {"customer": "b"}}
        )
        assert "cannot derive the key and cost of limit 'tenant'" in changed.warnings[0]
        assert (await api.job(job.job_id)).limits == (LimitUse("tenant", "A"),)


async def test_edited_and_rerun_jobs_join_the_batch_of_their_new_item(cluster):
    api, app, calls = cluster.api, App("search"), []

    @app.batch(name="add", size=5, wait=timedelta(seconds=0.1), per="index")
    async def add(items: list[dict[str, str]]) -> None:
        calls.append([item["index"] for item in items])

    done = await add.aenqueue({"index": "books"})
    await run_briefly(api, app)
    edited, _ = [await add.aenqueue({"index": "books"}) for _ in range(2)]
    args = {"items": {"index": "films"}}
    await api.update_job(edited.job_id, payload={"task": "add", "args": args})
    await api.rerun(done.job_id, args)
    await run_briefly(api, app)
    assert sorted(calls) == [["books"], ["books"], ["films", "films"]]


async def test_plain_key_of_a_sensitive_limit_is_refused(cluster):
    api, app = cluster.api, release()
    partner = app.limit("partner", max_concurrency=1, sensitive=True)
    await declare(api, app)
    digest = (await api.pause_limit(partner.key("secret"))).key
    for call in api.resume_limit, api.pause_limit, api.limit, partial(api.hold_limit, until=HOUR):
        with pytest.raises(InvalidRequest, match="SHA-256 digest"):
            await call("partner", key="secret")
    assert not (await api.resume_limit("partner", key=digest)).paused


def test_inline_fixtures_enforce_limits_and_move_the_clock_past_them():
    app = release(1)
    with ImmediateCluster() as cluster:
        start = cluster.now
        jobs = app.sync.enqueue_many([("a",), ("a",), ("b",)])
        assert sorted(app.ran) == ["a", "b"]
        assert [job.result() for job in jobs] == [1, 1, 1]
        assert MINUTE <= cluster.now - start < MINUTE * 1.01
    with RecordingCluster() as cluster:
        job = app.sync.enqueue("c")
        app.sync.enqueue("c")
        assert cluster.client().job(job.job_id).limits == (LimitUse("tenant", "c"),)
        cluster.run_until_idle()
        assert app.ran.count("c") == 2
