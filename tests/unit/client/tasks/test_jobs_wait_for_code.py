"""A job whose arguments do not fit a worker's function waits for a worker with other code."""

import asyncio
from datetime import timedelta

import pytest

from timeball.client import App, Every, RateLimit, TaskFailed, Worker, Workflow, current_execution
from timeball.client.testing import VirtualCluster

SECOND, MINUTE = timedelta(seconds=1), timedelta(minutes=1)


def old_code(**options):
    app = App("mail", queue="mail", **options)

    @app.task(name="send")
    async def send(to: str) -> str:
        return f"old {to}"

    return send


def new_code(**options):
    app = App("mail", queue="mail", **options)

    @app.task(name="send")
    async def send(to: str, subject: str = "") -> str:
        await current_execution().sleep("pause", timedelta(minutes=10) if to == "later" else 0)
        return f"new {to} {len(subject)}"

    return send


@pytest.fixture
async def cluster():
    async with VirtualCluster() as cluster:
        yield cluster


def worker(cluster, *tasks, **options):
    return Worker(cluster.client(), tasks=tasks, **options)


async def outcomes(cluster, job):
    view = await cluster.client().execution(job.execution_id)
    return [attempt.outcome for attempt in view.attempts]


async def test_job_with_a_new_argument_is_declined_once_and_runs_on_new_code(cluster):
    client, new = cluster.client(), new_code()
    async with worker(cluster, old_code()), worker(cluster, old_code()):
        job = await new.submit(client, "ann", "hi")
        await cluster.advance(10 * MINUTE)
        assert await (await new.submit(client, "bob")).result() == "old bob"
        assert await outcomes(cluster, job) == ["released"]
        queue = await client.queue("mail")
        assert queue.declined == {"send.subject: unknown field": 1}
        assert queue.wait_reason.stuck
        assert "understands the arguments of 1 job (send.subject" in queue.wait_reason.text
        assert (await client.findings()).findings[0].title == "Queue mail is stuck"
        async with worker(cluster, new):
            assert await job.result() == "new ann 2"
    view = await client.execution(job.execution_id)
    assert (view.attempts_used, view.attempts[0].message) == (1, "send.subject: unknown field")
    assert (await client.queue("mail")).declined == {}


async def test_waiting_claim_of_new_code_gets_a_declined_job_at_once(cluster):
    async with worker(cluster, old_code()):
        await cluster.advance(SECOND / 10)
        async with worker(cluster, new := new_code()):
            await cluster.advance(SECOND / 10)
            job, began_ms = await new.submit(cluster.client(), "ann", "hi"), cluster.now_ms
            await job.result()
            assert cluster.now_ms - began_ms < 500
    assert (await outcomes(cluster, job))[0] == "released"


async def test_job_that_no_code_understands_dies_after_its_wait(cluster):
    old, errors = old_code(wait_for_worker=5 * MINUTE), []
    old.on_failure(lambda run: errors.append(str(run.error)))
    async with worker(cluster, old):
        job, began_ms = await new_code().submit(cluster.client(), "ann", "hi"), cluster.now_ms
        with pytest.raises(TaskFailed, match=r"InvalidArguments: send\.subject: unknown field"):
            await job.result(wait_ms=10 * MINUTE)
        assert 300_000 < cluster.now_ms - began_ms < 330_000
        assert await outcomes(cluster, job) == ["released", *["failed"] * 5]
        assert len(errors) == 1
        await cluster.client().replay([job.execution_id])
        await cluster.advance(MINUTE)
        assert (await outcomes(cluster, job))[6:] == ["released"]


async def test_job_outwaits_its_limit_while_new_code_is_busy(cluster):
    client, new, free = cluster.client(), new_code(), asyncio.Event()

    @new.app.task(name="block")
    async def block() -> None:
        await free.wait()

    async with worker(cluster, new.app, concurrency=1, prefetch=0):
        await block.submit(client)
        async with worker(cluster, old_code(wait_for_worker=MINUTE)):
            await cluster.advance(SECOND)
            job = await new.submit(client, "ann", "hi")
            await cluster.advance(5 * MINUTE)
            assert (await client.queue("mail")).declined == {}
            free.set()
            assert await job.result() == "new ann 2"


async def test_wait_of_zero_fails_at_once(cluster):
    async with worker(cluster, old_code(wait_for_worker=timedelta(0))):
        job = await new_code().submit(cluster.client(), "ann", "hi")
        await cluster.advance(MINUTE)
    assert await outcomes(cluster, job) == ["failed"] * 5


@pytest.mark.parametrize("burst", [None, 1])
async def test_declined_job_takes_nothing_from_a_rate_limit_or_a_key(cluster, burst):
    client, new = cluster.client(), new_code(concurrency_key="one")
    rate = RateLimit(executions=1, per=10 * MINUTE, burst=burst)
    await client.update_queue("mail", rate_limit=rate, max_concurrency_per_key=1)
    await new.submit_many(client, [("ann", "hi")] * 3)
    job = await new.submit(client, "bob")
    async with worker(cluster, old_code()):
        assert await job.result(wait_ms=5_000) == "old bob"


async def test_missing_argument_waits_and_keywords_take_anything(cluster):
    app, client = App("mail", queue="mail"), cluster.client()

    @app.task(name="send")
    async def strict(to: str, subject: str, **others: int) -> str:
        return f"strict {others}"

    async with worker(cluster, strict):
        job = await old_code().submit(client, "ann")
        assert await (await strict.submit(client, "bob", "hi", n=1)).result() == "strict {'n': 1}"
        await cluster.advance(MINUTE)
        declined = (await client.queue("mail")).declined
        assert declined == {"send.subject: required field is missing": 1}
        async with worker(cluster, old_code()):
            assert await job.result() == "old ann"


async def test_suspended_run_waits_out_a_rollback(cluster):
    async with worker(cluster, new := new_code()):
        job = await new.submit(cluster.client(), "later", "hi")
        await cluster.advance(MINUTE)
    async with worker(cluster, old_code()):
        await cluster.advance(30 * MINUTE)
    async with worker(cluster, new):
        assert await job.result() == "new later 2"
    assert (await cluster.client().execution(job.execution_id)).attempts_used == 1


async def test_children_steps_follow_ups_schedules_and_stored_arguments_wait(cluster):
    client, new, app = cluster.client(), new_code(), App("other", queue="other")

    @app.task(name="parent")
    async def parent() -> str:
        run = current_execution()
        run.follow_up(new.step("follow-up", "hi"))
        return await run.call("child", new.step("child", "hi"))

    @app.task(name="subject")
    async def subject() -> str:
        return "hello"

    async with worker(cluster, app), worker(cluster, old_code()):
        job = await parent.submit(client)
        stored = await new.submit(client, "large", "x" * 200_000)
        first = subject.step()
        flow = await Workflow(first, new.step("step", first.output)).submit(client)
        await new.aput_schedule("often", Every(4 * MINUTE), "a", "")
        await cluster.advance(5 * MINUTE)
        assert sum((await client.queue("mail")).declined.values()) == 4
        async with worker(cluster, new):
            assert await stored.result() == "new large 200000"
            assert await job.result() == "new child 2"
            await flow.result()
            await cluster.advance(SECOND)
    assert {x.state async for x in client.executions(queue="mail")} == {"succeeded", "scheduled"}
    assert (await client.queue("mail")).ready == 0


def test_wait_must_be_a_timedelta():
    with pytest.raises(TypeError, match="wait_for_worker takes a timedelta"):
        old_code(wait_for_worker=60)
