"""Durable calls that are cancelled, and the time limits around them, from any library."""

import asyncio
from contextlib import asynccontextmanager
from datetime import timedelta

import anyio
import pytest

from support.tasks.replays import HOUR, MINUTE, result_of, started
from support.tasks.time_limits import LIMITS, expires, wrapped_timeout
from timeball.client import TaskFailed, current_execution, task

SECOND = timedelta(seconds=1)
every_limit = pytest.mark.parametrize("limit", LIMITS)


def shop(effects):
    """Return a charge that hangs the first time."""

    async def charge() -> None:
        effects.append("charge")
        await asyncio.sleep(600 if effects == ["charge"] else 0)

    return charge


async def note(effects, what) -> None:
    effects.append(what)


@every_limit
async def test_a_checkpoint_that_has_timed_out_times_out_in_every_replay(limit):
    effects = []

    async def body(run):
        if await expires(limit, 60, lambda: run.checkpoint("charge", shop(effects))):
            await run.checkpoint("refund", lambda: note(effects, "refund"))
            await run.sleep("pause", HOUR)
        else:
            await run.checkpoint("ship", lambda: note(effects, "ship"))

    async with started(body) as execution:
        await execution.result()
        assert effects == ["charge", "refund"]
        assert execution.elapsed < HOUR + MINUTE + SECOND


@every_limit
@pytest.mark.parametrize("wait", ["sleep", "receive"])
async def test_a_deadline_around_a_wait_holds_without_a_slot(limit, wait):
    async def body(run):
        calls = {"sleep": lambda: run.sleep("nap", HOUR), "receive": lambda: run.receive("go")}
        return await expires(limit, 60, calls[wait])

    async with started(body) as execution:
        await execution.cluster.advance(seconds=59)
        assert (await execution.view()).state == "scheduled"
        assert await execution.result() is True
        assert execution.elapsed < MINUTE + SECOND


async def test_a_deadline_spans_several_waits():
    async def body(run):
        async def naps():
            for _ in range(3):
                await run.sleep("nap", 25 * SECOND)

        return await expires(wrapped_timeout, 60, naps)

    async with started(body) as execution:
        assert await execution.result() is True
        assert MINUTE <= execution.elapsed < MINUTE + SECOND


async def test_a_deadline_holds_across_a_crash():
    ended = []

    async def work() -> None:
        await asyncio.sleep(20)
        if (run := current_execution()).attempt == 1:
            run.lose("its worker has died")
        await asyncio.sleep(100 * (run.attempt - 1))

    async def body(run):
        async def limited():
            await expires(wrapped_timeout, 60, lambda: run.receive("go"))
            ended.append(execution.elapsed)

        await asyncio.gather(limited(), run.checkpoint("work", work))

    async with started(body) as execution:
        await execution.result()
    assert MINUTE <= ended[0] < MINUTE + SECOND


async def test_a_message_after_the_deadline_is_late_although_no_worker_saw_it_pass():
    async def body(run):
        is_late = await expires(wrapped_timeout, 60, lambda: run.receive("go"))
        return is_late and await run.receive("go")

    async with started(body) as execution:
        await execution.cluster.advance(seconds=1)
        await execution.client.pause_queue("default")
        await execution.cluster.advance(minutes=2)
        await execution.send("go", "kept")
        await execution.client.resume_queue("default")
        assert await execution.result() == "kept"


async def test_a_replayed_dead_letter_gets_a_new_deadline():
    async def body(run):
        async with asyncio.timeout(60):
            return await run.receive("go")

    async with started(body) as execution:
        with pytest.raises(TaskFailed, match="TimeoutError"):
            await execution.result()
        await execution.client.replay([execution.job.execution_id])
        await execution.cluster.advance(seconds=30)
        await execution.send("go", "in time")
        assert await execution.result() == "in time"


@pytest.mark.parametrize("how", ["shield", "wait"])
async def test_a_limit_that_does_not_cancel_its_call_expires_in_every_replay(how):
    async def body(run):
        waiting = asyncio.create_task(run.receive("go"))
        if how == "shield":
            is_late = await expires(wrapped_timeout, 60, lambda: asyncio.shield(waiting))
        else:
            is_late = not (await asyncio.wait([waiting], timeout=60))[0]
        await run.sleep("pause", HOUR)
        return is_late, await waiting

    async with started(body) as execution:
        await execution.cluster.advance(minutes=2)
        await execution.send("go", 1)
        assert list(await execution.result()) == [True, 1]


