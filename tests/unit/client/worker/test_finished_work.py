"""In an outage, finished work is reported later. Work that may have ended early is not."""

import asyncio
import contextlib
import threading
from datetime import timedelta
from functools import partial

import pytest

from timeball.client import (
    App,
    LeaseLost,
    NonRetryable,
    Retry,
    Unavailable,
    Worker,
    current_execution,
)
from timeball.client.otel import trace_handler
from timeball.client.testing import VirtualCluster
from timeball.client.worker.hosting.django_requests import around_middleware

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

    @contextlib.contextmanager
    def nodes_down(self):
        """Unlike in a partition, the cluster still has the leases afterwards."""
        client, is_down = self.worker.client, True
        heartbeat, write = client.heartbeat, client.write_checkpoints
        holds = [lease.id_and_token for lease in self.worker._session.running()]

        async def keep_leases():
            while await heartbeat(holds):  # noqa: ASYNC110
                await asyncio.sleep(1)

        async def retry(send, items, timeout_ms):
            for _ in range(timeout_ms // 1_000):
                await asyncio.sleep(1)
                if not is_down:
                    return await send(items)
            raise Unavailable("no node responds")

        keeping = asyncio.create_task(keep_leases())
        client.heartbeat = partial(retry, heartbeat)
        client.write_checkpoints = partial(retry, write)
        yield
        client.heartbeat, client.write_checkpoints, is_down = heartbeat, write, False
        keeping.cancel()

    async def results_from_another_worker(self):
        async with Worker(self.cluster.client(), tasks=self.app):
            return [await job.result() for job in self.jobs]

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
@pytest.mark.parametrize("middleware", [[], [around_middleware, trace_handler, pass_through]])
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


async def test_task_with_a_hook_around_it_that_returns_within_its_lease_runs_once(shop):
    @shop.app.task
    def pay() -> None:
        shop.work()

    @pay.around_run
    def in_flask(run):
        yield

    await shop.start(pay)
    assert await shop.outage(returns_s=2) == ["succeeded"]


@pytest.mark.parametrize(
    ("is_partition", "grace_s", "times"), [(False, 3_600, 1), (False, 10, 2), (True, 3_600, 2)]
)
async def test_finished_steps_are_sent_until_a_node_responds_or_the_worker_must_stop(
    shop, caplog, is_partition, grace_s, times
):
    charges, orders = [], list(range(13))

    async def charge(order: int) -> int:
        shop.began.set()
        await asyncio.sleep(2 + order / 10)
        charges.append(order)
        return order

    @shop.app.task
    async def pay(order: int) -> int:
        return await current_execution().checkpoint("charge", charge, order)

    await shop.start(pay, [(order,) for order in orders], concurrency=13)
    with shop.cluster.unreachable() if is_partition else shop.nodes_down():
        await asyncio.sleep(20)
        stopping = asyncio.create_task(shop.worker.stop(grace_s * SECOND))
        await asyncio.sleep(30)
    await asyncio.wait_for(stopping, 10)
    assert await shop.results_from_another_worker() == orders
    assert sorted(charges) == sorted(times * orders)
    assert caplog.text.count("could not be stored") == 13 * (grace_s == 10)


@pytest.mark.parametrize(
    ("returns_s", "looks", "attempt"), [(2, True, 1), (12, False, 1), (12, True, 2)]
)
async def test_plain_step_is_kept_unless_it_has_seen_the_loss(shop, returns_s, looks, attempt):
    went_on = []

    def charge() -> int:
        shop.work()
        run = current_execution()
        return 0 if looks and run.lost else run.attempt

    @shop.app.task
    def pay() -> int:
        charged = current_execution().sync.checkpoint("charge", charge)
        went_on.append(current_execution().attempt)
        return charged

    await shop.start(pay)
    session = shop.worker._session
    with shop.nodes_down():
        await asyncio.sleep(returns_s)
        shop.may_end.set()
        while session.running() and not session._checkpoints._unsettled:  # noqa: ASYNC110
            await asyncio.sleep(0)
        await asyncio.sleep(40)
    await shop.worker.stop()
    assert await shop.results_from_another_worker() == [attempt]
    assert went_on == [2]
