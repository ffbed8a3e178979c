"""Batch tasks, with real workers in virtual time and inline."""

import asyncio
import logging
import sqlite3
from collections import Counter
from contextlib import closing
from dataclasses import dataclass
from datetime import date, timedelta
from typing import Any

import numpy as np
import pytest

from support.tasks import batches
from timeball.client import (
    App,
    InvalidRequest,
    Outbox,
    RateLimit,
    Retry,
    RetryLater,
    Snooze,
    TaskFailed,
    UsageWarning,
    Worker,
    Workflow,
    current_execution,
)
from timeball.client.messages import Success
from timeball.client.testing import ImmediateCluster, RecordingCluster, VirtualCluster

SECOND = timedelta(seconds=1)
ONCE = Retry(max_attempts=1)
HALVED = Retry(max_attempts=2, non_retryable_errors=("ValueError",))
"""A failed call is halved, and its bad item is not retried."""
FINAL_CRASH = Retry(max_attempts=2, non_retryable_errors=("ValueError", "ProcessDied"))


@dataclass
class Document:
    index: str
    text: str


@pytest.fixture
def app():
    return App("shop")


@pytest.fixture
def calls():
    return []


def each(items):
    return [(item,) for item in items]


async def outcomes(jobs):
    """Return each job's result, or the type of its error."""
    found = []
    for job in jobs:
        try:
            found.append(await job.result())
        except TaskFailed as error:
            found.append(error.error_type)
    return found


def doubler(app, calls, **options):
    @app.batch(**{"size": 8, "wait": SECOND, **options})
    async def double(numbers: list[int]) -> list[int]:
        calls.append(numbers)
        if -1 in numbers:
            raise ValueError("negative")
        await asyncio.sleep(1_000 if -2 in numbers else 0.1 if numbers[0] else 0)
        return [2 * number for number in numbers]

    return double


async def test_full_batches_go_at_once_and_the_rest_after_the_wait(app, calls):
    double = doubler(app, calls)
    async with VirtualCluster(tasks=app) as cluster:
        jobs = await double.aenqueue_many(each(range(19)))
        await cluster.advance(milliseconds=990)
        assert calls == [list(range(8)), list(range(8, 16))]
        await cluster.advance(milliseconds=20)
        assert calls[2:] == [[16, 17, 18]]
        assert await outcomes(jobs) == list(range(0, 38, 2))


async def test_workers_split_no_batch_and_mix_no_keys_and_a_batch_takes_one_slot(app, calls):
    @app.batch(size=5, wait=SECOND, per="index")
    async def index(documents: list[Document]) -> None:
        calls.append(documents)
        await asyncio.sleep(10)

    async with VirtualCluster() as cluster:
        workers = [Worker(cluster.client(), tasks=app, concurrency=1) for _ in range(3)]
        async with workers[0], workers[1], workers[2]:
            for number in range(20):
                await index.aenqueue(Document("abcd"[number % 4], str(number)))
            await cluster.advance(seconds=5)
            assert len(calls) == 3
            await cluster.run_until_idle()
    assert sorted("".join(x.index for x in call) for call in calls) == [5 * x for x in "abcd"]


async def test_batches_are_bounded_in_bytes(app, calls):
    @app.batch(size=100, wait=timedelta(hours=1))
    async def store(texts: list[str]) -> None:
        calls.append(len(texts))

    async with VirtualCluster(tasks=app) as cluster:
        await store.aenqueue_many(each(["x" * 60_000] * 40))
        await cluster.advance(seconds=1)
    assert calls == [18, 18]


@pytest.mark.parametrize("is_async", [False, True])
async def test_each_job_has_its_own_result_error_and_retries(app, is_async):
    def answer(words: list[str]) -> list[bytes | Exception]:
        attempts = [job.attempt for job in current_execution().batch]
        return [
            KeyError(word) if word == "bad" or (word, attempt) == ("flaky", 1) else word.encode()
            for word, attempt in zip(words, attempts, strict=True)
        ]

    async def awaited(words: list[str]) -> list[bytes | Exception]:
        return answer(words)

    task = app.batch(size=3)(awaited if is_async else answer)
    async with VirtualCluster(tasks=app) as cluster:
        jobs = await task.aenqueue_many(each(["good", "bad", "flaky"]))
        assert await outcomes(jobs) == [b"good", "KeyError", b"flaky"]
        views = [await cluster.client().execution(job.id) for job in jobs]
    assert [len(view.attempts) for view in views] == [1, 5, 2]