@pytest.mark.parametrize("is_step", [True, False])
async def test_a_replay_that_would_beat_an_expired_limit_fails(is_step):
    async def body(run):
        async def steps():
            await run.checkpoint("slow", asyncio.sleep, 50)
            await asyncio.sleep(20)

        if not await expires(wrapped_timeout, 60, steps):
            await (run.checkpoint("ship", int) if is_step else run.client.create(queue="ship"))
            pytest.fail("shipped")
        await run.sleep("pause", HOUR)

    with pytest.raises(TaskFailed, match="around the durable call 'slow' expired"):
        await result_of(body)


async def test_a_replay_in_which_nothing_cancels_the_call_fails_before_its_next_effect():
    effects = []

    async def body(run):
        charging = asyncio.create_task(run.checkpoint("charge", shop(effects)))
        await asyncio.sleep(1)
        if effects == ["charge"]:
            charging.cancel()
            await asyncio.wait([charging])
            await run.checkpoint("refund", lambda: note(effects, "refund"))
            await run.sleep("pause", HOUR)
        await charging

    with pytest.raises(TaskFailed, match="the durable call 'charge' was cancelled"):
        await result_of(body)
    assert effects == ["charge", "refund"]


async def test_a_checkpoint_that_is_tried_again_after_a_timeout_keeps_its_key():
    keys = []

    async def charge() -> None:
        keys.append(current_execution().checkpoint_key)
        await asyncio.sleep(600 if len(keys) == 1 else 0)

    async def body(run):
        while await expires(wrapped_timeout, 5, lambda: run.checkpoint("charge", charge)):
            pass
        await run.sleep("pause", HOUR)

    await result_of(body)
    assert keys == [keys[0]] * 2


async def test_calls_that_a_retried_error_has_cancelled_run_again():
    async def flaky() -> None:
        await asyncio.sleep(1)
        if current_execution().attempt == 1:
            raise ConnectionError

    async def body(run):
        async def grouped():
            async with asyncio.TaskGroup() as group:
                group.create_task(run.checkpoint("flaky", flaky))
                group.create_task(run.checkpoint("slow", asyncio.sleep, 5))

        async def unrelated():
            await asyncio.sleep(2)
            await run.checkpoint("other", int)

        for outcome in await asyncio.gather(grouped(), unrelated(), return_exceptions=True):
            if outcome is not None:
                raise outcome
        return run.attempt

    assert await result_of(body) == 2


async def shielded(run):
    await asyncio.shield(run.sleep("nap", HOUR))


async def in_generator(run):
    async def naps():
        async with asyncio.TaskGroup() as group:
            group.create_task(run.sleep("nap", HOUR))
        yield

    async for _ in naps():
        pass


async def in_context_manager(run):
    @asynccontextmanager
    async def grouped():
        async with asyncio.TaskGroup() as group:
            yield group

    async with grouped() as group:
        group.create_task(run.sleep("nap", HOUR))


async def in_anyio_group(run):
    async def nap():
        await run.sleep("nap", HOUR)

    async with anyio.create_task_group() as group:
        group.start_soon(nap)


@pytest.mark.parametrize("body", [shielded, in_generator, in_context_manager, in_anyio_group])
async def test_a_long_sleep_suspends_however_it_is_awaited(body):
    async with started(body) as execution:
        await execution.cluster.advance(seconds=5)
        assert (await execution.view()).state == "scheduled"
        await execution.result()


@pytest.mark.parametrize("how", ["group", "wait"])
async def test_a_wait_for_something_else_keeps_the_run_in_its_worker(how):
    outside = asyncio.get_running_loop().create_future()

    async def body(run):
        if how == "wait":
            await asyncio.wait([asyncio.create_task(run.sleep("nap", HOUR)), outside])
            return
        async with asyncio.TaskGroup() as group:
            group.create_task(run.sleep("nap", HOUR))
            await outside

    async with started(body) as execution:
        await execution.cluster.advance(seconds=5)
        assert execution.worker.counts["suspended"] == 0
        outside.set_result(None)
        await execution.cluster.advance(seconds=5)
        assert execution.worker.counts["suspended"] == 1


@pytest.mark.slow
async def test_a_deadline_holds_in_the_event_loop_of_a_plain_task():
    @task
    def plain() -> bool:
        run = current_execution()
        return asyncio.run(expires(wrapped_timeout, 0.2, lambda: run.receive("go")))

    assert await result_of(plain) is True
