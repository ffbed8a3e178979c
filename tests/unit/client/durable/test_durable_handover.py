"""A durable run that moves to another worker, because its own stops or dies."""

import asyncio
import contextlib
from datetime import timedelta

import pytest

from support.tasks.durable import steps_in_process
from timeball.client import Hold, Retry, Worker, current_execution, task
from timeball.client.messages import Suspension
from timeball.client.testing import VirtualCluster
from timeball.client.worker.hosting.process import StopTimeouts, WorkerProcess


async def stop_midway(body, after_s=2.5, recycle=False):
    """Run `body(run, step)` in a worker that stops after `after_s`, and then in another.

    Each `step` takes a second. Return what the first worker has started, and then the second.
    """
    started = []

    async def work(name: str) -> None:
        started.append(name)
        await asyncio.sleep(1)

    @task(retry=Retry(max_attempts=2))
    async def long() -> None:
        run = current_execution()
        await body(run, lambda name: run.checkpoint(name, work, name))

    async with VirtualCluster(patience_s=60) as cluster:
        client = cluster.client()
        async with Worker(client, tasks=[long]) as worker:
            job = await long.submit(client)
            await asyncio.sleep(after_s)
            if recycle:
                limits = StopTimeouts(drain_ms=1_000, recycle_drain_ms=8_000, kill_grace_ms=None)
                process = WorkerProcess(None, limits, None)
                process._deadline.close()  # it would watch the real clock
                process._session = worker._session
                process.recycle("it has run enough jobs")
                await worker._session.task
            await worker.stop(grace_ms=5_250)
        first = len(started)
        async with Worker(client, tasks=[long]):
            await job.result()
        assert (await client.execution(job.execution_id)).attempts_used == 1
    return "".join(started[:first]), "".join(started[first:])


async def many_steps(_run, step):
    for name in "abcdefghijkl":
        await step(name)


async def test_a_stopping_worker_hands_a_run_over_before_its_next_checkpoint():
    assert await stop_midway(many_steps) == ("abc", "defghijkl")


async def test_a_recycled_process_hands_a_run_over_after_half_of_its_time():
    assert await stop_midway(many_steps, recycle=True) == ("abcdefg", "hijkl")


@pytest.mark.parametrize("how", ["gather", "group"])
async def test_a_handover_waits_for_the_checkpoints_of_other_branches_only(how):
    async def body(run, step):
        finished = asyncio.Event()

        async def early():
            for name in "abcd":
                await step(name)
            finished.set()

        async def late():
            await run.checkpoint("offset", asyncio.sleep, 0.25)
            for name in "ABCD":
                await step(name)

        branches = early(), late(), finished.wait()
        if how == "gather":
            await asyncio.gather(*branches, return_exceptions=True)
        else:
            async with asyncio.TaskGroup() as group:
                for branch in branches:
                    group.create_task(branch)

    assert await stop_midway(body) == ("aAbBcC", "dD")


async def test_work_before_the_first_checkpoint_is_not_thrown_away():
    async def body(_run, step):
        await asyncio.sleep(3)
        await step("a")

    assert await stop_midway(body) == ("a", "")


async def test_a_run_that_is_handling_an_error_is_not_handed_over():
    async def body(_run, step):
        await step("a")
        try:
            raise ConnectionError
        except ConnectionError:
            await step("b")
        await step("c")

    assert await stop_midway(body, 0.5) == ("ab", "c")


async def test_a_run_that_could_not_resume_is_not_handed_over():
    twins = [type("Twin", (ValueError,), {}) for _ in range(2)]  # no name tells them apart

    async def fail() -> None:
        raise twins[0]

    async def body(run, step):
        await step("a")
        with contextlib.suppress(ValueError):
            await run.checkpoint("fails", fail)
        await step("b")
        await step("c")

    assert await stop_midway(body, 1.5) == ("abc", "")


@pytest.mark.parametrize("run_in", ["thread", pytest.param("process", marks=pytest.mark.slow)])
async def test_a_plain_task_is_handed_over(run_in):
    in_thread = task(steps_in_process.function)
    steps = steps_in_process if run_in == "process" else in_thread
    async with VirtualCluster(patience_s=60) as cluster:
        client, stops = cluster.client(), []
        write = client.write_checkpoints

        async def stopping(items, **options):
            if items[0].name == "step#2":
                stops.append(asyncio.create_task(worker.stop(grace_ms=60_000)))
                await asyncio.sleep(0)
            return await write(items, **options)

        client.write_checkpoints = stopping
        job = await steps.submit(client)
        await (worker := Worker(client, tasks=[steps])).run()
        await asyncio.gather(*stops)
        names = [each.name async for each in client.checkpoints(job.execution_id)]
        assert [name for name in names if name[0] != "$"] == ["step", "step#2"]
        async with Worker(client, tasks=[in_thread]):
            assert await job.result() == [0, 1, 2, 3]
        assert (await client.execution(job.execution_id)).attempts_used == 1


async def lose_a_worker(client):
    await client.claim(worker="lost", queue="default", lease_ms=1_000, wait_ms=1_000)


async def claim(client):
    [one] = (await client.claim(worker="other", queue="default", wait_ms=10_000)).executions
    return one.execution_id, one.token


@pytest.mark.parametrize("max_attempts", [2, 5])
async def test_a_lost_worker_is_logged_once_despite_releases_and_resumptions(max_attempts, caplog):
    @task(retry=Retry(max_attempts=max_attempts))
    async def waiting() -> None:
        run = current_execution()
        await run.checkpoint("slow", asyncio.sleep, 5)
        for _ in range(3):
            await run.sleep("pause", timedelta(minutes=1))

    async with VirtualCluster(patience_s=60) as cluster:
        client = cluster.client()
        job = await waiting.submit(client)
        await lose_a_worker(client)
        async with Worker(client, tasks=[waiting]) as worker:
            await asyncio.sleep(4)
            await worker.stop(0)
        async with Worker(client, tasks=[waiting]):
            await job.result()
    assert caplog.text.count("lost its worker") == caplog.text.count("attempt 1 lost its") == 1


async def test_a_suspension_that_is_no_longer_kept_still_ends_a_series_of_lost_workers():
    async with VirtualCluster(patience_s=60) as cluster:
        client = cluster.client()
        await client.create(payload=1)
        for _ in range(23):
            await client.release([Hold(*await claim(client))])
        await lose_a_worker(client)
        await client.suspend([Suspension(*await claim(client), delay_ms=0)])
        claimed = await client.claim(worker="next", queue="default", wait_ms=1_000)
    assert (len(claimed.executions), claimed.expiries) == (1, ())


@pytest.mark.parametrize("is_durable", [True, False])
async def test_task_that_catches_a_stop_goes_on_in_another_worker(is_durable):
    loop, stops = asyncio.get_running_loop(), []

    def work(item: int) -> int:
        run = current_execution()
        if item == 1 and not stops:
            stops.append(asyncio.run_coroutine_threadsafe(worker.stop(0), loop))
            run.interrupted.wait_in_thread()
        run.raise_if_cancelled()
        return item

    @task
    def careless() -> list[int]:
        run, done = current_execution(), []
        for item in range(3):
            with contextlib.suppress(Exception):
                done.append(run.sync.checkpoint("work", work, item) if is_durable else work(item))
        return done

    async with VirtualCluster(patience_s=60) as cluster:
        client = cluster.client()
        job = await careless.submit(client)
        async with Worker(client, tasks=[careless]) as worker:
            await asyncio.sleep(1)
        async with Worker(client, tasks=[careless]):
            assert await job.result() == [0, 1, 2]
