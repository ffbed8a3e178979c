"""A batch task tells a bad item from a service that is down or asks for a pause."""

import asyncio
import sqlite3
import urllib.error
from datetime import timedelta
from itertools import pairwise
from types import SimpleNamespace

import pytest

from support.tasks import batches
from timeball.client import (
    App,
    Cron,
    NonRetryable,
    Retry,
    RetryLater,
    Snooze,
    Worker,
    current_execution,
)
from timeball.client.testing import RecordingCluster, VirtualCluster

SECOND = timedelta(seconds=1)
ONCE, TWICE = Retry(max_attempts=1), Retry(max_attempts=2)


class Unknown(Exception):
    def __init__(self, **attributes):
        vars(self).update(attributes)


def http_error(status, retry_after=None):
    headers = {} if retry_after is None else {"Retry-After": str(retry_after)}
    return Unknown(response=SimpleNamespace(status_code=status, headers=headers))


class Service:
    """A batch task that raises what `error_for` returns for the items and the number of a call."""

    def __init__(self, size, error_for, **options):
        self.app, self.items = App("shop"), [(n,) for n in range(size)]
        self.calls, self.times, self.stored = [], [], []

        @self.app.batch(size=size, wait=SECOND / 20, **options)
        async def store(numbers: list[int]) -> None:
            self.calls.append(len(numbers))
            self.times.append(asyncio.get_running_loop().time())
            if (error := error_for(numbers, len(self.calls))) is not None:
                raise error
            self.stored += numbers

        self.task = store

    async def run(self):
        """Return the items that were not stored."""
        async with VirtualCluster(tasks=self.app) as cluster:
            await self.task.aenqueue_many(self.items)
            await cluster.run_until_idle()
        assert len(self.stored) == len(set(self.stored))
        return set(range(len(self.items))) - set(self.stored)

    @property
    def pauses(self):
        return [round(after - before, 2) for before, after in pairwise(self.times)]


@pytest.mark.parametrize(
    ("size", "error"),
    [
        (500, ConnectionRefusedError),
        (20, Unknown),
        (20, lambda: http_error(401)),
        (20, lambda: http_error(500)),
        (20, lambda: Unknown(status_code=503, headers=7)),
    ],
)
async def test_outage_costs_five_calls_for_each_attempt(size, error):
    attempts = 1 if size == 500 else 3
    service = Service(size, lambda _, call: error() if call <= 5 * attempts else None)
    assert not await service.run()
    assert service.calls == attempts * [size, 1, 1, 1, size - 3] + [size]
    assert service.pauses[:4] == [0.25, 0.5, 1, 2]


@pytest.mark.parametrize(
    ("size", "bad", "error"),
    [
        (500, {137}, Unknown),
        (20, {0}, ConnectionRefusedError),
        (20, {19}, lambda: http_error(500)),
        (20, {3}, lambda: RuntimeError("cannot index 'rate_limit_error'")),
        (4, {0, 1, 2}, Unknown),
        (60, set(range(40)), Unknown),
        (20, set(range(19)), sqlite3.IntegrityError),
        (20, set(range(19)), NonRetryable),
        (20, set(range(19)), lambda: http_error(422)),
    ],
)
async def test_bad_items_die_alone(size, bad, error):
    service = Service(size, lambda items, _: error() if bad & set(items) else None, retry=TWICE)
    assert await service.run() == bad
    assert len(service.calls) <= 2 * 21 * len(bad)


@pytest.mark.parametrize(
    "error", [lambda n: RuntimeError(f"no user {n}"), lambda _: KeyError("id")]
)
async def test_last_attempt_searches_on_if_the_errors_point_to_items(error):
    bad = set(range(24)) - {5, 13}

    def error_for(items, _):
        return next((error(item) for item in items if item in bad), None)

    service = Service(24, error_for, retry=TWICE)
    assert await service.run() == bad


