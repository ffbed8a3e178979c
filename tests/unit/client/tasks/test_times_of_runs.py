"""A run of a schedule passes its time on to its children, its steps and its copies."""

import asyncio
import re
from datetime import UTC, date, datetime, timedelta

import pytest

from support.archive.history_nodes import history_nodes  # noqa: F401
from support.raft_harness import virtual
from timeball import App, Cron, Ending, NonRetryable, Workflow, current_execution
from timeball.client import Conflict, Failure, Retry, Success, Worker
from timeball.client.runners.attempt import environment, headers

START = datetime(2026, 11, 27, 12, tzinfo=UTC)
NIGHTLY = Cron("30 0 * * *", "Europe/Berlin")  # in UTC, that is the day before
THE_29TH = "2026-11-28T23:30:00.000Z"

pytestmark = pytest.mark.timeball(start=START, raise_errors=False)


def period() -> tuple[int | None, int]:
    """Return the current run's period, as days of the month in its zone."""
    run = current_execution()
    until, since = run.scheduled_at_local, run.previous_success_at
    return since and since.astimezone(until.tzinfo).day, until.day


def worker(cluster, *tasks) -> Worker:
    return Worker(cluster.client(), tasks=list(tasks), lease_ms=3_600_000, wait_ms=60_000)


async def of_the_29th(client, task: str):
    (found,) = [x async for x in client.executions(task=task) if x.scheduled_at == THE_29TH]
    return found


async def test_children_and_copies_are_for_the_day_of_their_run(timeball_cluster):
    cluster, app, seen = timeball_cluster, App("etl"), []

    @app.task(name="row")
    async def row() -> None:
        seen.append(period())

    @app.task(name="load")
    async def load() -> None:
        await current_execution().call("row", row.step())

    @app.task(name="nightly", schedule=NIGHTLY)
    async def nightly() -> None:
        await current_execution().sleep("a day later", timedelta(hours=23, minutes=45))
        await current_execution().call("load", load.step())

    client = cluster.client()
    async with worker(cluster, nightly, load, row):
        await cluster.advance(days=3)
        assert seen == [(None, 28), (28, 29)]
        run, child = await of_the_29th(client, "nightly"), await of_the_29th(client, "load")
        await client.pause_job(run.job_id)
        await cluster.advance(days=1)
        seen.clear()
        await client.continue_execution(run.execution_id, from_checkpoint="load")
        await client.rerun(child.job_id)
        copy = await client.rerun(run.execution_id)
        await cluster.advance(days=1)
        await client.rerun(copy.job_id)
        await cluster.advance(days=1)
    assert seen == [(28, 29)] * 4
    shown = await client.execution(copy.execution_id)
    assert (shown.scheduled_at, shown.time_zone) == (THE_29TH, "Europe/Berlin")
    assert (shown.previous_success_at, shown.origin) == ("2026-11-27T23:30:00.000Z", None)


async def test_the_rerun_that_a_refused_retry_advises_is_for_that_day(timeball_cluster):
    cluster, app, seen = timeball_cluster, App("etl"), []

    @app.task(name="nightly", schedule=NIGHTLY)
    async def nightly() -> None:
        seen.append(period())

    client = cluster.client()
    async with worker(cluster, nightly):
        await cluster.advance(days=4)
        with pytest.raises(Conflict) as refusal:
            await client.retry_execution((await of_the_29th(client, "nightly")).execution_id)
        await client.rerun(re.search(r"job rerun ([\d-]+)", str(refusal.value))[1])
        await cluster.advance(days=1)
    # The copy is no success of the schedule, whose next run follows that of the 1st.
    assert seen == [(None, 28), (28, 29), (29, 30), (30, 1), (28, 29), (1, 2)]


async def test_the_rerun_of_a_run_that_never_began_follows_the_success_before_it(timeball_cluster):
    cluster, app, seen = timeball_cluster, App("etl"), []

    @app.task(name="nightly", schedule=NIGHTLY)
    async def nightly() -> None:
        seen.append(period())

    client = cluster.client()
    async with worker(cluster, nightly):
        await cluster.advance(days=1)
    await cluster.advance(days=1)
    missed = await of_the_29th(client, "nightly")
    await client.cancel_execution(missed.execution_id)
    async with worker(cluster, nightly):
        await cluster.advance(days=2)
        await client.rerun(missed.execution_id)
        await cluster.advance(minutes=1)
    assert seen == [(None, 28), (28, 30), (30, 1), (28, 29)]


async def test_children_steps_and_copies_of_a_repeat_are_for_its_day(timeball_cluster):
    cluster, app, seen, endings = timeball_cluster, App("etl"), [], []

    @app.task
    async def report(ending: Ending) -> None:
        endings.append(ending.scheduled_at)

    @app.task
    async def load() -> None:
        seen.append(period())

    @app.task(name="nightly", schedule=NIGHTLY, on_end=report)
    async def nightly() -> None:
        await current_execution().call("load", load.step())
        current_execution().add_steps(load.step())

    client, day = cluster.client(), date(2026, 11, 29)
    async with worker(cluster, nightly, load, report):
        await cluster.advance(days=4)
        job_id = (await of_the_29th(client, "nightly")).job_id
        seen.clear()
        endings.clear()
        (repeat,) = (await client.backfill_job(job_id, start=day, until=day, again=True)).created
        await cluster.advance(minutes=1)
        await client.rerun(repeat)
        await client.continue_execution(repeat, from_checkpoint="load")
        await cluster.advance(minutes=1)
    assert seen == [(28, 29)] * 6
    assert endings == [datetime.fromisoformat(THE_29TH)] * 3


