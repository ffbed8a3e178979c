"""A run that waits, but is not known to be at rest, keeps no other job from running."""

import asyncio
from contextlib import asynccontextmanager
from datetime import timedelta

import anyio
import pytest

from support.tasks.durable import double
from support.tasks.replays import HOUR, MINUTE, started
from timeball.client import Retry, TaskFailed, Worker, current_execution, task
from timeball.client.testing import VirtualCluster
from timeball.client.worker import idle_leases

SECOND = timedelta(seconds=1)


async def receive_unseen(run, name="go"):
    """Wait for a message in a way that the worker cannot see through."""
    arrived = asyncio.Event()

    async def receive():
        value = await run.receive(name)
        arrived.set()
        return value

    return (await asyncio.gather(receive(), arrived.wait()))[0]


@asynccontextmanager
async def serving(*tasks, slots=10, **limits):
    async with VirtualCluster(patience_s=60, temporary_store=False) as cluster:
        client = cluster.client()
        if limits:
            await client.update_queue("default", **limits)
        async with Worker(client, tasks=[double, *tasks], concurrency=slots):
            yield cluster, client


@pytest.mark.parametrize("options", [{"slots": 1}, {"max_concurrency": 1}], ids=str)
@pytest.mark.parametrize("how", ["limiter", "event", "as_completed"])
async def test_a_parent_that_cannot_suspend_does_not_starve_its_children(how, options):
    @task
    async def parent() -> list[int]:
        run, limiter, results = current_execution(), anyio.CapacityLimiter(2), []
        turns = [asyncio.Event() for _ in range(6)]
        turns[0].set()

        async def one(n):
            if how == "event":
                await turns[n].wait()
            async with limiter if how == "limiter" else asyncio.Lock():
                results.append(await run.call(f"double {n}", double.step(n)))
            turns[n + 1].set()

        if how == "as_completed":
            for each in asyncio.as_completed(map(one, range(5))):
                await each
        else:
            await asyncio.gather(*map(one, range(5)))
        return sorted(results)

    async with serving(parent, **options) as (_, client):
        assert await (await parent.submit(client)).result(wait_ms=MINUTE) == [0, 2, 4, 6, 8]


async def test_a_parent_that_holds_its_key_lends_it_while_it_cannot_suspend():
    @task(concurrency_key="shop", hold_key=True)
    async def parent() -> int:
        run = current_execution()
        calls = [run.call("child", double.step(2), inherit=True), receive_unseen(run)]
        return (await asyncio.gather(*calls))[0]

    async with serving(parent, max_concurrency_per_key=1) as (cluster, client):
        job = await parent.submit(client)
        await cluster.advance(seconds=5)
        other = await double.with_options(concurrency_key="shop").submit(client, 1)
        await cluster.advance(seconds=5)
        view = await client.execution(job.execution_id)
        assert [each.name for each in view.waiting_for] == ["go"]
        assert await other.state() == "scheduled"
        await job.send_message("go", None)
        assert (await job.result(), await other.result()) == (4, 2)


async def test_it_is_shown_as_waiting_and_sees_a_message_within_a_second():
    async with started(receive_unseen) as execution:
        await execution.cluster.advance(minutes=2)
        view = await execution.view()
        assert [(each.kind, each.name) for each in view.waiting_for] == [("receive", "go")]
        assert (view.state, await execution.job.state()) == ("running", "suspended")
        await execution.send("go", 7)
        assert await execution.result() == 7
        assert execution.elapsed <= 2 * MINUTE + 1.1 * SECOND


async def test_a_message_is_seen_within_a_second_while_a_checkpoint_runs():
    async def body(run):
        slow = asyncio.create_task(run.checkpoint("slow", asyncio.sleep, 3_600))
        await run.receive("stop")
        slow.cancel()

    async with started(body) as execution:
        await execution.cluster.advance(minutes=2)
        assert (await execution.view()).waiting_for is None
        await execution.send("stop")
        await execution.result()
        assert execution.elapsed <= 2 * MINUTE + 1.1 * SECOND


@pytest.mark.parametrize("option", ["timeout", "soft_timeout"])
@pytest.mark.parametrize("work_s", [9, 11])
async def test_its_timeout_stops_and_starts_again_when_it_goes_on(option, work_s):
    async def body(run):
        await run.checkpoint("before", asyncio.sleep, 9)
        await receive_unseen(run)
        await run.checkpoint("after", asyncio.sleep, work_s)
        return run.attempt

    async with started(body, **{option: 10 * SECOND}) as execution:
        await execution.cluster.advance(minutes=1)
        await execution.send("go")
        if work_s < 10:
            assert await execution.result() == 1
        else:
            with pytest.raises(TaskFailed, match="exceeded its"):
                await execution.result()


