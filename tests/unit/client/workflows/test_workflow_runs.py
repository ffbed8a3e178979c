"""Composed workflows and follow-ups, run by a worker in the virtual cluster."""

import asyncio
import pickle
import re
from datetime import date, timedelta

import pytest
from pydantic import BaseModel

from support.tasks import composed
from support.tasks.composed import fail, square, total
from timeball.client import (
    After,
    Conflict,
    Cron,
    InvalidRequest,
    NewJob,
    NewStep,
    NotFound,
    Retry,
    Worker,
    Workflow,
    WorkflowFailed,
    current_execution,
    task,
)
from timeball.client.testing import VirtualCluster


class Report(BaseModel):
    day: date
    sums: dict[int, int]


@task
def report(day: date, first: int, others: list[int]) -> Report:
    return Report(day=day, sums=dict(enumerate([first, *others])))


@task
async def publish(made: Report) -> str:
    return f"{current_execution().step.name} {made.day:%d} {made.sums}"


@task
async def note(number: int | None) -> str:
    context = current_execution()
    parents = context.client.parent_results(context.execution_id, page_size=1)
    return f"{number} {[(each.state, each.error) async for each in parents]}"


pytestmark = pytest.mark.timeball(tasks=[square, total, fail, report, publish, note])


async def test_typed_results_flow_between_workflow_steps(timeball_cluster):
    a, b, c = (square.step(n) for n in (2, 3, 4))
    made = report.step(date(2026, 1, 2), b.output, [c.output, a.output, b.output])
    delayed = publish.with_options(schedule=After(timedelta(hours=1))).step(made.output)
    client = timeball_cluster.client()
    run = await Workflow(delayed).submit(client)
    with pytest.raises(TimeoutError, match="1 scheduled"):
        await run.result(wait_ms=60_000)
    assert await run.result() == "publish 02 {0: 9, 1: 16, 2: 4, 3: 9}"
    assert timeball_cluster.now.hour == 1
    assert (await (await Workflow(made).submit(client)).result()).day == date(2026, 1, 2)


def test_sync_client_submits_a_step_group_and_reads_and_lists_workflows(timeball_sync_cluster):
    client = timeball_sync_cluster.client()
    flow = Workflow((square.step(n) for n in range(1_100)), name="squares")
    run = flow.submit(client, idempotency_key="k")
    again = flow.submit(client, idempotency_key="k")
    assert (run.status, again.status, again.workflow_id) == (
        "created",
        "duplicate",
        run.workflow_id,
    )
    timeball_sync_cluster.run_until_idle()
    assert flow.result(client, run.workflow_id, wait_ms=0) == [n * n for n in range(1_100)]
    assert len(client.workflow(run.workflow_id, max_steps=1_001).steps) == 1_001
    empty = Workflow(total.step([])).submit(client)
    assert empty.result() == 0
    assert [one.name for one in client.workflows(page_size=1)] == ["", "squares"]
    assert [one.workflow_id for one in client.workflows(name="squares")] == [run.workflow_id]
    with pytest.raises(NotFound, match="no step 'square'"):
        flow.result(client, empty.workflow_id)


async def test_failed_step_triggers_failure_and_cleanup_steps_and_keeps_its_traceback(
    timeball_cluster,
):
    good, bad = square.step(3), fail.step("no disk")
    flow = Workflow(
        total.step([good.output, bad.output]),
        note.step(good.output).after(bad, when="always").labelled("clean-up"),
        note.step(bad.output).after(when="failure").labelled("alert"),
        square.step(bad.output).after(when="always").labelled("strict"),
    )
    client = timeball_cluster.client()
    run = await flow.submit(client)
    with pytest.raises(WorkflowFailed, match=r"(?s)'fail' is dead.*raise NonRetryable") as caught:
        await run.result()
    assert set(pickle.loads(pickle.dumps(caught.value)).steps) == {"fail", "square:strict"}
    steps = (await client.workflow(run.workflow_id)).steps
    assert (steps["total"].state, steps["total"].reason) == ("skipped", "parent_failed:fail")
    assert (
        steps["note:clean-up"].result == "9 [('succeeded', ''), ('dead', 'NonRetryable: no disk')]"
    )
    assert steps["note:alert"].result == "None [('dead', 'NonRetryable: no disk')]"
    assert "step 'fail' is dead, so its output is None" in steps["square:strict"].error