async def test_a_call_that_raises_fails_only_the_item_to_blame(app, calls):
    double = doubler(app, calls, retry=HALVED, timeout=timedelta(milliseconds=250))
    async with VirtualCluster(tasks=app) as cluster:
        jobs = await double.aenqueue_many(each([1, 2, -1, 3, 4, 5, 6, 7]))
        assert await outcomes(jobs) == [2, 4, "ValueError", 6, 8, 10, 12, 14]
        views = [await cluster.client().execution(job.id) for job in jobs]
    assert {len(view.attempts) for view in views} == {1}  # each call had the whole timeout
    assert list(map(len, calls)) == [8, 4, 2, 2, 1, 1, 4]


async def test_a_call_that_times_out_fails_only_the_item_to_blame(app, calls):
    double = doubler(app, calls, size=9, retry=Retry(max_attempts=2), timeout=5 * SECOND)
    failures = []
    double.on_failure(lambda run: failures.append(run.arguments["numbers"]))
    async with VirtualCluster(tasks=app):
        jobs = await double.aenqueue_many(each([1, -2, 2, 3, 4, 5, 6, 7, 8]))
        assert await outcomes(jobs) == [2, "AttemptTimedOut", *range(4, 18, 2)]
    assert [len(call) for call in calls if -2 in call][::2] == [9, 1]
    assert failures == [-2]


async def test_an_item_that_kills_its_workers_is_the_only_dead_letter(app, calls):
    double = doubler(app, calls, size=16, retry=Retry(max_attempts=2))
    async with VirtualCluster() as cluster:
        client, sizes = cluster.client(), []
        jobs = await double.aenqueue_many(each(range(16)))
        while claimed := (await client.claim(worker="w", batches=True, wait_ms=30_000)).executions:
            if any(one.payload["args"]["numbers"] == 5 for one in claimed):
                sizes.append(len(claimed))
                assert len(sizes) <= 4
            else:
                await client.complete([Success(x.execution_id, x.token) for x in claimed])
        states = [(await client.execution(job.id)).state for job in jobs]
    assert (sizes[0], len(sizes), sizes[-1]) == (16, 4, 1)
    assert states == 5 * ["succeeded"] + ["dead"] + 10 * ["succeeded"]


async def test_a_process_that_crashes_fails_only_the_item_to_blame():
    async with VirtualCluster(tasks=batches.app) as cluster:
        halved = batches.in_process.with_options(retry=FINAL_CRASH)
        jobs = await halved.aenqueue_many(each(["crash", "a", "b", "bad"]))
        assert await outcomes(jobs) == ["ProcessDied", ("A", 1), ("B", 2), "ValueError"]
        assert (await cluster.client().execution(jobs[2].id)).warnings == ("first",)


async def test_an_item_that_cannot_be_decoded_fails_alone(app, calls):
    double = doubler(app, calls, retry=ONCE)
    async with VirtualCluster(tasks=app) as cluster:
        payload = {"task": double.name, "args": {"numbers": "one"}}
        bad = await cluster.client().create(payload=payload, **double.options)
        assert await outcomes(await double.aenqueue_many(each([1, 2]))) == [2, 4]
        assert await outcomes([await double.ajob(bad.execution_id)]) == ["InvalidArguments"]
    assert calls == [[1, 2]]


async def test_cancelling_a_job_stops_its_call_only_if_it_is_the_last(app, calls):
    @app.batch(size=2, wait=SECOND)
    async def slow(numbers: list[int]) -> None:
        await asyncio.sleep(60)
        calls.append(numbers)

    async with VirtualCluster(tasks=app) as cluster:
        waiting = await slow.aenqueue(0)
        await waiting.cancel()
        jobs = await slow.aenqueue_many(each([1, 2, 3, 4]))
        await cluster.advance(seconds=1)
        for job in jobs[1:]:
            await job.cancel()
        await cluster.run_until_idle()
        states = [(await cluster.client().execution(job.id)).state for job in jobs]
    assert calls == [[1, 2]]
    assert (states[0], states[2:]) == ("succeeded", ["cancelled", "cancelled"])


