"""An interrupted run is never a success, and a job with one attempt starts only once."""

import asyncio
import contextlib
from datetime import timedelta

import pytest

from timeball.client import App, Retry, Worker, current_execution
from timeball.client.testing import VirtualCluster

SECOND = timedelta(seconds=1)
ONCE = Retry(max_attempts=1)
KINDS = ["async", "plain", "async batch", "plain batch"]


@pytest.fixture
async def cluster():
    async with VirtualCluster(patience_s=60) as cluster:
        yield cluster


class Import:
    """A task of any kind that is interrupted in its first start, and ignores a row's errors.

    `catches` is what it ignores. With `on_purpose`, it ends early when it finds `stopping` set.
    """

    def __init__(self, kind, catches=BaseException, on_purpose=False, **options):
        self.app, self.starts, self.rows = App("shop"), [], []
        self.started = asyncio.Event()
        loop = asyncio.get_running_loop()

        def begin(names):
            self.starts += names
            self.rows.clear()
            return len(self.starts) == len(names)

        def plain(names: list[str]) -> None:
            run, is_first = current_execution(), begin(names)
            for row in range(30):
                if is_first and row == 4:
                    loop.call_soon_threadsafe(self.started.set)
                    run.interrupted.wait_in_thread()
                with contextlib.suppress(catches):
                    run.raise_if_cancelled()
                    self.rows.append(row)
                if on_purpose and run.stopping:
                    return

        async def awaited(names: list[str]) -> None:
            run, is_first = current_execution(), begin(names)
            for row in range(30):
                with contextlib.suppress(catches):
                    if is_first and row == 4:
                        self.started.set()
                        await asyncio.sleep(3_600)
                    self.rows.append(row)
                if on_purpose and run.stopping:
                    return

        self.is_batch = "batch" in kind
        define = self.app.batch(size=2, **options) if self.is_batch else self.app.task(**options)
        self.task = define(awaited if "async" in kind else plain)

    async def enqueue(self):
        calls = [("ann",), ("bob",)] if self.is_batch else [(["ann"],)]
        return await self.task.aenqueue_many(calls)

    async def stop_in_first_start(self, cluster, **options):
        jobs = await self.enqueue()
        async with Worker(cluster.client(), tasks=self.app, **options) as worker:
            await self.started.wait()
            await worker.stop(0)
        async with Worker(cluster.client(), tasks=self.app):
            await cluster.run_until_idle()
        return [await cluster.client().execution(job.id) for job in jobs]


def outcomes(views):
    return {(view.state, *(attempt.outcome for attempt in view.attempts)) for view in views}


@pytest.mark.parametrize("kind", KINDS)
async def test_task_that_catches_the_stop_runs_again(cluster, kind):
    work = Import(kind)
    views = await work.stop_in_first_start(cluster)
    assert outcomes(views) == {("succeeded", "released", "succeeded")}
    assert work.rows == list(range(30))


@pytest.mark.parametrize("kind", KINDS)
async def test_task_that_checks_stopping_ends_early_on_purpose(cluster, kind):
    work = Import(kind, on_purpose=True, retry=ONCE)
    assert outcomes(await work.stop_in_first_start(cluster)) == {("succeeded", "succeeded")}
    assert len(work.rows) < 30


@pytest.mark.parametrize("kind", KINDS)
async def test_middleware_that_handles_every_error_makes_no_success_of_a_stop(cluster, kind):
    async def careless(context, call_next):
        with contextlib.suppress(BaseException):
            return await call_next(context)

    work = Import(kind, catches=())
    views = await work.stop_in_first_start(cluster, middleware=[careless])
    assert outcomes(views) == {("succeeded", "released", "succeeded")}


@pytest.mark.parametrize("kind", KINDS)
async def test_around_run_does_not_commit_after_a_caught_stop(cluster, kind):
    work, committed = Import(kind), []

    @work.app.around_run
    def transaction(_run):
        yield
        committed.append(len(work.rows))

    await work.stop_in_first_start(cluster)
    assert committed == [30]


