"""Headers and `before_enqueue` hooks, on every path that creates a task's job."""

import asyncio
import contextvars
from datetime import date

import pytest
from opentelemetry import trace

from support.tasks import hooked
from timeball.client import (
    App,
    Every,
    KeyReused,
    Retry,
    TaskFailed,
    Worker,
    Workflow,
    current_execution,
    otel,
    task,
)
from timeball.client.messages import NewJob
from timeball.client.testing import VirtualCluster

TENANT = {"tenant": "acme"}
request_id = contextvars.ContextVar("request_id")


@pytest.fixture
async def client():
    async with VirtualCluster(patience_s=60) as cluster:
        yield cluster.client()


@task
async def leaf(day: date | None = None) -> dict[str, str]:
    return dict(current_execution().headers)


async def stored_headers(client, of):
    return [job.payload.get("headers", {}) async for job in client.jobs(task=of.name)]


def in_trace(number):
    return trace.use_span(trace.NonRecordingSpan(trace.SpanContext(number, 1, False)))


@pytest.mark.parametrize(
    "parent",
    [hooked.in_loop, hooked.in_thread, pytest.param(hooked.in_process, marks=pytest.mark.slow)],
    ids=lambda parent: parent.__qualname__,
)
async def test_a_task_reads_its_headers_and_passes_them_to_the_jobs_it_enqueues(client, parent):
    async with Worker(client, tasks=list({parent, hooked.in_loop})):
        job = await parent.with_options(headers=TENANT).submit(client, "enqueue")
        assert await job.result() == TENANT
    assert [one.payload["headers"] async for one in client.jobs()] == [TENANT] * 2


async def test_steps_and_follow_ups_inherit_headers_and_the_trace_but_no_internal_header(client):
    @task
    async def today() -> date:
        return date(2030, 1, 1)

    @task
    async def fork(day: object) -> dict[str, str]:
        context = current_execution()
        assert "timeball-outputs" in context.payload["headers"]
        context.follow_up(leaf.step(), NewJob(payload=leaf.envelope()))
        context.add_steps(leaf.with_options(headers={"tenant": "other"}).step())
        return dict(context.headers)

    workflow = Workflow(fork.with_options(headers=TENANT).step(today.step().output))
    async with Worker(client, tasks=[today, fork, leaf], middleware=[otel.trace_handler]):
        with in_trace(0xABC):
            run = await workflow.submit(client)
        assert await run.result() == TENANT
    children = await stored_headers(client, leaf)
    assert [int(one.pop("traceparent").split("-")[1], 16) for one in children] == [0xABC] * 3
    assert sorted(children, key=str) == [TENANT, TENANT, {"tenant": "other"}]


@pytest.mark.parametrize(
    ("headers", "error"),
    [
        ({"user": 7}, "must be a string, got int"),
        ({"a b": "c"}, "a header's name is"),
        ({"timeball-outputs": "{}"}, "is reserved"),
        ({"traceparent": "x"}, "is reserved"),
        ({"big": "é" * 2_048}, "at most 32 of 4096 bytes"),
        ({str(n): "" for n in range(33)}, "33 headers"),
        ({"name": "\ud800"}, "not valid Unicode"),
        ("tenant", "must be a dict"),
    ],
)
async def test_invalid_headers_are_refused_from_options_and_from_hooks(headers, error):
    with pytest.raises((TypeError, ValueError), match=error):
        leaf.with_options(headers=headers)
    other = task(leaf.function)
    other.before_enqueue(lambda job: setattr(job, "headers", headers))
    with pytest.raises((TypeError, ValueError), match=error):
        Workflow(other.step()).submit(object())


async def test_a_repeat_with_other_headers_is_a_duplicate(client):
    statuses = []
    for headers in ({"request": "1"}, {"request": "2"}, {}):
        call = leaf.with_options(headers=headers)
        job = await call.with_options(idempotency_key="job").submit(client)
        [batched] = await client.create_many([NewJob(payload=call.envelope(), idempotency_key="b")])
        run = await Workflow(call.step()).submit(client, idempotency_key="workflow")
        statuses.append({job.status, batched.status, run.status})
    assert statuses == [{"created"}, {"duplicate"}, {"duplicate"}]
    assert await stored_headers(client, leaf) == [{"request": "1"}] * 3
    with pytest.raises(KeyReused):
        await leaf.with_options(idempotency_key="job", headers=TENANT).submit(client, date.min)


async def test_the_key_of_an_earlier_client_still_covers_the_headers_of_its_payload(client):
    payload = {"task": "fetch", "args": {}, "headers": {"accept": "text/csv"}}
    await client.create(payload=payload, idempotency_key="k")
    assert (await client.create(payload=payload, idempotency_key="k")).status == "duplicate"
    with pytest.raises(KeyReused):
        await client.create(payload={**payload, "headers": {}}, idempotency_key="k")


async def test_a_declared_schedule_has_no_headers_of_the_request_that_submits_it(client):
    periodic = task(schedule=Every(interval_ms=60_000))(leaf.function)
    periodic.before_enqueue(lambda job: job.headers.update(request="1"))
    client._middleware = (otel.trace_create,)
    with in_trace(1):
        await periodic.with_options(headers=TENANT).submit(client)
    assert await stored_headers(client, periodic) == [{}]


@pytest.mark.parametrize("hook_is_async", [False, True])
@pytest.mark.parametrize("parent_is_async", [False, True])
async def test_before_enqueue_runs_once_for_each_job_on_every_path(
    client, hook_is_async, parent_is_async
):
    app, seen, loop = App("shop"), [], asyncio.get_running_loop()
    child = app.task(priority=7)(leaf.function)

    def plain(job):
        assert (job.task.name, job.options.priority) == (child.name, 7)
        seen.append(job.arguments["day"].day)
        job.headers["request"] = request_id.get()

    def blocking(job):
        with pytest.raises(RuntimeError, match="no running event loop"):  # as the ORM requires
            asyncio.get_running_loop()
        plain(job)

    async def awaiting(job):
        assert asyncio.get_running_loop() is loop
        await asyncio.sleep(0)
        plain(job)

    def add():
        token = request_id.set("r")
        current_execution().follow_up(child.step(date(2030, 1, 5)))
        current_execution().add_steps(child.step(date(2030, 1, 6)))
        request_id.reset(token)

    async def add_async():
        add()

    app.before_enqueue(awaiting if hook_is_async else blocking)
    parent = task(add_async if parent_is_async else add)
    workflow = Workflow(child.step(date(2030, 1, 4)))
    async with Worker(client, tasks=[parent]):
        request_id.set("r")
        await child.submit(client, date(2030, 1, 1))
        await child.submit_many(client, [(date(2030, 1, 2),), {"day": date(2030, 1, 3)}])
        await workflow.submit(client)
        await (await parent.submit(client)).result()
    assert seen == [1, 2, 3, 4, 5, 6]
    assert await stored_headers(client, child) == [{"request": "r"}] * 6


async def test_a_hook_that_raises_refuses_the_whole_call(client):
    child = task(leaf.function)

    @child.before_enqueue
    def refuse(job):
        if job.arguments:
            raise PermissionError("no days")

    @task(retry=Retry(max_attempts=1))
    async def parent():
        current_execution().follow_up(child.step(), child.step(date.min))

    with pytest.raises(PermissionError):
        await child.submit_many(client, [(), (date.min,)])
    async with Worker(client, tasks=[parent]):
        with pytest.raises(TaskFailed, match="no days"):
            await (await parent.submit(client)).result()
    assert await stored_headers(client, child) == []
