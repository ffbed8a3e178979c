"""Concurrent durable calls, and the mistakes that are refused."""

import asyncio
import gc
import weakref
from dataclasses import dataclass
from datetime import timedelta

import pytest

from timeball.client import TaskFailed, Worker, current_execution, task
from timeball.client.testing import VirtualCluster

HOUR = timedelta(hours=1)


@dataclass
class Point:
    x: int


@task
async def double(n: int) -> int:
    return 2 * n


async def echo(value: int) -> int:
    return value


async def outcome_of(body, **options):
    """Run `body(run)` as a task. Return its result, the time it took and its suspensions."""

    @task(**options)
    async def parent():
        return await body(current_execution())

    async with VirtualCluster(patience_s=60, temporary_store=False) as cluster:
        began, client = cluster.now, cluster.client()
        async with Worker(client, tasks=[parent, double], concurrency=100) as worker:
            result = await (await parent.submit(client)).result()
            return result, cluster.now - began, worker.counts["suspended"]


@pytest.mark.slow
async def test_a_thousand_children_run_under_gather():
    async def body(run):
        return await asyncio.gather(*(run.call("double", double.step(n)) for n in range(1_000)))

    result, _, suspensions = await outcome_of(body)
    assert result == list(range(0, 2_000, 2))
    assert suspensions > 0


async def test_return_exceptions_does_not_swallow_a_suspension():
    seen = []

    async def body(run):
        calls = run.sleep("a", HOUR), run.checkpoint("b", echo, 1), run.call("c", double.step(1))
        seen.append(await asyncio.gather(*calls, return_exceptions=True))

    await outcome_of(body)
    assert seen == [[None, 1, 2]]


@pytest.mark.parametrize("options", [{}, {"soft_timeout_ms": 60_000}])
@pytest.mark.parametrize("how", ["gather", "group", "wait"])
async def test_a_sleeping_branch_does_not_hold_up_or_cancel_a_working_one(how, options):
    started = []

    async def slow() -> None:
        started.append(1)
        await asyncio.sleep(5)

    async def working(run):
        await asyncio.sleep(1)
        await run.checkpoint("slow", slow)
        await run.sleep("after", HOUR)

    async def body(run):
        branches = run.sleep("long", 2 * HOUR), working(run)
        if how == "gather":
            await asyncio.gather(*branches)
        elif how == "wait":
            await asyncio.wait(map(asyncio.create_task, branches))
        else:
            async with asyncio.TaskGroup() as group:
                for branch in branches:
                    group.create_task(branch)

    _, took, suspensions = await outcome_of(body, **options)
    assert (took, suspensions, started) == (2 * HOUR + timedelta(seconds=1), 2, [1])


async def test_a_wait_ends_in_the_worker_while_a_checkpoint_is_in_flight():
    async def body(run):
        slept = asyncio.Event()

        async def sleeper():
            await run.sleep("short", timedelta(seconds=1))
            slept.set()

        await asyncio.gather(sleeper(), run.checkpoint("blocked", slept.wait))

    assert (await outcome_of(body))[1:] == (timedelta(seconds=1), 0)


async def test_a_semaphore_between_branches_does_not_keep_the_slot():
    async def body(run):
        limit = asyncio.Semaphore(2)

        async def one(n):
            async with limit:
                await run.sleep(f"pause {n}", HOUR)

        await asyncio.gather(*map(one, range(4)))

    assert (await outcome_of(body))[1:] == (2 * HOUR, 2)


async def test_a_background_task_does_not_keep_the_slot():
    async def body(run):
        async with asyncio.timeout(5) as finished_limit:
            ticker = asyncio.create_task(asyncio.sleep(86_400))
            await asyncio.sleep(0)
        try:
            await run.sleep("pause", HOUR)
        finally:
            ticker.cancel()
        return finished_limit.expired()

    assert await outcome_of(body) == (False, HOUR, 1)


