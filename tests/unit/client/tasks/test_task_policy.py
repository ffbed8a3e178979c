"""`retry_on` and `soft_timeout_ms`."""

import asyncio
import contextlib
import logging
import pickle
import select
import socket
import sqlite3
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from time import sleep

import anyio
import pytest
from asgiref.sync import sync_to_async

from support.tasks import limited
from timeball.client import (
    App,
    AttemptTimedOut,
    Retry,
    SoftTimeout,
    TaskFailed,
    Worker,
    current_execution,
    task,
)
from timeball.client.handlers.soft_timeout import delivery
from timeball.client.handlers.soft_timeout.delivery import LimitedCall
from timeball.client.testing import VirtualCluster


async def run(chosen, *args, served=None, patience_s=60):
    async with VirtualCluster(patience_s=patience_s) as cluster:
        client = cluster.client()
        job = await chosen.with_options(retry=Retry(max_attempts=2)).submit(client, *args)
        async with Worker(client, tasks=[served or chosen]):
            return await job.result()


async def failure_of(chosen, *args, **options):
    with pytest.raises(TaskFailed) as caught:
        await run(chosen, *args, **options)
    return caught.value


def in_thread(function, limit_ms=10):
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(lambda: LimitedCall(limit_ms, "work").run(function, {})).result()


@pytest.mark.parametrize(
    "chosen",
    [
        limited.raise_in_loop,
        limited.raise_in_thread,
        pytest.param(limited.raise_in_process, marks=pytest.mark.slow),
    ],
)
async def test_an_unlisted_error_ends_the_job_under_its_own_type(chosen):
    [attempt] = (await failure_of(chosen, "other")).execution.attempts
    assert attempt.error_type == "KeyError"
    assert chosen.name in attempt.backtrace


@pytest.mark.parametrize(
    ("error", "attempts"), [("listed", 2), ("later", 2), ("listed group", 2), ("mixed group", 1)]
)
async def test_retry_on_covers_subclasses_retry_later_and_whole_groups(error, attempts):
    assert len((await failure_of(limited.raise_in_thread, error)).execution.attempts) == attempts


@pytest.mark.parametrize(("retry_on", "attempts"), [((), 1), (AttemptTimedOut, 2), (Exception, 2)])
async def test_strict_retry_repeats_a_timeout_only_if_it_is_listed(retry_on, attempts):
    hooks = []

    @task(strict_retry=True, retry_on=retry_on, timeout_ms=1_000)
    async def work():
        await asyncio.sleep(5)

    work.on_failure(lambda run: hooks.append(run.context.attempt))
    assert len((await failure_of(work)).execution.attempts) == attempts
    assert hooks == [attempts]


@pytest.mark.parametrize("is_batch", [False, True])
@pytest.mark.parametrize(("is_strict", "attempts"), [(True, 1), (False, 2)])
async def test_strict_retry_covers_the_errors_of_hooks(is_strict, attempts, is_batch):
    app = App("strict", retry_on=(), strict_retry=is_strict)
    app.before_run(lambda run: 1 / 0)

    async def work(items): ...

    chosen = app.batch(size=2)(work) if is_batch else app.task(work)
    assert len((await failure_of(chosen, 1)).execution.attempts) == attempts


@pytest.mark.slow
async def test_strict_retry_does_not_repeat_a_crash():
    failure = await failure_of(limited.crash_strictly)
    assert (failure.error_type, len(failure.execution.attempts)) == ("ProcessDied", 1)


async def test_invalid_arguments_are_retried_despite_retry_on():
    @task(name="raise_in_loop")
    async def newer(code: int): ...

    failure = await failure_of(newer, 1, served=limited.raise_in_loop)
    assert (failure.error_type, failure.execution.attempts_used) == ("InvalidArguments", 2)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"retry_on": "OSError"}, "takes exception classes"),
        ({"retry_on": (OSError(),)}, "takes exception classes"),
        ({"soft_timeout_ms": "1s"}, "expected milliseconds"),
        ({"soft_timeout_ms": 0}, "at least 1"),
        ({"soft_timeout_ms": 50, "timeout_ms": 50}, "must be below the timeout"),
    ],
)
def test_invalid_limits_are_rejected(options, message):
    with pytest.raises((TypeError, ValueError), match=message):
        task(**options)(lambda: None)


def test_a_soft_timeout_alone_gets_a_hard_one_that_cannot_be_set_below_it():
    work = task(soft_timeout_ms=1_000)(lambda: None)
    assert work.options["timeout_ms"] == 31_000
    with pytest.raises(ValueError, match="must be below the timeout"):
        work.with_options(timeout_ms=500)


async def test_an_uncaught_soft_timeout_is_an_ordinary_failure_and_an_app_sets_both_limits():
    cleaned = []

    @App("shop", retry_on=OSError, soft_timeout_ms=1_000).task
    async def work():
        try:
            await asyncio.sleep(600)
        finally:
            await asyncio.sleep(1)
            cleaned.append(True)

    [attempt] = (await failure_of(work)).execution.attempts
    assert (attempt.outcome, attempt.error_type, cleaned) == ("failed", "SoftTimeout", [True])
    assert "asyncio.sleep(600)" in attempt.backtrace