def test_an_enqueued_job_and_a_copy_of_the_schedule_have_their_own_time(timeball_recording):
    cluster, app, seen = timeball_recording, App("etl"), []

    @app.task
    def later() -> None:
        run = current_execution()
        seen.append((run.previous_success_at, run.scheduled_at))

    @app.task(name="nightly")
    def nightly() -> None:
        later.function()
        later.with_options(delay=timedelta(hours=1)).enqueue()

    job_id = nightly.put_schedule("nightly", NIGHTLY).job_id
    cluster.advance(days=2)
    assert seen[-1] == (None, datetime(2026, 11, 29, 0, 30, tzinfo=UTC))
    cluster.client().rerun(job_id)
    cluster.run_due()
    assert seen[-1] == (None, cluster.now)


def test_steps_their_children_and_endings_have_the_day_of_a_copy(timeball_recording):
    cluster, app, seen, endings = timeball_recording, App("etl"), [], []

    @app.task
    def report(ending: Ending) -> None:
        endings.append(ending.scheduled_at)

    @app.task(on_end=report)
    def row() -> None:
        seen.append(period())

    @app.task(name="load", on_end=report)
    async def load() -> None:
        seen.append(period())
        await current_execution().call("row", row.step())

    @app.task(name="nightly", on_end=report)
    def nightly() -> None:
        current_execution().add_steps(load.with_options(delay=timedelta(minutes=5)).step())

    nightly.put_schedule("nightly", NIGHTLY)
    cluster.advance(days=4)
    client = cluster.client()
    run, step = [
        next(x for x in client.executions(task=name) if x.scheduled_at == THE_29TH)
        for name in ("nightly", "load")
    ]
    seen.clear()
    endings.clear()
    client.rerun(run.execution_id)
    client.rerun(step.job_id)
    cluster.advance(hours=1)
    assert set(seen) == {(28, 29)}
    assert endings == [datetime.fromisoformat(THE_29TH)] * 5


async def test_the_child_of_a_scheduled_workflows_step_keeps_its_day_in_a_retry(timeball_cluster):
    cluster, app, seen = timeball_cluster, App("etl"), []

    @app.task
    async def row() -> None:
        seen.append(period())
        if len(seen) == 2:
            raise NonRetryable("no file")

    @app.task(name="load", retry=Retry(1))
    async def load() -> None:
        await current_execution().call("row", row.step())

    client = cluster.client()
    await client.put_job("flow", schedule=NIGHTLY, steps=Workflow(load.step()).steps)
    async with worker(cluster, load, row):
        await cluster.advance(days=3)
        await client.retry_workflow((await of_the_29th(client, "load")).workflow_id)
        await cluster.advance(minutes=1)
    assert seen == [(None, 28), (28, 29), (28, 30), (28, 29)]


@virtual
async def test_a_command_gets_the_day_of_a_run_in_the_archive(history_nodes):  # noqa: F811
    nodes = history_nodes(keep=0)
    client = await nodes.ready()
    await client.put_job("tick", queue="mail", retry=Retry(1), schedule=Cron("* * * * *"))
    first, second = await nodes.finish(2)
    await client.pause_job(first.partition("-")[0])
    await asyncio.sleep(200)
    assert not nodes.in_memory(second)
    copy = await client.rerun(second)
    await client.update_job(copy.job_id, priority=7, tags=["fixed"])
    since_ms, until_ms = first.partition("-")[2], second.partition("-")[2]

    async def claim():
        (lease,) = (await client.claim(worker="w", queue="mail", wait_ms=1_000)).executions
        told = environment(lease)
        assert told["TIMEBALL_PREVIOUS_SUCCESS_MS"] == since_ms
        assert told["TIMEBALL_NOMINAL_MS"] == headers(lease)["Timeball-Nominal-Ms"] == until_ms
        assert lease.time_zone == "UTC"
        return lease.execution_id, lease.token

    await client.fail([Failure(*await claim())])
    await asyncio.sleep(1)
    assert not nodes.in_memory(copy.execution_id)
    await client.replay(copy.execution_id)
    await client.complete([Success(*await claim())])
    await asyncio.sleep(1)
    await client.rerun(copy.job_id)
    await client.continue_execution(second)
    await client.complete([Success(*await claim()) for _ in range(2)])
    span = {"start": int(until_ms), "until": int(until_ms)}
    (repeat,) = (await client.backfill_job(second.partition("-")[0], **span, again=True)).created
    await client.complete([Success(*await claim())])
    await asyncio.sleep(1)
    assert not nodes.in_memory(repeat)
    await client.rerun(repeat)
    await claim()