async def test_workflow_retry_keeps_finished_steps(timeball_cluster):
    calls = []

    @task(queue="flaky", retry=Retry(max_attempts=1))
    async def divide(number: int, by_calls: bool) -> int:
        calls.append(number)
        return number // (len(calls) - 2) if by_calls else number

    client = timeball_cluster.client()
    run = await Workflow(divide.step(divide.step(8, False).output, True)).submit(client)
    async with Worker(client, tasks=[divide]):
        with pytest.raises(WorkflowFailed, match="ZeroDivisionError"):
            await run.result()
        assert (await client.retry_workflow(run.workflow_id)).status == "changed"
        assert await run.result() == 8
    assert len(calls) == 3


@pytest.mark.parametrize(("force", "clean_up"), [(False, "succeeded"), (True, "cancelled")])
async def test_workflow_cancel_cancels_its_steps_and_runs_cleanup_unless_forced(
    timeball_cluster, force, clean_up
):
    client = timeball_cluster.client()
    later = square.with_options(schedule=After(delay_ms=3_600_000)).step(1)
    run = await Workflow(later, note.step(1).after(later, when="always")).submit(client)
    with pytest.raises(Conflict):
        await client.retry_workflow(run.workflow_id)
    await client.cancel_workflow(run.workflow_id, force=force)
    with pytest.raises(WorkflowFailed, match="'square' is cancelled"):
        await run.result()
    assert (await client.workflow(run.workflow_id, step="note")).steps["note"].state == clean_up


async def test_an_invalid_step_is_named_and_nothing_is_created(timeball_cluster):
    client = timeball_cluster.client()
    for step in (NewStep(payload=object()), NewStep(after=["nope"]), NewStep(schedule="tomorrow")):
        with pytest.raises(InvalidRequest, match="second"):
            await client.create_workflow({"first": NewStep(), "second": step})
    assert [one async for one in client.workflows()] == []


@pytest.mark.parametrize("kind", ["loop", "thread", "process"])
async def test_map_and_reduce_work_with_every_kind_of_handler(kind):
    """The first attempt of the split fails after adding its work, which must then not exist."""
    split, echo = (getattr(composed, f"{name}_in_{kind}") for name in ("split", "echo"))
    async with VirtualCluster(patience_s=60) as cluster:
        client = cluster.client()
        async with Worker(client, tasks=[split, echo, square, total]):
            for count in (0, 3, 40):  # 40 are too many to come with the delivery
                run = await Workflow(echo.step(split.step(count).outputs_of(total))).submit(client)
                assert await run.result() == [n * n for n in range(count)]
        audits = [job.payload["args"] async for job in client.jobs(queue="audit")]
        assert audits == [{"number": 2}] * 3


@pytest.mark.slow
async def test_workflow_with_a_fan_in_of_ten_thousand_steps_completes(timeball_cluster):
    flow = Workflow(total.step([square.step(n).output for n in range(10_000)]))
    run = await flow.submit(timeball_cluster.client())
    assert await run.result() == sum(n * n for n in range(10_000))


async def test_plain_handler_outside_a_workflow_can_start_one(timeball_cluster):
    async def handler(context):
        assert context.step is None
        context.add_steps({"raw": NewStep(payload=square.envelope(5))}, square.step(6))
        context.follow_up(NewJob(queue="later", schedule=After(timedelta(days=1))))

    client = timeball_cluster.client()
    job = await client.create(queue="plain")
    async with Worker(client, "plain", handler):
        await timeball_cluster.run_due()
    [started] = [one async for one in client.workflows(job=job.job_id)]
    steps = (await client.workflow(started.workflow_id)).steps
    assert {name: step.result for name, step in steps.items()} == {"raw": 25, "square": 36}
    assert len([one async for one in client.jobs(queue="later")]) == 1


async def test_follow_ups_may_be_given_in_lists_like_added_steps(timeball_cluster):
    async def handler(context):
        context.follow_up([NewJob("later", 1), NewJob("later", 2)], NewJob("later", 3))

    client = timeball_cluster.client()
    async with Worker(client, "plain", handler):
        await client.wait((await client.create(queue="plain")).execution_id)
    assert [one.payload async for one in client.jobs(queue="later")] == [3, 2, 1]


async def test_a_cancelled_step_is_described_without_an_empty_reason(timeball_cluster):
    client = timeball_cluster.client()
    run = await Workflow(square.with_options(queue="idle").step(1)).submit(client)
    await client.cancel_workflow(run.workflow_id)
    with pytest.raises(WorkflowFailed, match=r"step 'square' is cancelled\Z"):
        await run.result()