async def test_stop_during_a_closing_hook_keeps_the_success(cluster):
    app, in_hook = App("shop"), asyncio.Event()

    @app.after_run
    async def tidy(_run):
        in_hook.set()
        await asyncio.sleep(3_600)

    @app.task(retry=ONCE)
    async def pay() -> str:
        return "paid"

    job = await pay.aenqueue()
    async with Worker(cluster.client(), tasks=app) as worker:
        await in_hook.wait()
        await worker.stop(0)
    assert await job.result() == "paid"


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("options", [{}, {"retry": ONCE}])
async def test_task_that_catches_its_cancellation_ends_cancelled(kind, options):
    # The notice of a cancellation takes time, which must pass while a thread waits for it.
    async with VirtualCluster(patience_s=0.1) as cluster:
        work = Import(kind, **options)
        jobs = await work.enqueue()
        async with Worker(cluster.client(), tasks=work.app):
            await work.started.wait()
            for job in jobs:
                await job.cancel()
            # Time no longer waits for the thread, so a wait may end before the thread has woken.
            states = {"running"}
            while "running" in states:
                states = {(await cluster.client().wait(job.id)).state for job in jobs}
    assert states == {"cancelled"}


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("catches", [(), BaseException])
async def test_job_with_one_attempt_is_a_dead_letter_after_a_stop(cluster, kind, catches):
    work, failures = Import(kind, catches, retry=ONCE), []
    work.app.on_failure(failures.append)
    views = await work.stop_in_first_start(cluster)
    assert outcomes(views) == {("dead", "failed")}
    assert len(work.starts) == len(failures) == len(views)
    assert all("only one attempt" in view.attempts[0].message for view in views)


async def test_job_with_one_attempt_that_has_not_started_goes_back(cluster):
    work = Import("async", retry=ONCE)
    await work.enqueue()
    waiting = await work.task.aenqueue(["bob"])
    async with Worker(cluster.client(), tasks=work.app, concurrency=1, prefetch=1) as worker:
        await cluster.advance(SECOND)
        await worker.stop(0)
    async with Worker(cluster.client(), tasks=work.app):
        await waiting.result()
    view = await cluster.client().execution(waiting.id)
    assert outcomes([view]) == {("succeeded", "released", "succeeded")}
    assert work.starts == ["ann", "bob"]


@pytest.mark.parametrize(("drain", "state"), [(0 * SECOND, "dead"), (9 * SECOND, "succeeded")])
async def test_durable_job_with_one_attempt_is_handed_over_only_between_steps(
    cluster, drain, state
):
    app, paid = App("shop"), []

    async def pay(part: int) -> None:
        paid.append(part)
        await asyncio.sleep(5)

    @app.task(retry=ONCE)
    async def order() -> None:
        for part in range(2):
            await current_execution().checkpoint(f"pay {part}", pay, part)

    job = await order.aenqueue()
    async with Worker(cluster.client(), tasks=app) as worker:
        await cluster.advance(SECOND)
        await worker.stop(drain)
    async with Worker(cluster.client(), tasks=app):
        await cluster.run_until_idle()
    assert (await job.state(), paid) == (state, [0] if state == "dead" else [0, 1])


@pytest.mark.parametrize("how", ["worker dies", "timeout"])
async def test_batch_with_one_attempt_is_not_repeated_after_it_is_lost(cluster, how):
    work, failures = Import("async batch", (), retry=ONCE, timeout=5 * SECOND), []
    work.app.on_failure(failures.append)
    jobs = await work.enqueue()
    if how == "worker dies":
        await cluster.client().claim(worker="doomed", batches=True, wait_ms=5_000)
    async with Worker(cluster.client(), tasks=work.app):
        await cluster.advance(60 * SECOND)
    assert {await job.state() for job in jobs} == {"dead"}
    assert len(work.starts) == len(failures) == (2 if how == "timeout" else 0)


async def test_repeated_notice_of_a_cancellation_is_no_check_of_the_task(cluster):
    app = App("shop")

    @app.task
    async def careless() -> None:
        for _ in range(5):  # several heartbeats
            with contextlib.suppress(BaseException):
                await asyncio.sleep(1)

    job = await careless.aenqueue()
    async with Worker(cluster.client(), tasks=app, lease_ms=1_500):
        await cluster.advance(SECOND / 2)
        await job.cancel()
        await cluster.advance(9 * SECOND)
    assert await job.state() == "cancelled"