async def skip_bad_rows():
    for _ in range(30):
        with contextlib.suppress(Exception):
            await asyncio.sleep(0.3)


def skip_bad_rows_in_thread():
    for _ in range(30):
        with contextlib.suppress(Exception):
            time.sleep(0.3)


@pytest.mark.parametrize("function", [skip_bad_rows, skip_bad_rows_in_thread])
async def test_except_exception_does_not_swallow_a_soft_timeout(function):
    work = task(soft_timeout_ms=50, retry_on=Exception)(function)
    attempts = (await failure_of(work)).execution.attempts
    assert [each.error_type for each in attempts] == ["SoftTimeout"] * 2


@pytest.mark.parametrize("is_async", [False, True])
async def test_a_replay_repeats_the_soft_timeout_of_a_checkpoint_that_the_task_has_caught(is_async):
    calls = []

    def slow():
        calls.append("slow")
        time.sleep(600)

    async def slow_in_loop():
        calls.append("slow")
        await asyncio.sleep(600)

    def in_thread():
        try:
            current_execution().sync.checkpoint("slow", slow)
        except SoftTimeout:
            current_execution().sync.sleep("cool down", timedelta(hours=1))
            return "wrapped up"

    async def in_loop():
        try:
            await current_execution().checkpoint("slow", slow_in_loop)
        except SoftTimeout:
            await current_execution().sleep("cool down", timedelta(hours=1))
            return "wrapped up"

    work = task(soft_timeout_ms=700)(in_loop if is_async else in_thread)
    assert (await run(work), calls) == ("wrapped up", ["slow"])


async def test_an_async_task_catches_a_soft_timeout_that_also_cancels_its_children():
    @task(soft_timeout_ms=1_000)
    async def work():
        try:
            async with asyncio.TaskGroup() as group:
                child = group.create_task(asyncio.sleep(600))
        except SoftTimeout:
            return [child.cancelled(), asyncio.current_task().cancelling()]

    assert await run(work) == [True, 0]


async def rows(block):
    yield await sync_to_async(block)()


async def iterate(block):  # as a QuerySet does
    async for _ in rows(block):
        pass


async def in_task_group(block):
    async with asyncio.TaskGroup():
        await sync_to_async(block)()


async def in_anyio_group(block):
    async with anyio.create_task_group():
        await sync_to_async(block)()


async def in_timeout(block):
    async with asyncio.timeout(600):
        await sync_to_async(block)()


@pytest.mark.parametrize(
    "wait",
    [
        lambda block: sync_to_async(block)(),
        lambda block: asyncio.gather(sync_to_async(block)()),
        lambda block: asyncio.wait_for(sync_to_async(block)(), 600),
        lambda block: current_execution().checkpoint("query", iterate, block),
        iterate,
        in_task_group,
        in_anyio_group,
        in_timeout,
    ],
)
async def test_a_soft_timeout_reaches_a_task_that_awaits_sync_to_async(wait):
    released = threading.Event()

    @task(soft_timeout_ms=1_000)
    async def work():
        try:
            await wait(released.wait)
        except SoftTimeout:
            return asyncio.current_task().cancelling()
        finally:
            released.set()

    assert await run(work, patience_s=0) == 0


async def test_a_soft_timeout_that_a_library_replaces_still_fails_the_attempt_by_its_name():
    @task(soft_timeout_ms=1_000)
    async def work():
        try:
            await asyncio.sleep(600)
        except asyncio.CancelledError:
            raise asyncio.CancelledError from None

    assert (await failure_of(work)).error_type == "SoftTimeout"


async def test_the_hard_timeout_ends_a_task_that_ignores_the_soft_one_and_is_retried():
    @task(soft_timeout_ms=1_000, timeout_ms=2_000, retry_on=())
    async def work():
        while True:
            try:
                await asyncio.sleep(600)
            except SoftTimeout:
                continue

    attempts = (await failure_of(work)).execution.attempts
    assert [attempt.outcome for attempt in attempts] == ["timed_out"] * 2


@pytest.mark.slow
async def test_a_soft_timeout_ends_a_sleep_in_a_process():
    assert await run(limited.sleep_in_process) == "the task exceeded its soft_timeout_ms of 20"


def compute():
    while True:
        pass


def read_socket():
    ours, theirs = socket.socketpair()
    with ours, theirs, ours.makefile("rb") as file:
        file.read()


def compute_in_event_loop():
    async def main():
        asyncio.get_running_loop().call_soon(compute)
        await asyncio.Event().wait()

    asyncio.run(main())


@pytest.fixture(params=["as built", "as without a GIL"])
def each_delivery(request, monkeypatch):
    if request.param != "as built":
        monkeypatch.setattr(sys, "_is_gil_enabled", lambda: False)


