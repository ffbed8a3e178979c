"""A replay repeats no message, cancel or other change, and says so if it asks for another one."""

from datetime import UTC, datetime, timedelta

import pytest

from support.tasks.durable import double, inbox, send_blocking, send_in_process
from support.tasks.replays import HOUR, result_of, started
from timeball.client import At, Every, Snooze, Workflow, current_client, current_execution, task


async def received(execution, job):
    await execution.client.send_message(job_id := getattr(job, "id", job), "pay", None)
    return await inbox.result(execution.client, job_id)


async def test_a_message_before_two_sleeps_is_sent_once():
    async def body(run):
        await (await inbox.ajob(job.id)).send_message("pay", 100)
        await run.client.send_message(job.id, "pay", value=100, value_type=int)
        await run.sleep("pause", HOUR)
        await run.sleep("pause", HOUR)

    async with started(waiting(body), inbox) as execution:
        job = await inbox.submit(execution.client)
        await execution.result()
        assert await received(execution, job) == [100, 100]
        assert not (await execution.view()).warnings


def waiting(body):
    async def after_a_sleep(run):
        await run.sleep("start", HOUR)
        return await body(run)

    return after_a_sleep


@pytest.mark.parametrize("kind", ["thread", pytest.param("process", marks=pytest.mark.slow)])
async def test_a_plain_task_sends_a_message_once(kind):
    async with started(send_in_process if kind == "process" else task(send_blocking), inbox) as one:
        assert await received(one, await one.result()) == [100]


@pytest.mark.parametrize("form", ["async", "plain"])
async def test_a_retry_of_a_durable_task_does_not_repeat_its_last_message(form):
    def blocking(run):
        run.sync.sleep("start", HOUR)
        inbox.job(job.id).send_message("pay", 100)

    async def body(run):
        await run.sleep("start", HOUR)
        await run.client.send_message(job.id, "pay", 100)
        fail_once()

    def plain():
        blocking(current_execution())
        fail_once()

    def fail_once(errors=[ConnectionError()]):  # noqa: B006, B008
        if errors:
            raise errors.pop()

    async with started(body if form == "async" else task(plain), inbox) as execution:
        job = await inbox.submit(execution.client)
        await execution.result()
        assert await received(execution, job) == [100]


async def test_a_task_that_snoozes_does_not_repeat_a_message_before_its_stored_calls():
    snoozes = [Snooze(HOUR)]

    async def body(run):
        await run.client.send_message(job.id, "pay", 1)
        await run.checkpoint("step", int)
        if snoozes:
            raise snoozes.pop()

    async with started(waiting(body), inbox) as execution:
        job = await inbox.submit(execution.client)
        await execution.result()
        assert await received(execution, job) == [1]


async def test_a_replay_gets_the_answers_of_its_changes_and_makes_none():
    answers = []

    async def body(run):
        client = current_client()
        later = await double.with_options(delay=timedelta(days=9)).aenqueue(1)
        flow = await Workflow(inbox.step()).aenqueue()
        named = await client.put_job(
            "nightly", schedule=Every(interval_ms=86_400_000), queue="other"
        )
        answers.append(
            [
                await later.cancel(),
                await client.cancel_workflow(flow.workflow_id),
                await client.update_job(named.job_id, timeout_ms=HOUR),
                await client.pause_job(named.job_id),
                await client.pause_queue("other"),
                await client.replay([later.id]),
                await client.purge_matching(queue="other"),
                await client.start_bulk("cancel", queue="empty"),
                await client.take_snapshot(),
            ]
        )
        await run.receive("go")

    async with started(body, inbox) as execution:
        await execution.cluster.advance(minutes=1)
        await execution.client.resume_queue("other")
        await execution.send("go")
        await execution.result()
        assert (await execution.client.queue("other")).state == "active"
        assert not (await execution.view()).warnings
    assert answers == [answers[0]] * 2