async def test_a_stopping_worker_releases_the_jobs_of_a_call(app, calls):
    double = doubler(app, calls, size=4)
    async with VirtualCluster() as cluster:
        async with Worker(cluster.client(), tasks=app):
            jobs = await double.aenqueue_many(each([-2, 1, -1, 2]))
            await cluster.advance(seconds=1)
        views = [await cluster.client().execution(job.id) for job in jobs]
    assert [view.attempts[-1].outcome for view in views] == 4 * ["released"]


async def test_snooze_in_the_list_of_results_uses_no_attempt(app, calls):
    @app.batch(size=2, retry=ONCE)
    async def poll(numbers: list[int]) -> list[int | Snooze]:
        calls.append(numbers)
        return [Snooze(SECOND), 2] if len(calls) == 1 else numbers

    async with VirtualCluster(tasks=app):
        assert await outcomes(await poll.aenqueue_many(each([1, 2]))) == [1, 2]
    assert calls == [[1, 2], [1]]


@pytest.mark.parametrize("later", [RetryLater, Snooze])
async def test_a_call_that_asks_for_a_delay_is_not_halved(app, calls, later):
    @app.batch(size=4)
    async def send(numbers: list[int]) -> None:
        calls.append(len(numbers))
        if len(calls) == 1:
            raise later(timedelta(minutes=1))

    async with VirtualCluster(tasks=app) as cluster:
        await send.aenqueue_many(each(range(4)))
        assert await cluster.run_until_idle() >= timedelta(minutes=1)
    assert calls == [4, 4]


@pytest.mark.parametrize("count", [1, 2])
async def test_durable_calls_and_results_of_another_length_are_explained(app, count):
    @app.batch(size=2)
    async def durable(numbers: list[int]) -> None:
        await current_execution().sleep("nap", SECOND)

    @app.batch(size=2)
    async def short(numbers: list[int]) -> list[int]:
        return []

    async with VirtualCluster(tasks=app):
        for task, text in [(durable, "cannot make durable calls"), (short, "returned 0 values")]:
            for job in await task.aenqueue_many(each(range(count))):
                with pytest.raises(TaskFailed, match=text):
                    await job.result()


@pytest.mark.parametrize("count", [1, 3])
@pytest.mark.parametrize(
    ("returns", "convert", "last"),
    [
        (np.ndarray, lambda x: np.array([x, x], "float32").T, np.array([7, 7], "float32")),
        (np.typing.NDArray[np.int64], np.array, 7),
        (list[list[float]], lambda x: np.array([x, x], float).T, [7.0, 7.0]),
        (list[str], lambda x: map(str, x), "7"),
    ],
)
def test_each_job_gets_its_row_of_an_array_or_a_generator(app, count, returns, convert, last):
    @app.batch(size=3)
    def embed(numbers: list[int]) -> returns:
        return convert(numbers)

    with ImmediateCluster(app):
        assert repr(embed.enqueue_many(each([5, 6, 7][-count:]))[-1].result()) == repr(last)


@pytest.mark.parametrize(
    "limit", [{"max_concurrency": 1}, {"rate_limit": RateLimit(executions=1, per=SECOND)}]
)
def test_limit_below_the_size_of_a_batch_warns(app, calls, limit):
    doubler(app, calls)
    for declare in (
        lambda: app.queue("default", **limit),
        lambda: doubler(app, calls, name="later"),
        lambda: doubler(app, calls, name="named", queue="q", limits=[app.limit("db", **limit)]),
    ):
        with pytest.warns(UsageWarning, match="at most 1 of its 8 items.*jobs, not calls") as seen:
            declare()
        assert seen[0].filename == __file__


async def test_batch_that_waits_for_a_limited_task_makes_one_full_call_at_a_time(app, calls):
    app.queue("inserts", max_concurrency=1)

    @app.task(queue="inserts")
    async def insert(rows: list[int]) -> None:
        calls.append(len(rows))
        await asyncio.sleep(1)
        calls.append("done")

    @app.batch(size=5)
    def gather(rows: list[int]) -> None:
        insert.enqueue(rows).result()

    async with VirtualCluster(tasks=app, patience_s=60):
        assert await outcomes(await gather.aenqueue_many(each(range(11)))) == 11 * [None]
    assert calls == [5, "done", 5, "done", 1, "done"]