async def test_a_checkpoint_in_flight_is_stored_before_a_failure_is_reported():
    calls = []

    async def slow() -> None:
        calls.append(1)
        await asyncio.sleep(60)

    async def fail_once() -> None:
        if current_execution().attempt == 1:
            raise ConnectionError

    async def body(run):
        await asyncio.gather(run.checkpoint("slow", slow), run.checkpoint("fails", fail_once))

    await outcome_of(body)
    assert calls == [1]


async def test_branches_that_follow_each_other_may_share_a_name():
    async def body(run):
        async def branch(n):
            return await run.checkpoint("step", echo, n)

        values = [await branch(0), *await asyncio.gather(branch(1))]
        values += [*await asyncio.gather(branch(2)), await branch(3)]
        await run.sleep("pause", HOUR)
        return values

    assert (await outcome_of(body))[0] == [0, 1, 2, 3]


async def test_a_finished_run_with_branches_is_freed():
    runs = []

    async def body(run):
        await asyncio.gather(run.checkpoint("a", echo, 1), run.checkpoint("b", echo, 2))
        runs.append(weakref.ref(run.durable))

    await outcome_of(body)
    gc.collect()
    assert [run() for run in runs] == [None]


async def shared_name(run):
    async def branch(n):
        await asyncio.sleep(n)
        await run.checkpoint("step", echo, n)

    await asyncio.gather(branch(1), branch(2))


async def nested(run):
    async def outer():
        await run.sleep("inner", timedelta(milliseconds=10))

    await run.checkpoint("outer", outer)


async def follow_up_in_checkpoint(run):
    await run.checkpoint("outer", run.follow_up, double.step(1))


async def forgotten(run):
    run.sleep("pause", HOUR)
    await run.checkpoint("early", pytest.fail)


async def forgotten_but_kept(run):
    run.notes["call"] = run.sleep("pause", HOUR)


async def blocking_form(run):
    run.sync.sleep("pause", HOUR)


async def async_form(run):
    await asyncio.to_thread(run.sleep, "pause", HOUR)


async def unannotated(run):
    class Local(Point):
        """No other worker could find this class by its name."""

    await run.checkpoint("point", lambda: Local(1))


async def too_large(run):
    await run.checkpoint("text", str, "x" * 1_100_000)


async def first_of_a_checkpoint(run):
    await run.first(run.checkpoint("a", echo, 1), run.sleep("b", HOUR))


async def forgotten_first(run):
    run.first(run.receive("a"), run.receive("b"))
    await run.checkpoint("early", pytest.fail)


async def restart_after_follow_up(run):
    run.follow_up(double.step(1))
    run.restart()


@pytest.mark.parametrize(
    ("mistake", "message"),
    [
        (shared_name, "'step' is used in concurrent branches"),
        (nested, "sleep 'inner' is inside the function of checkpoint 'outer'"),
        (follow_up_in_checkpoint, "a follow-up is inside the function"),
        (forgotten, "'pause' was never awaited"),
        (forgotten_but_kept, "'pause' was never awaited"),
        (blocking_form, "write `await run.sleep`"),
        (async_form, "write run.sync.sleep"),
        (unannotated, "this Local would arrive as dict"),
        (too_large, "set TIMEBALL_STORE"),
        (first_of_a_checkpoint, "first takes one or more calls of receive"),
        (forgotten_first, "'a' was never awaited"),
        (restart_after_follow_up, "would drop follow-ups"),
    ],
    ids=lambda value: getattr(value, "__name__", ""),
)
async def test_a_mistake_ends_the_execution_even_if_it_is_caught(mistake, message):
    async def body(run):
        try:
            await mistake(run)
        except Exception:  # noqa: BLE001 (the error must survive this)
            return "swallowed"

    with pytest.raises(TaskFailed) as raised:
        await outcome_of(body)
    assert raised.value.error_type == "CheckpointError"
    assert message in raised.value.message
    assert raised.value.execution.attempts_used == 1