async def test_workflow_object_passed_as_schedule_steps_raises_with_a_hint(timeball_cluster):
    flow = Workflow(square.step(1))
    with pytest.raises(TypeError, match="pass its `steps`"):
        await timeball_cluster.client().put_job("n", schedule=Cron("0 3 * * *"), steps=flow)


async def test_a_worker_that_lost_its_lease_creates_no_follow_ups(timeball_cluster):
    async def handler(context):
        context.follow_up(NewJob(queue="later", payload=context.attempt))
        await asyncio.sleep(1)

    client = timeball_cluster.client()
    await client.create(queue="plain")
    async with Worker(client, "plain", handler):
        await timeball_cluster.advance(milliseconds=500)
        with timeball_cluster.unreachable():
            await timeball_cluster.advance(minutes=1)
        await timeball_cluster.advance(minutes=1)
    assert len([one async for one in client.jobs(queue="later")]) == 1


@pytest.mark.parametrize(
    ("add", "says"),
    [
        (lambda context: context.add_steps({"a": NewStep(after=["a"])}), "FollowUpsRefused: .*a"),
        (lambda context: context.follow_up(NewJob(priority=99)), "FollowUpsRefused: .*priority"),
        (lambda context: context.follow_up(*[NewJob()] * 1_001), "ValueError: 1001 follow-up"),
        (lambda context: context.follow_up(square.step(square.step(1).output)), "use add_steps"),
        (lambda context: context.follow_up(*[NewJob(payload="x" * 60_000)] * 99), "bytes of"),
    ],
)
async def test_invalid_follow_ups_fail_the_attempt_with_the_reason(
    timeball_cluster, caplog, add, says
):
    async def handler(context):
        if context.payload:
            add(context)

    client = timeball_cluster.client()
    once = Retry(max_attempts=1)
    jobs = await client.create_many([NewJob("plain", bad, retry=once) for bad in (True, False)])
    async with Worker(client, "plain", handler) as worker:
        bad, good = [await client.wait(job.execution_id) for job in jobs]
    assert (bad.state, good.state) == ("dead", "succeeded")
    assert (worker.counts["failed"], worker.counts["completed"]) == (1, 1)
    [attempt] = bad.attempts
    for text in (f"{attempt.error_type}: {attempt.message}", caplog.text):
        assert re.search(says, text)


async def test_middleware_that_repeats_a_handler_does_not_repeat_its_follow_ups(timeball_cluster):
    errors = [ConnectionError()]

    async def once_more(context, call_next):
        context.follow_up(NewJob(queue="later", payload="middleware"))
        try:
            return await call_next(context)
        except ConnectionError:
            return await call_next(context)

    async def handler(context):
        context.follow_up(NewJob(queue="later", payload="handler"))
        if errors:
            raise errors.pop()

    client = timeball_cluster.client()
    async with Worker(client, "plain", handler, middleware=[once_more]):
        await client.wait((await client.create(queue="plain")).execution_id)
    assert [one.payload async for one in client.jobs(queue="later")] == ["handler", "middleware"]


async def test_an_output_is_not_confused_with_added_steps(timeball_cluster):
    @task(queue="nested")
    async def spread(depth: int) -> int:
        context = current_execution()
        context.add_steps(square.step(depth), [spread.step(depth - 1)] if depth > 1 else [])
        return depth

    first = spread.step(3)
    made = report.step(date(2026, 1, 2), first.output, first.outputs_of(square))
    flow = Workflow([made, total.step([first.output, square.step(10).output])])
    client = timeball_cluster.client()
    async with Worker(client, tasks=[spread]):
        sums, both = await (await flow.submit(client)).result()
    assert (list(sums.sums.values()), both) == ([3, 9, 4, 1], 103)


@pytest.mark.timeball(tasks=[])
async def test_the_report_of_a_step_does_not_wait_for_a_batch(timeball_cluster):
    client, start = timeball_cluster.client(), timeball_cluster.now

    @task
    async def slow() -> None:
        await asyncio.sleep(8)

    async with Worker(client, tasks=[square, slow], gather_ms=5_000):
        await slow.submit(client)  # a worker with no other lease expects no further report
        run = await Workflow(square.step(square.step(2).output)).submit(client)
        assert await run.result() == 16
        assert timeball_cluster.now - start < timedelta(seconds=1)
        await (await square.submit(client, 2)).result()
        assert timeball_cluster.now - start >= timedelta(seconds=5)