@pytest.mark.parametrize(
    "options", [{"slots": 1}, {"max_concurrency": 1}, {"max_concurrency_per_key": 1}], ids=str
)
async def test_idle_runs_go_on_within_the_limits_and_before_a_backlog(options):
    running, began = [], []

    async def work(name: str) -> None:
        began.append((name, len(running)))
        running.append(name)
        await asyncio.sleep(5)
        running.remove(name)

    @task(concurrency_key="shop", hold_key=False)
    async def waiter() -> None:
        await receive_unseen(run := current_execution())
        await run.checkpoint("work", work, "waiter")

    @task(concurrency_key="shop")
    async def other() -> None:
        await work("other")

    async with serving(waiter, other, **options) as (cluster, client):
        waiters = [await waiter.submit(client) for _ in range(2)]
        await cluster.advance(seconds=5)
        others = [await other.submit(client) for _ in range(3)]
        await cluster.advance(seconds=1)
        for job in waiters:
            await job.send_message("go", None)
        for job in waiters + others:
            await job.result()
    assert began == [(name, 0) for name in ("other", "waiter", "waiter", "other", "other")]


async def test_a_run_whose_wait_is_cancelled_counts_again():
    async def body(run):
        try:
            async with asyncio.timeout(10):
                await receive_unseen(run)
        except TimeoutError:
            await asyncio.sleep(3_600)

    async with started(body, timeout=MINUTE) as execution:
        await execution.client.update_queue("default", max_concurrency=1)
        await execution.cluster.advance(seconds=15)
        other = await double.submit(execution.client, 1)
        await execution.cluster.advance(seconds=15)
        assert (await execution.job.state(), await other.state()) == ("running", "scheduled")
        assert await other.result(wait_ms=2 * MINUTE) == 2


async def test_a_cancelled_idle_run_leaves_its_slot_and_its_limits_as_they_were():
    @task
    async def waiter() -> None:
        await receive_unseen(current_execution())

    @task
    async def slow() -> None:
        await asyncio.sleep(HOUR.total_seconds())

    async with serving(waiter, slow, slots=2, max_concurrency=1) as (cluster, client):
        job = await waiter.submit(client)
        await cluster.advance(seconds=5)
        await job.cancel()
        await cluster.advance(seconds=5)
        jobs = [await slow.submit(client) for _ in range(3)]
        await cluster.advance(seconds=1)
        assert [await each.state() for each in jobs].count("scheduled") == 2
        await client.update_queue("default", max_concurrency=3)
        await cluster.advance(seconds=1)
        assert [await each.state() for each in jobs].count("scheduled") == 1


async def test_an_idle_run_that_runs_apart_keeps_no_other_crashed_job_waiting():
    def crash_twice():
        if (run := current_execution()).attempt <= 2:
            run.lose("its worker has died")
            run.raise_if_lost()

    @task(retry=Retry(5, initial_ms=10, max_ms=10))
    async def waiter() -> None:
        crash_twice()
        await receive_unseen(current_execution())

    @task(retry=Retry(5, initial_ms=10, max_ms=10))
    async def other() -> int:
        crash_twice()
        return current_execution().attempt

    async with serving(waiter, other) as (cluster, client):
        job = await waiter.submit(client)
        await cluster.advance(seconds=90)
        assert await job.state() == "suspended"
        assert await (await other.submit(client)).result(wait_ms=2 * MINUTE) == 3


async def test_a_worker_keeps_a_bounded_number_of_idle_runs_and_all_of_them_finish(monkeypatch):
    monkeypatch.setattr(idle_leases, "MAX_IDLE_LEASES", 3)
    in_memory, counts = set(), []

    @task(retry=Retry(max_attempts=1))
    async def parent(number: int) -> int:
        in_memory.add(number)
        counts.append(len(in_memory))
        try:
            return await receive_unseen(current_execution())
        finally:
            in_memory.remove(number)

    async with serving(parent, slots=2) as (_, client):
        jobs = [await parent.submit(client, number) for number in range(12)]
        assert await (await double.submit(client, 2)).result(wait_ms=10 * MINUTE) == 4
        for number, job in enumerate(jobs):
            await job.send_message("go", number)
        assert [await job.result(wait_ms=10 * MINUTE) for job in jobs] == list(range(12))
    assert max(counts) == 3 + 2


async def test_its_wait_for_a_slot_is_not_stored_as_a_time_limit_of_the_task():
    @task
    async def waiter() -> None:
        run = current_execution()
        await receive_unseen(run)
        await run.sleep("replay", HOUR)

    @task
    async def busy() -> None:
        await asyncio.sleep(10)

    async with serving(waiter, busy, slots=1) as (cluster, client):
        job = await waiter.submit(client)
        await cluster.advance(seconds=5)
        await busy.submit(client)
        await cluster.advance(seconds=1)
        await job.send_message("go", None)
        await cluster.advance(hours=1, minutes=1)
        assert await job.state() == "succeeded"


async def test_a_job_that_was_claimed_for_the_slot_of_a_returning_run_does_not_time_out():
    @task
    async def parent() -> None:
        await receive_unseen(current_execution())
        await asyncio.sleep(20)

    async with VirtualCluster() as cluster:
        client = cluster.client()
        async with Worker(client, tasks=[double, parent], concurrency=1, prefetch=0):
            job = await parent.submit(client)
            await asyncio.sleep(5)
            await job.send_message("go", None)
            await asyncio.sleep(2)
            once = double.with_options(timeout=SECOND, retry=Retry(max_attempts=1))
            assert await (await once.submit(client, 1)).result(wait_ms=MINUTE) == 2