async def test_no_good_item_dies_among_many_bad_ones():
    bad = set(range(48)) - {5, 29, 46}
    service = Service(48, lambda items, _: Unknown() if bad & set(items) else None, retry=TWICE)
    assert await service.run() == bad


@pytest.mark.parametrize(
    "error", [ValueError, Unknown, ConnectionRefusedError, lambda: http_error(429, 60)]
)
async def test_jobs_with_one_attempt_get_one_call(error):
    service = Service(8, lambda items, _: error() if 7 in items else None, retry=ONCE)
    assert (await service.run(), service.calls) == (set(range(8)), [8])


async def test_only_the_jobs_with_further_attempts_are_halved():
    service = Service(8, lambda items, _: ValueError() if 7 in items else None, retry=TWICE)
    async with VirtualCluster(tasks=service.app) as cluster:
        await service.task.with_options(retry=ONCE).aenqueue_many(service.items[:4])
        await service.task.aenqueue_many(service.items[4:])
        await cluster.run_until_idle()
    assert (service.calls[:2], service.stored) == ([8, 2], [4, 5, 6])


def caused(error, cause):
    error.__cause__ = cause
    return error


@pytest.mark.parametrize(
    ("error", "options", "calls"),
    [
        (lambda call: caused(RuntimeError(call), ConnectionRefusedError()), {"retry": TWICE}, 10),
        (lambda call: caused(RuntimeError(call), http_error(502)), {"retry": TWICE}, 10),
        (ConnectionRefusedError, {"retry_on": KeyError}, 5),
    ],
)
async def test_outage_in_the_last_attempt_costs_few_calls(error, options, calls):
    service = Service(60, lambda _, call: error(call), **options)
    await service.run()
    assert len(service.calls) == calls


async def test_item_that_is_not_retried_dies_alone_beside_a_429():
    def error_for(items, _):
        errors = [NonRetryable(), http_error(429, 1)]
        return ExceptionGroup("requests", errors) if 3 in items else None

    assert await Service(8, error_for).run() == {3}


@pytest.mark.parametrize("size", [1, 9])
async def test_being_told_to_wait_uses_no_attempt(size):
    service = Service(size, lambda _, call: http_error(429, 60) if call < 4 else None, retry=TWICE)
    assert not await service.run()
    assert (service.calls, service.pauses) == (4 * [size], 3 * [60])


@pytest.mark.parametrize("size", [1, 3])
@pytest.mark.parametrize("is_raised", [False, True])
def test_inline_429_snoozes_without_the_failure_hook(size, is_raised):
    app, failures = App("shop"), []
    app.on_failure(failures.append)

    @app.batch(size=3, retry=TWICE)
    def store(numbers: list[int]) -> list[Exception | None]:
        if is_raised:
            raise http_error(429, 60)
        return [http_error(429, 60) for _ in numbers]

    with RecordingCluster(app) as cluster:
        jobs = store.enqueue_many([(1,)] * size)
        cluster.run_due()
        assert ({job.state() for job in jobs}, failures) == ({"suspended"}, [])


async def test_the_twelve_hours_of_a_child_do_not_begin_at_the_time_of_its_run():
    service = Service(1, lambda _, call: http_error(429, 60) if call < 4 else None, retry=TWICE)

    @service.app.task
    async def nightly() -> None:
        await current_execution().sleep("late", timedelta(hours=13))
        await current_execution().call("store", service.task.step(*service.items[0]))

    with RecordingCluster(service.app) as cluster:
        await nightly.aput_schedule("nightly", Cron("@hourly", max_runs=1))
        await cluster.aadvance(hours=15)
    assert service.stored == [0]


async def test_endless_429_uses_attempts_after_twelve_hours():
    service = Service(2, lambda *_: http_error(429, 7 * 3_600), retry=TWICE)
    with RecordingCluster(service.app, raise_errors=False) as cluster:
        await service.task.aenqueue_many(service.items)
        await cluster.arun_until_idle()
    assert service.calls == [2, 2, 2, 2]


