"""Handlers that outlast their timeout, and jobs whose worker has died, against a real node."""

import asyncio
import logging
import threading
from contextlib import suppress
from datetime import datetime

import pytest

from timeball.client import Retry, Worker
from timeball.client.testing import VirtualCluster

log = logging.getLogger("app")
THRICE = Retry(max_attempts=3, backoff="list", delays_ms=(10,))


@pytest.fixture
async def cluster():
    async with VirtualCluster(patience_s=0.02) as cluster:
        yield cluster


class Hanging:
    """A plain handler that ignores its interrupt until it may end."""

    def __init__(self):
        self.started = []
        self.entered, self.may_end = threading.Event(), threading.Event()

    def __call__(self, context):
        self.started.append((context.payload, context.attempt))
        if context.payload == "hang" and context.attempt == 1:
            log.warning("calling the bank")
            self.entered.set()
            self.may_end.wait(60)

    async def in_thread(self, context):
        await asyncio.to_thread(self, context)

    async def submit(self, client, **options):
        """Submit the hanging job. Virtual time stands still until its thread runs."""
        job = await client.create(payload="hang", timeout_ms=1_000, retry=THRICE, **options)
        while not self.entered.wait(0.001):  # noqa: ASYNC110
            await asyncio.sleep(0)
        return job.execution_id

    async def end(self, cluster, worker):
        cluster._time._max_freeze_s = 60  # so that later handlers take no virtual time
        self.may_end.set()
        while not worker.counts["lost"]:  # noqa: ASYNC110
            await asyncio.sleep(0)


@pytest.fixture
def hanging():
    handler = Hanging()
    yield handler
    handler.may_end.set()


@pytest.mark.parametrize("kind", ["plain", "to_thread"])
async def test_a_timed_out_attempt_keeps_its_lease_until_its_thread_ends(
    cluster, hanging, kind, caplog
):
    client = cluster.client()
    await client.update_queue("default", max_concurrency_per_key=1)
    handler = hanging if kind == "plain" else hanging.in_thread
    async with Worker(client, "default", handler) as worker:
        hung = await hanging.submit(client, concurrency_key="k")
        other = await client.create(payload="other", concurrency_key="k")
        await cluster.advance(seconds=30)
        started, view = list(hanging.started), await client.execution(hung)
        [listed] = [one async for one in client.workers()]
        await hanging.end(cluster, worker)
        assert started == [("hang", 1)]
        [attempt] = view.attempts
        assert (view.state, attempt.error_type) == ("running", "AttemptTimedOut")
        assert "self.may_end.wait(60)" in attempt.backtrace
        assert "calling the bank" in attempt.output
        assert (listed.running, listed.stuck, listed.executions[0].stuck) == (1, 1, True)
        await cluster.advance(seconds=1)
        await client.wait(other.execution_id)
        view = await client.wait(hung)
    assert (view.attempts[0].outcome, view.attempts[0].backtrace) == (
        "timed_out",
        attempt.backtrace,
    )
    timeout, stuck = [one.getMessage() for one in caplog.records if one.levelname == "ERROR"][:2]
    assert f"(execution {hung}, attempt 1 of 3) failed: AttemptTimedOut" in timeout
    assert "is stuck" in stuck


async def test_the_timeout_of_an_async_handler_is_stored_with_its_stack(cluster):
    async def handler(context):
        await asyncio.sleep(3_600)

    client = cluster.client()
    job = await client.create(timeout_ms=1_000, retry=Retry(max_attempts=1))
    async with Worker(client, "default", handler):
        view = await client.wait(job.execution_id)
    assert view.reason == "attempts_exhausted:timed_out"
    assert view.attempts[0].message == "the attempt exceeded its timeout_ms of 1000"
    assert "await asyncio.sleep(3_600)" in view.attempts[0].backtrace


async def test_a_last_attempt_does_not_time_out_while_its_start_is_in_flight(cluster):
    async def handler(context):
        return "ran"

    async def slow_start(holds):
        reports = await start(holds)
        await asyncio.sleep(2)
        return reports

    client = cluster.client()
    start, client.start = client.start, slow_start
    job = await client.create(timeout_ms=1_000, retry=Retry(max_attempts=1))
    async with Worker(client, "default", handler):
        view = await client.wait(job.execution_id)
    assert [attempt.outcome for attempt in view.attempts] == ["succeeded"]