async def test_batch_jobs_are_children_steps_and_have_follow_ups(app, calls):
    double = doubler(app, calls)

    @app.batch(size=2)
    async def announce(numbers: list[int]) -> None:
        for job, number in zip(current_execution().batch, numbers, strict=True):
            job.follow_up(double.step(number))

    @app.task
    async def parent() -> list[int]:
        run = current_execution()
        return await asyncio.gather(*(run.call(f"n{n}", double.step(n)) for n in range(3)))

    async with VirtualCluster(tasks=app) as cluster:
        assert await (await parent.aenqueue()).result() == [0, 2, 4]
        steps = [announce.step(double.step(number).output) for number in (10, 20)]
        await Workflow(*steps).submit(cluster.client())
        await cluster.run_until_idle()
    assert list(map(sorted, calls)) == [[0, 1, 2], [10, 20], [20, 40]]


async def test_halved_call_adds_each_follow_up_once(app, calls):
    double = doubler(app, calls)

    @app.batch(size=4, retry=HALVED)
    async def announce(numbers: list[int]) -> None:
        for job, number in zip(current_execution().batch, numbers, strict=True):
            job.follow_up(double.step(number))
        if 3 in numbers:
            raise ValueError("bad")

    async with VirtualCluster(tasks=app) as cluster:
        await announce.aenqueue_many(each(range(4)))
        await cluster.run_until_idle()
    assert sorted(number for call in calls for number in call) == [0, 1, 2]


async def test_follow_up_that_a_hook_refuses_fails_only_its_job(app, calls):
    double = doubler(app, [])

    @double.before_enqueue
    async def check(job):
        if job.arguments["numbers"] == 1:
            raise ValueError("refused")

    @app.batch(size=3, retry=ONCE)
    async def announce(numbers: list[int]) -> None:
        calls.append(numbers)
        for job, number in zip(current_execution().batch, numbers, strict=True):
            job.follow_up(double.step(number))

    async with VirtualCluster(tasks=app) as cluster:
        jobs = await announce.aenqueue_many(each(range(3)))
        await cluster.run_until_idle()
        assert [await job.state() for job in jobs] == ["succeeded", "dead", "succeeded"]
    assert calls == [[0, 1, 2]]


async def test_follow_up_of_a_whole_call_gets_a_warning(app, calls):
    double = doubler(app, calls)

    @app.batch(size=2)
    async def announce(numbers: list[int]) -> None:
        current_execution().follow_up(map(double.step, numbers))

    async with VirtualCluster(tasks=app) as cluster:
        jobs = await announce.aenqueue_many(each(range(2)))
        await cluster.run_until_idle()
        [warning] = (await cluster.client().execution(jobs[1].id)).warnings
    assert "current_execution().batch" in str(warning)
    assert calls == [[0, 1]]


@pytest.mark.parametrize("are_outputs", [False, True])
async def test_later_calls_get_the_items_as_they_were_enqueued(app, calls, are_outputs):
    @app.task
    async def fetch(price: int) -> dict[str, Any]:
        return {"order": {"price": price}}

    @app.batch(size=4, retry=HALVED)
    async def store(rows: list[dict[str, Any]]) -> None:
        for row in rows:
            row["order"]["price"] *= 100
        if any(row["order"]["price"] < 0 for row in rows):
            raise ValueError("negative")
        calls.extend(row["order"]["price"] for row in rows)

    prices = (1, 2, 3, -1)
    rows = [fetch.step(n).output if are_outputs else {"order": {"price": n}} for n in prices]
    async with VirtualCluster(tasks=app) as cluster:
        await Workflow(*map(store.step, rows)).submit(cluster.client())
        await cluster.run_until_idle()
    assert sorted(calls) == [100, 200, 300]


async def test_arguments_with_type_hints_can_be_decoded_twice(calls):
    async def twice(context, call_next):
        await call_next(context)
        return await call_next(context)

    app, sent = App("shop", middleware=[twice]), {"week": {"days": {date(2030, 1, 1)}}}

    @app.task(retry=ONCE)
    async def plan(calendar: dict[str, Any]) -> None:
        calls.append(calendar)

    async with VirtualCluster(tasks=app):
        await (await plan.aenqueue(sent)).result()
    assert calls == [sent, sent]