async def test_the_secret_of_an_api_key_is_not_stored():
    keys = []

    async def body(run):
        keys.append((await run.client.create_api_key("ci", roles=["read"])).key)
        await run.sleep("pause", HOUR)

    async with started(body) as execution:
        await execution.result()
        stored = [each async for each in execution.client.checkpoints(execution.job.id)]
        [warning] = (await execution.view()).warnings
    assert keys[0] not in repr(stored)
    assert keys[1] is None
    assert "API key without its secret" in warning


@task
async def book(day: str, price: float) -> None: ...


async def noted(*_: object) -> None: ...


def at(day):
    return At(datetime(2040, 1, day, tzinfo=UTC))


CALLS = {
    "date": lambda run, n: book.aenqueue(f"2030-01-0{n}", 12.5),
    "float": lambda run, n: book.aenqueue("2030-01-01", n / 2),
    "batch": lambda run, n: book.aenqueue_many([("2030-01-01", n / 2)]),
    "workflow": lambda run, n: Workflow(book.step("2030-01-01", n / 2)).aenqueue(),
    "option": lambda run, n: book.with_options(schedule=at(n)).aenqueue("a", 1.0),
    "key": lambda run, n: book.with_options(idempotency_key=str(n)).aenqueue("a", 1.0),
    "message": lambda run, n: run.client.send_message(run.execution_id, "m", n / 2),
}


@pytest.mark.parametrize("is_changed", [True, False])
@pytest.mark.parametrize("what", CALLS)
async def test_a_call_that_differs_only_in_a_date_a_float_or_an_option_is_warned_of(
    what, is_changed
):
    def fail_once(errors=[ConnectionError()]):  # noqa: B006, B008
        if errors:
            raise errors.pop()

    async def body(run):
        await CALLS[what](run, 1 + (is_changed and not fail_once.__defaults__[0]))
        await run.sleep("pause", HOUR)
        await run.checkpoint("fails", fail_once)

    async with started(body, book) as execution:
        await execution.result()
        warnings = (await execution.view()).warnings
    assert sum("with another date, time, float or" in each for each in warnings) == is_changed


async def test_enqueues_that_differ_only_in_a_date_keep_their_jobs_in_another_order():
    orders, jobs = [["2030-01-02", "2030-01-01"], ["2030-01-01", "2030-01-02"]], []

    async def body(run):
        jobs.append({day: (await book.aenqueue(day, 1.0)).id for day in orders.pop()})
        await run.sleep("pause", HOUR)

    await result_of(body, book)
    assert jobs[0] == jobs[1]


async def test_an_unchecked_enqueue_may_pass_the_time():
    async def body(run):
        with run.unchecked():
            await book.aenqueue(datetime.now(UTC).isoformat(), 1.0)
        await run.sleep("pause", HOUR)

    async with started(body, book) as execution:
        await execution.result()
        assert not (await execution.view()).warnings
        assert len([job async for job in execution.client.jobs(task="book")]) == 1


@pytest.mark.parametrize("message_id", [None, "once"])
async def test_a_message_from_just_before_a_crash_arrives_once(message_id):
    async def body(run):
        await run.checkpoint("begin", int)
        await run.client.send_message(job.id, "pay", 1, message_id=message_id)
        if run.attempt == 1:
            run.lose("its worker has died")
            run.raise_if_lost()
        await run.checkpoint("end", int)
        await run.client.send_message(job.id, "pay", 2)

    async with started(waiting(body), inbox) as execution:
        job = await inbox.submit(execution.client)
        await execution.result()
        assert await received(execution, job) == [1, 2]


async def test_a_pause_of_a_schedule_as_0_20_has_stored_it_is_not_repeated():
    async def body(run):
        await double.aput_schedule("ann", Every(24 * HOUR), 1)
        schedule = await double.aget_schedule("ann")
        if is_upgraded:
            await schedule.pause("holiday")
        else:
            await run.client.pause_job(schedule.job_id, reason="holiday")
        await run.sleep("holiday", HOUR)
        await schedule.resume()
        await run.receive("go")
        return (await double.aget_schedule("ann")).paused

    is_upgraded = False
    async with started(body) as execution:
        await execution.cluster.advance(hours=2)
        is_upgraded = True
        await execution.send("go")
        assert await execution.result() is False