async def test_retry_waits_for_the_timed_out_thread_if_the_cluster_ends_its_lease(cluster, hanging):
    client = cluster.client()
    async with Worker(client, "default", hanging, hold_timeouts=False) as worker:
        hung = await hanging.submit(client)
        await cluster.advance(seconds=30)
        started, view = list(hanging.started), await client.execution(hung)
        await hanging.end(cluster, worker)
        assert started == [("hang", 1)]
        assert [attempt.outcome for attempt in view.attempts] == ["timed_out", "open"]
        await client.wait(hung)
    assert hanging.started[1] == ("hang", 2)


async def test_stuck_attempt_whose_worker_dies_is_recorded_as_timed_out(cluster, hanging):
    client = cluster.client()
    running = asyncio.create_task(Worker(client, "default", hanging).run())
    hung = await hanging.submit(client)
    await cluster.advance(seconds=2)
    running.cancel()
    await cluster.advance(seconds=30)
    [attempt] = (await client.execution(hung)).attempts
    assert (attempt.outcome, attempt.error_type) == ("timed_out", "AttemptTimedOut")


@pytest.mark.parametrize(
    ("max_attempts", "place", "prefetch"), [(2, 0, None), (2, 3, 0), (3, 6, None), (5, 0, None)]
)
async def test_only_the_job_that_kills_its_workers_is_dead_lettered(
    cluster, max_attempts, place, prefetch
):
    client, crashed = cluster.client(), asyncio.Event()

    async def handler(context):
        if context.payload == "crash":
            await asyncio.sleep(1)
            crashed.set()
        await asyncio.sleep(30)

    async def restart_after_each_crash():
        while True:
            crashed.clear()
            running = asyncio.create_task(
                Worker(client, "default", handler, prefetch=prefetch).run()
            )
            try:
                await crashed.wait()
            finally:
                running.cancel()
                with suppress(asyncio.CancelledError):
                    await running

    payloads = ["sound"] * 6
    payloads.insert(place, "crash")
    retry = Retry(max_attempts=max_attempts, backoff="list", delays_ms=(100,))
    jobs = [await client.create(payload=one, retry=retry) for one in payloads]
    supervisor = asyncio.create_task(restart_after_each_crash())
    states = [(await client.wait(job.execution_id, wait_ms=600_000)).state for job in jobs]
    supervisor.cancel()
    with suppress(asyncio.CancelledError):
        await supervisor
    assert states == ["dead" if one == "crash" else "succeeded" for one in payloads]


async def test_jobs_run_together_again_after_a_single_crash(cluster):
    async def handler(context):
        await asyncio.sleep(30)

    client = cluster.client()
    jobs = [await client.create(retry=THRICE) for _ in range(5)]
    await client.claim(worker="lost", max_executions=5, lease_ms=1_000)
    async with Worker(client, "default", handler):
        await cluster.advance(seconds=32)
        assert {(await client.execution(job.execution_id)).state for job in jobs} == {"succeeded"}


async def test_the_duration_of_an_attempt_includes_the_time_before_its_first_heartbeat(cluster):
    async def work(_):
        await asyncio.sleep(4)

    client = cluster.client()
    async with Worker(client, "default", work):
        job = await client.create()
        (attempt,) = (await client.wait(job.execution_id)).attempts
    began, ended = map(datetime.fromisoformat, (attempt.started_at, attempt.finished_at))
    assert (ended - began).total_seconds() == pytest.approx(4, abs=0.1)


@pytest.mark.parametrize("cause", ["frozen", "frozen until its end", "outage"])
async def test_a_lease_that_expires_in_a_frozen_process_is_logged_with_its_cause(
    cluster, cause, caplog
):
    async def crunch(context):
        if context.attempt > 1:
            return
        await asyncio.sleep(1)
        if cause == "outage":
            with cluster.unreachable():
                await asyncio.sleep(25)
        cluster._time._now_s += 25  # time passes while nothing else runs
        if cause == "frozen":
            await asyncio.sleep(1)

    async with Worker(client := cluster.client(), "default", crunch):
        job = await client.create(retry=THRICE)
        await cluster.advance(minutes=1)
    named = [line for line in caplog.messages if "could not run" in line]
    assert [job.execution_id in line for line in named] == ([] if cause == "outage" else [True])