async def test_job_with_an_edited_item_shares_no_call_with_its_former_key(app):
    @app.batch(size=3, per="index")
    async def indexes(documents: list[Document]) -> list[str]:
        return [documents[0].index] * len(documents)

    async with VirtualCluster(tasks=app) as cluster:
        first = await indexes.aenqueue(Document("books", ""))
        await first.result()
        jobs = await indexes.aenqueue_many(each([Document("books", "")] * 2))
        edit = {"documents": {"index": "films", "text": ""}}
        copy = await cluster.client().rerun(first.job_id, edit)
        jobs = [*jobs, await indexes.ajob(copy.execution_id)]
        assert await outcomes(jobs) == ["books", "books", "films"]


async def test_jobs_enqueued_before_a_deploy_added_per_share_no_call(app):
    async def indexes(documents: list[Document]) -> list[str]:
        return [documents[0].index] * len(documents)

    old = App("shop").batch(size=3)(indexes)
    app.batch(size=3, per="index")(indexes)
    names = ["books", "books", "films"]
    async with VirtualCluster(tasks=app):
        jobs = await old.aenqueue_many(each([Document(name, "") for name in names]))
        assert await outcomes(jobs) == names


async def test_job_with_two_busy_limits_runs_although_its_task_is_new(app):
    limits = [app.limit(name, max_concurrency=1) for name in "ab"]

    @app.task
    async def busy(seconds: float) -> None:
        await asyncio.sleep(seconds)

    @app.task(limits=limits)
    async def both() -> None: ...

    async with VirtualCluster(tasks=app) as cluster:
        for limit, seconds in zip(limits, (3.0, 3.7), strict=True):
            await busy.with_options(limits=[limit]).aenqueue_many(each([seconds] * 20))
        await cluster.advance(seconds=1)
        job = await both.with_options(priority=9).aenqueue()
        await cluster.advance(seconds=30)
        assert await job.state() == "succeeded"


@pytest.mark.parametrize("count", [1, 2])
async def test_batch_function_holds_the_key_of_its_jobs(app, count):
    api = app.limit("api", max_concurrency=9)
    per_index = api.per("documents.index")

    @app.batch(size=2, limits=[per_index], retry=ONCE)
    async def awaited(documents: list[Document]) -> None:
        await current_execution().hold_limit(per_index, 60 * SECOND)

    @app.batch(size=2, limits=[per_index], retry=ONCE)
    def plain(documents: list[Document]) -> None:
        current_execution().sync.hold_limit(per_index, 60 * SECOND)

    async with VirtualCluster(tasks=app) as cluster:
        for task, key in (awaited, "books"), (plain, "films"):
            jobs = await task.aenqueue_many(each([Document(key, "")] * count))
            assert await outcomes(jobs) == [None] * count
            assert (await cluster.client().limit(api.key(key))).held_until_at
        assert not (await cluster.client().limit(api)).held_until_at


async def test_a_call_has_the_items_of_one_limit_key(app, calls):
    api = app.limit("api", max_concurrency=9)

    @app.batch(size=4, limits=[api.per("documents.index")])
    async def index(documents: list[Document]) -> None:
        calls.append("".join(one.index for one in documents))

    async with VirtualCluster(tasks=app) as cluster:
        await index.aenqueue_many(each(Document(key, "") for key in "ababc"))
        await cluster.run_until_idle()
    assert sorted(calls) == ["aa", "bb", "c"]


async def test_limits_count_jobs_and_still_give_whole_batches(app, calls):
    api = app.limit("api", rate_limit=RateLimit(executions=8, per=timedelta(minutes=1)))

    @app.batch(size=4, per="index", limits=[api])
    async def index(documents: list[Document]) -> None:
        calls.append(len(documents))

    async with VirtualCluster(tasks=app) as cluster:
        await index.aenqueue_many(each(Document(str(n % 6), "") for n in range(24)))
        await cluster.advance(seconds=30)
        assert calls == [4, 4]
        await cluster.run_until_idle()
    assert calls == 6 * [4]