@pytest.mark.usefixtures("each_delivery")
def test_each_busy_thread_gets_its_own_soft_timeout():
    def recurse(depth):
        return depth if depth < 2 else recurse(depth - 1) + recurse(depth - 2)

    def work(seconds):
        end_s = time.monotonic() + seconds
        while time.monotonic() < end_s:
            recurse(8)
        return "done"

    def serve(is_late):
        try:
            limit = LimitedCall(20 if is_late else 600_000, "work")
            return limit.run(work, {"seconds": 60 if is_late else 0.1})
        except SoftTimeout:
            return "interrupted"

    with ThreadPoolExecutor(4) as pool:
        assert list(pool.map(serve, [True, False] * 4)) == ["interrupted", "done"] * 4


@pytest.mark.usefixtures("each_delivery")
def test_a_soft_timeout_is_not_lost_in_a_finalizer():
    class Slow:
        def __del__(self):
            threading.Event().wait(0.1)

    def work():
        Slow()
        time.sleep(5)

    with pytest.raises(SoftTimeout):
        in_thread(work, 50)


@pytest.mark.usefixtures("each_delivery")
@pytest.mark.parametrize(
    "function",
    [compute, read_socket, lambda: time.sleep(600), lambda: sleep(600)],
)
def test_a_soft_timeout_is_raised_in_a_thread(function):
    with pytest.raises(SoftTimeout, match="soft_timeout_ms of 100"):
        in_thread(function, 100)


@pytest.mark.usefixtures("each_delivery")
def test_a_soft_timeout_leaves_an_event_loop_that_the_task_runs():
    with pytest.raises(SoftTimeout) as caught:
        in_thread(compute_in_event_loop, 500)
    assert not isinstance(caught.value, KeyboardInterrupt)


def test_a_soft_timeout_ends_a_sleep_that_another_module_has_imported():
    woken = []
    with pytest.raises(SoftTimeout):
        in_thread(lambda: limited.pause(woken), 100)
    assert woken == ["interrupted"]


def test_other_code_keeps_the_original_sleep_during_and_after_a_soft_timeout(monkeypatch):
    monkeypatch.setattr(time, "clock", None, raising=False)  # as freezegun leaves it
    in_thread(lambda: None, 600_000)  # without a GIL, the first one leaves `__getattr__`
    original, names = time.sleep, dir(time)

    def observe():
        return time.sleep, pickle.loads(pickle.dumps(original)), dir(time)

    def work():
        with ThreadPoolExecutor(1) as other:
            return other.submit(observe).result(), pickle.dumps([time.sleep, limited.sleep])

    during, pickled = in_thread(work, 600_000)
    assert during == observe() == (original, original, names)
    assert [*pickle.loads(pickled), vars(time)["sleep"], limited.sleep] == [original] * 4
    assert original.__name__ == "sleep"


@pytest.mark.usefixtures("each_delivery")
def test_a_soft_timeout_waits_until_a_thread_has_left_protected_code():
    written = []

    class Slow(logging.Handler):
        def emit(self, record):
            threading.Event().wait(0.1)
            written.append(record.msg)

    def work():
        handler.handle(record)
        compute()

    handler, record = Slow(), logging.makeLogRecord({"msg": "whole"})
    with pytest.raises(SoftTimeout):
        in_thread(work, 50)
    assert written == ["whole"]


@pytest.mark.usefixtures("each_delivery")
def test_a_soft_timeout_that_races_with_the_end_of_a_task_never_arrives_later():
    def work():
        end_s = time.monotonic() + 0.001
        while time.monotonic() < end_s:
            select.select([], [], [], 0.0001)

    def serve():
        outside = 0
        for _ in range(100):
            with contextlib.suppress(SoftTimeout):
                LimitedCall(1, "work").run(work, {})
            try:
                threading.Event().wait(0.0005)
            except SoftTimeout:
                outside += 1
        return outside

    with ThreadPoolExecutor(1) as pool:
        assert pool.submit(serve).result() == 0


@pytest.mark.usefixtures("each_delivery")
def test_a_thread_that_cannot_be_interrupted_is_logged(monkeypatch):
    monkeypatch.setattr(delivery, "_WARN_S", 0.01)
    blocked, warnings = threading.Lock(), []
    blocked.acquire()

    def warning(text, *_):
        warnings.append(text)
        blocked.release()

    monkeypatch.setattr(delivery.log, "warning", warning)
    with pytest.raises(SoftTimeout):
        in_thread(lambda: blocked.acquire(), 100)
    assert "Give the call a timeout" in warnings[0]


@pytest.mark.timeout(60, method="thread")  # the other method takes SIGALRM
def test_a_query_that_the_signal_cannot_interrupt_is_logged(monkeypatch):
    monkeypatch.setattr(delivery, "_WARN_S", 0.01)
    endless = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT max(i) FROM n"
    with contextlib.closing(sqlite3.connect(":memory:")) as connection:
        monkeypatch.setattr(delivery.log, "warning", lambda *_: connection.interrupt())

        def work():
            with contextlib.suppress(sqlite3.OperationalError):
                connection.execute(endless)

        with pytest.raises(SoftTimeout):
            LimitedCall(100, "work").run(work, {})