@pytest.mark.parametrize("own", [NonRetryable, lambda: RetryLater(SECOND)])
async def test_function_may_answer_a_429_itself(own):
    service = Service(2, lambda *_: caused(own(), http_error(429, 60)), retry=ONCE)
    assert (await service.run(), service.calls) == ({0, 1}, [2])


async def test_outage_that_begins_during_the_search_ends_it():
    service = Service(100, lambda _, call: None if call == 2 else TimeoutError(), retry_on=KeyError)
    assert len(await service.run()) == 99
    assert len(service.calls) == 2 + 21 + 10 + 1  # then halves, probes and the last call


@pytest.mark.parametrize(
    ("size", "error"),
    [
        (50, lambda: http_error(429, 60)),
        (1, lambda: http_error(429, 60)),
        (5, lambda: http_error(503, 60)),
        (5, lambda: Unknown(status=429, headers={"Retry-After": "60"})),  # as aiohttp's
        (5, lambda: ExceptionGroup("requests", [http_error(429, 60)])),
    ],
)
async def test_retry_after_delays_all_jobs_without_further_calls(size, error):
    service = Service(size, lambda _, call: error() if call == 1 else None)
    assert not await service.run()
    assert (service.calls, service.pauses) == ([size, size], [60])


async def test_429_without_retry_after_follows_the_retry_policy():
    with urllib.error.HTTPError("/", 429, "slow down", {}, None) as error:
        service = Service(9, lambda _, call: error if call == 1 else None)
        assert not await service.run()
    assert service.calls == [9, 9]


@pytest.mark.parametrize("seconds", [50, 90])
@pytest.mark.parametrize("later", [lambda s: http_error(429, s), lambda s: Snooze(s * SECOND)])
async def test_delay_during_the_search_also_delays_the_other_jobs(later, seconds):
    def error_for(_, call):
        return Unknown() if call == 1 else later(seconds) if call == 2 else None

    service = Service(8, error_for, timeout=SECOND)
    assert not await service.run()
    assert service.pauses[1] >= seconds


async def test_worker_that_stops_in_a_pause_reports_its_probe_and_releases_the_rest():
    service = Service(6, lambda *_: Unknown())
    async with VirtualCluster() as cluster:
        async with Worker(cluster.client(), tasks=service.app) as worker:
            jobs = await service.task.aenqueue_many(service.items)
            await cluster.advance(milliseconds=400)
            await worker.stop(0)
        views = [await cluster.client().execution(job.id) for job in jobs]
    assert sorted(view.attempts[-1].outcome for view in views) == ["failed"] + 5 * ["released"]


def test_inline_outage_calls_the_failure_hook_of_each_job():
    service, failures = Service(9, lambda *_: ConnectionError(), retry_on=KeyError), []
    service.task.on_failure(lambda run: failures.append(run.arguments["numbers"]))
    with RecordingCluster(service.app, raise_errors=False) as cluster:
        service.task.enqueue_many(service.items)
        cluster.run_due()
    assert (service.calls, sorted(failures)) == ([9, 1, 1, 1, 6], list(range(9)))


async def test_process_tells_an_outage_from_bad_items():
    halved = batches.in_process.with_options(retry=TWICE)
    async with VirtualCluster(tasks=batches.app, patience_s=60) as cluster:
        for word, sizes in ("down", "11155555"), ("invalid", "11111111"):
            jobs = await halved.aenqueue_many([(word,)] * 8)
            await cluster.run_until_idle()
            views = [await cluster.client().execution(job.id) for job in jobs]
            assert "".join(sorted(view.attempts[0].message for view in views)) == sizes
        jobs = await halved.aenqueue_many([("throttled",)] * 9)
        await cluster.advance(seconds=1)
        assert {await job.state() for job in jobs} == {"suspended"}