async def test_a_batch_mixes_concurrency_keys_and_keeps_the_order_of_each(app, calls):
    app.queue("default", max_concurrency_per_key=1, max_concurrency=3)
    with pytest.warns(UsageWarning, match="at most 3 of"):
        double = doubler(app, calls)
    async with VirtualCluster(tasks=app) as cluster:
        for number, key in enumerate("aabcd"):
            await double.with_options(concurrency_key=key).aenqueue(number)
        await cluster.run_until_idle()
    assert list(map(sorted, calls)) == [[0, 2, 3], [1, 4]]


async def test_priorities_delays_deadlines_and_pauses_apply_to_each_job(app, calls):
    double = doubler(app, calls)
    async with VirtualCluster(tasks=app) as cluster:
        await double.aenqueue(1)
        await double.with_options(delay=10 * SECOND).aenqueue(2)
        await double.with_options(deadline=SECOND / 2).aenqueue(3)
        await (paused := await double.aenqueue(4)).pause()
        await cluster.advance(milliseconds=600)
        await double.with_options(priority=9).aenqueue(5)
        await cluster.advance(milliseconds=410)
        assert calls == [[5, 1]]
        await cluster.advance(seconds=20)
        await paused.resume()
        await cluster.run_until_idle()
    assert calls == [[5, 1], [2], [4]]


@pytest.mark.usefixtures("with_store")
async def test_large_items_and_results_go_through_the_store(app, calls):
    @app.batch(size=3)
    def reverse(texts: list[str]) -> list[str]:
        calls.append(len(texts))
        return [text[::-1] for text in texts]

    async with VirtualCluster(tasks=app):
        texts = ["ab" * 600_000, "cd", "ef" * 600_000]
        assert await outcomes(await reverse.aenqueue_many(each(texts))) == [x[::-1] for x in texts]
    assert calls == [3]


async def test_no_error_or_key_shows_a_sensitive_item_of_any_job(app):
    @app.batch(size=2, per="index", sensitive=["documents"], retry=ONCE)
    async def index(documents: list[Document]) -> list[Exception]:
        return [ValueError(f"rejected {documents}")] * len(documents)

    async with VirtualCluster(tasks=app) as cluster:
        jobs = await index.aenqueue_many(each(Document("secret", f"secret-{n}") for n in "ab"))
        await cluster.run_until_idle()
        attempts = (await cluster.client().execution(jobs[0].id)).attempts
        listed = [view async for view in cluster.client().jobs()]
    assert "rejected" in attempts[0].message
    assert "secret" not in repr((attempts, listed))


@pytest.mark.parametrize("others", [0, 1])
async def test_item_that_a_sensitive_task_has_passed_on_is_masked_in_every_job(app, caplog, others):
    @app.batch(size=2, wait=10 * SECOND, retry=ONCE)
    async def send(requests: list[dict[str, Any]]) -> list[Exception]:
        tokens = [request["headers"].pop("token") for request in requests]
        logging.getLogger("shop").warning("sending %s", tokens)
        return [ValueError(f"rejected {tokens}")] * len(tokens)

    @app.task(sensitive=["token"])
    async def log_in(token: str) -> None:
        await send.aenqueue({"headers": {"token": token}})

    async with VirtualCluster(tasks=app) as cluster:
        await send.aenqueue_many(each(others * [{"headers": {"token": "public"}}]))
        await log_in.aenqueue("secret")
        await cluster.run_until_idle()
        client = cluster.client()
        attempts = [(await client.execution(x.execution_id)).attempts async for x in client.dead()]
    assert ["***" in attempt.message for [attempt] in attempts] == (1 + others) * [True]
    assert "secret" not in f"{attempts} {caplog.text}"


async def test_middleware_wraps_each_call_and_hooks_each_job(calls):
    async def middleware(context, call_next):
        seen.append((len(context.batch), dict(context.headers)))
        return await call_next(context)

    app, seen, hooks = App("shop", middleware=[middleware]), [], Counter()
    double = doubler(app, calls, size=2, retry=HALVED)
    for kind in ("before_run", "after_run", "on_failure", "on_retry"):
        getattr(app, kind)(lambda run, kind=kind: hooks.update([(kind, run.arguments["numbers"])]))
    async with VirtualCluster(tasks=app) as cluster:
        for number in (1, -1):
            await double.with_options(headers={"n": str(number), "same": "x"}).aenqueue(number)
        await cluster.run_until_idle()
    assert seen[0] == (2, {"same": "x"})
    assert [count for count, _ in seen] == [2, 1, 1]
    around = {(kind, number): 2 for kind in ("before_run", "after_run") for number in (1, -1)}
    assert hooks == {**around, ("on_failure", -1): 1}


