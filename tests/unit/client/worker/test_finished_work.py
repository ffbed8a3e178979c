"""In an outage, finished work is reported later. Work that may have ended early is not."""

import asyncio
import contextlib
import threading
from datetime import timedelta

import pytest

from timeball.client import (
    App,
    InvalidRequest,
    LeaseLost,
    NonRetryable,
    Retry,
    Worker,
    current_execution,
)
from timeball.client.testing import VirtualCluster

SECOND = timedelta(seconds=1)
AT_ONCE = Retry(max_attempts=3, backoff="list", delays_ms=(1,))


class Shop:
    """A worker with a lease of 10 s. Virtual time passes while its threads are in `work`."""

    def __init__(self, cluster):
        self.app, self.cluster = App("shop", retry=AT_ONCE), cluster
        self.began, self.may_end = threading.Event(), threading.Event()

    def work(self):
        self.began.set()
        assert self.may_end.wait(60)

    async def start(self, task, calls=((),), **options):
        self.jobs = await task.aenqueue_many(calls)
        self.worker = Worker(self.cluster.client(), tasks=self.app, **options)
        self.worker.start()
        await asyncio.sleep(0.5)
        assert self.began.wait(60)

    async def outage(self, returns_s=12, lasts_s=50):
        """Return the outcome of each job's first attempt."""
        with self.cluster.unreachable():
            await asyncio.sleep(returns_s)
            self.may_end.set()
            while self.worker._session.running():  # noqa: ASYNC110 (no virtual time may pass)
                await asyncio.sleep(0)
            await asyncio.sleep(lasts_s - returns_s)
        await asyncio.sleep(10)
        await self.worker.stop()
        return await self.outcomes()

    async def outcomes(self):
        views = [await self.cluster.client().execution(job.id) for job in self.jobs]
        return [view.attempts[0].outcome for view in views]


@pytest.fixture
async def shop():
    async with VirtualCluster(patience_s=0.05) as cluster:
        yield Shop(cluster)


async def pass_through(context, call_next):
    return await call_next(context)


@pytest.mark.parametrize(("returns_s", "lasts_s"), [(2, 13), (2, 50), (12, 13), (12, 50), (40, 41)])
@pytest.mark.parametrize("middleware", [[], [pass_through]])
async def test_task_that_returns_in_an_outage_runs_once(shop, returns_s, lasts_s, middleware):
    seen = []

    @shop.app.task
    def pay() -> str:
        run = current_execution()
        assert not any((run.lost, run.interrupted, run.error))  # it looks, but before the loss
        shop.work()
        return "paid"

    pay.after_run(lambda run: seen.append((run.result, run.error)))
    await shop.start(pay, middleware=middleware)
    assert await shop.outage(returns_s, lasts_s) == ["succeeded"]
    assert seen == [("paid", None)]


async def test_large_result_outlasts_an_outage(shop):
    @shop.app.task
    def render() -> str:
        shop.work()
        return "x" * 50_000

    await shop.start(render)
    assert await shop.outage(12, 120) == ["succeeded"]


async def test_final_error_in_an_outage_is_not_retried(shop):
    failures = []

    @shop.app.task
    def pay() -> None:
        shop.work()
        raise NonRetryable("declined")

    pay.on_failure(lambda run: failures.append(str(run.error)))
    await shop.start(pay)
    assert await shop.outage() == ["failed"]
    assert failures == ["declined"]


LOOKS = {
    "lost": lambda run: bool(run.lost),
    "interrupted": lambda run: run.interrupted.is_set(),
    "wait": lambda run: run.lost.wait_in_thread(timeout=timedelta(0)),
    "error": lambda run: run.error,
    "is_interrupted": lambda run: run.is_interrupted,
    "raise_if_lost": lambda run: run.raise_if_lost(),
    "raise_if_cancelled": lambda run: run.raise_if_cancelled(),
    "checkpoint": lambda run: run.sync.checkpoint("charge", int),
}


@pytest.mark.parametrize("look", LOOKS)
async def test_task_that_has_seen_the_loss_and_returns_has_not_succeeded(shop, look):
    @shop.app.task
    def export() -> None:
        shop.work()
        with contextlib.suppress(LeaseLost):
            LOOKS[look](current_execution())

    await shop.start(export)
    assert await shop.outage() == ["lease_expired"]


async def test_task_that_the_loss_has_woken_has_not_succeeded(shop):
    @shop.app.task
    def export() -> None:
        with current_execution().interrupted.calling(shop.may_end.set):
            shop.work()

    await shop.start(export)
    assert await shop.outage() == ["lease_expired"]


async def test_async_task_that_swallows_its_cancellation_has_not_succeeded(shop):
    @shop.app.task
    async def export() -> None:
        shop.began.set()
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.sleep(60)

    await shop.start(export)
    assert await shop.outage() == ["lease_expired"]


async def test_task_that_exceeds_its_timeout_after_the_loss_has_not_succeeded(shop):
    @shop.app.task(timeout=20 * SECOND)
    def export() -> None:
        shop.work()

    await shop.start(export)
    assert await shop.outage(returns_s=25) == ["lease_expired"]


async def test_task_whose_hook_has_rolled_back_has_not_succeeded(shop):
    committed = []

    @shop.app.task
    def export() -> None:
        shop.work()

    @export.around_run
    def transaction(run):
        yield
        committed.append(run.context.attempt)

    await shop.start(export)
    assert await shop.outage() == ["lease_expired"]
    assert 1 not in committed


@pytest.mark.parametrize(
    ("look", "outcome"),
    [
        (lambda _: None, "succeeded"),
        (lambda run: bool(run.lost), "lease_expired"),
        (lambda run: bool(run.batch[1].lost), "lease_expired"),
    ],
)
async def test_batch_succeeds_unless_it_has_seen_any_loss(shop, look, outcome):
    @shop.app.batch(size=3, wait=SECOND)
    def store(numbers: list[int]) -> None:
        shop.work()
        look(current_execution())

    await shop.start(store, [(1,), (2,), (3,)])
    assert await shop.outage() == 3 * [outcome]


@pytest.mark.parametrize(("grace_s", "outcome"), [(3_600, "succeeded"), (30, "lease_expired")])
async def test_stopping_worker_keeps_outcomes_until_its_deadline(shop, caplog, grace_s, outcome):
    @shop.app.task
    async def pay() -> None:
        shop.began.set()
        await asyncio.sleep(2)

    await shop.start(pay, 13 * [()], concurrency=13)
    with shop.cluster.unreachable():
        stopping = asyncio.create_task(shop.worker.stop(grace_s * SECOND))
        await asyncio.sleep(32)
        assert stopping.done() == (grace_s == 30)
        await asyncio.sleep(18)
    await asyncio.wait_for(stopping, 10)
    assert await shop.outcomes() == 13 * [outcome]
    named = " ".join(line for line in caplog.messages if "could not be reported" in line)
    assert {job.id in named for job in shop.jobs} == {grace_s == 30}


async def test_stopping_worker_keeps_its_leases_on_an_older_server(shop):
    @shop.app.task
    async def export() -> None:
        shop.began.set()
        await asyncio.sleep(25)

    await shop.start(export)
    heartbeat, rejected = shop.worker.client.heartbeat, []

    async def of_older_server(items, **options):
        if any(getattr(item, "stopping", False) for item in items):
            rejected.append(items)
            raise InvalidRequest.at("items[0].stopping", "unknown field")
        return await heartbeat(items, **options)

    shop.worker.client.heartbeat = of_older_server
    await shop.worker.stop(30 * SECOND)
    assert (await shop.outcomes(), len(rejected)) == (["succeeded"], 1)