async def test_a_worker_without_batches_gets_no_more_jobs_than_it_asks_for(app, calls):
    double = doubler(app, calls)
    async with VirtualCluster() as cluster:
        await double.aenqueue_many(each(range(8)))
        claimed = await cluster.client().claim(worker="old", max_executions=3)
    assert len(claimed.executions) == 3


def test_inline_clusters_run_what_is_due_as_batches(app, calls):
    double = doubler(app, calls, size=3, retry=HALVED)
    with ImmediateCluster(tasks=app):
        assert double.enqueue(1).result() == 2
        with pytest.raises(ValueError, match="negative"):
            double.enqueue_many(each([-1, 2]))
    with RecordingCluster(tasks=app) as cluster:
        jobs = [double.enqueue(number) for number in range(2)]
        cluster.assert_enqueued(double, 1)
        cluster.run_due()
        assert [job.result() for job in jobs] == [0, 2]
    assert calls == [[1], [-1, 2], [-1], [2], [0, 1]]


@pytest.mark.parametrize(
    ("body", "fails"),
    [
        (lambda texts: texts.sort() or [text.upper() for text in texts], True),
        (lambda texts: texts.reverse() or map(str.upper, texts), True),
        (lambda texts: texts.sort(), False),  # no job has a result
        (lambda texts: texts.sort() or [None] * 3, False),
        (lambda texts: texts.sort() or [f"one of {len(texts)}" for _ in texts], False),
        (lambda texts: [texts.pop(0).upper() for _ in range(3)], False),
        (lambda texts: texts.__setitem__(0, "B") or texts, False),
    ],
)
def test_results_of_a_list_that_was_reordered_in_place_are_refused(app, body, fails):
    @app.batch(size=3)
    def shout(texts: list[str]) -> list[str] | None:
        return body(texts)

    with ImmediateCluster(raise_errors=False) as cluster:
        for job in shout.enqueue_many(each("bca")):
            (attempt,) = cluster.client().execution(job.id).attempts
            assert ("reordered its list" in attempt.message) == fails
            assert job.state() == ("dead" if fails else "succeeded")


def test_plain_function_cannot_call_the_async_hold_limit(app):
    api = app.limit("api", max_concurrency=9)

    @app.batch(size=2)
    def plain(numbers: list[int]) -> None:
        with pytest.raises(TypeError, match=r"write run\.sync\.hold_limit"):
            current_execution().hold_limit(api, SECOND).close()

    with ImmediateCluster():
        plain.enqueue(1).result()


def test_mistakes_are_refused_where_they_are_made(app):
    def index(documents: list[Document]) -> int:
        return len(documents)

    def of_one(document: Document) -> None: ...

    with pytest.raises(ValueError, match="1 to 1000"):
        app.batch(size=1_001)
    with pytest.raises(TypeError, match="takes a timedelta"):
        app.batch(size=2, wait=1)
    with pytest.raises(TypeError, match="takes one list"):
        app.batch(size=2)(of_one)
    with pytest.raises(TypeError, match=r"no such field.*index"):
        app.batch(size=2, per="indx")(index)
    task = app.batch(size=2, per="index")(index)
    assert task([Document("a", "b")]) == 1
    with RecordingCluster(tasks=app), pytest.raises(InvalidRequest):
        task.enqueue([Document("a", "b")])


def test_jobs_from_an_outbox_are_batched_by_their_key(tmp_path, calls):
    outbox = Outbox(tmp_path / "shop.db")
    outbox.create_tables()
    app = App("shop", outbox=outbox)

    @app.batch(size=2, per="index")
    def index(documents: list[Document]) -> None:
        calls.append([each.index for each in documents])

    with closing(sqlite3.connect(tmp_path / "shop.db")) as database, ImmediateCluster(tasks=app):
        with database:
            index.using(database).enqueue_many(each(Document(name, "") for name in "abab"))
        outbox.relay()
    assert sorted(calls) == [["a", "a"], ["b", "b"]]
