"""What the reader of a stream gets, whatever happens to the task that writes it."""

import asyncio
import dataclasses
from datetime import UTC, datetime, timedelta

import pytest

from support.tasks import streaming
from timeball.client import (
    App,
    Discard,
    InvalidRequest,
    Retry,
    Snooze,
    TaskFailed,
    Worker,
    current_execution,
    task,
)
from timeball.client.testing import ImmediateCluster, VirtualCluster

DAY = timedelta(days=1)
MINUTE = timedelta(minutes=1)


def write(*items):
    for item in items:
        current_execution().write("out", item)


async def emit(*items, fail=False):
    """Write items, and stay long enough for a reader to get them."""
    write(*items)
    await asyncio.sleep(1)
    if fail:
        raise RuntimeError("the first try fails")


def surviving(entries):
    items = []
    for entry in entries:
        if isinstance(entry, Discard):
            del items[entry.keep :]
        else:
            items.append(entry)
    return items


async def follow(body, middleware=(), replay_from=None):
    """Run `body(run, is_first)`. Return what a live reader gets, which a late one must match."""
    calls = []

    @task(retry=Retry(max_attempts=3))
    async def writer() -> None:
        calls.append(None)
        await body(current_execution(), len(calls) == 1)

    async with VirtualCluster() as cluster:
        client = cluster.client()
        async with Worker(client, tasks=[writer], middleware=middleware):
            job = await writer.submit(client)
            reader = job.stream("out")
            live = [entry async for entry in reader]
            if replay_from is not None:
                await client.replay([job.execution_id], from_checkpoint=replay_from)
                live += [entry async for entry in reader]
            await job.result()
        assert [entry async for entry in job.stream("out")] == surviving(live)
        assert (await client.execution(job.id)).streams == {"out": len(surviving(live))}
    return live


async def test_a_replay_does_not_repeat_items():
    async def body(run, _):
        write("a")
        await run.checkpoint("one", emit, "b", "c")
        write("d")
        try:
            await run.sleep("pause", MINUTE)
        finally:
            write("e")  # not while it suspends
            if run.suspending:
                write("never")
        await run.sleep("pause", MINUTE)
        write("f")

    assert await follow(body) == list("abcdef")


async def test_the_items_of_a_failed_attempt_are_discarded_even_if_the_next_writes_none():
    async def body(_, is_first):
        if is_first:
            await emit("a", "b", fail=True)

    assert await follow(body) == ["a", "b", Discard(0)]


async def test_a_retry_keeps_the_items_before_its_last_checkpoint():
    async def body(run, is_first):
        write("a")
        await run.checkpoint("one", emit, "b")
        await run.checkpoint("two", emit, "x" if is_first else "c", fail=is_first)

    assert await follow(body) == ["a", "b", "x", Discard(2), "c"]


async def test_a_checkpoint_that_is_tried_again_in_a_loop_discards_its_items():
    tries = iter([("x", True), ("a", False)])

    async def flaky():
        item, fail = next(tries)
        await emit(item, fail=fail)

    async def body(run, _):
        try:
            await run.checkpoint("ask", flaky)
        except RuntimeError:
            await run.sleep("backoff", MINUTE)
            await run.checkpoint("ask", flaky)

    assert await follow(body) == ["x", Discard(0), "a"]


async def test_a_failed_branch_does_not_take_the_items_of_another_with_it():
    async def slow(is_first):
        await emit("x" if is_first else "b")
        await emit(fail=is_first)

    async def body(run, is_first):
        await asyncio.gather(
            run.checkpoint("slow", slow, is_first), run.checkpoint("quick", emit, "a")
        )

    assert await follow(body) == ["x", "a", Discard(0), "a", "b"]


async def test_branches_that_resume_in_another_order_write_each_item_once():
    async def branch(run, name, minutes):
        await run.sleep(name, minutes * MINUTE)
        write(name)

    async def body(run, _):
        await asyncio.gather(branch(run, "b", 2), branch(run, "a", 1), branch(run, "c", 3))

    assert await follow(body) == list("abc")


async def test_a_snoozed_or_restarted_task_adds_to_its_stream():
    polls = iter(range(4))

    async def body(run, _):
        write("begin")
        await run.checkpoint("one", emit, "step")
        write(poll := next(polls))
        if poll in (0, 2):
            raise Snooze(MINUTE)
        if poll == 1:
            run.restart()

    assert await follow(body) == ["begin", "step", 0, 1, "begin", "step", 2, 3]


async def test_middleware_that_calls_the_task_again_discards_its_items():
    async def twice(context, call_next):
        try:
            return await call_next(context)
        except RuntimeError:
            return await call_next(context)

    async def body(run, is_first):
        write("a")
        await run.checkpoint("one", emit, "b")
        await emit("x" if is_first else "c", fail=is_first)

    assert await follow(body, [twice]) == ["a", "b", "x", Discard(2), "c"]


async def test_a_replay_from_a_checkpoint_discards_the_items_from_there_on():
    async def body(run, is_first):
        await run.checkpoint("one", emit, "a")
        await run.checkpoint("two", emit, "x" if is_first else "b")
        if is_first:
            await run.checkpoint("three", emit, "y")
            await run.checkpoint("bad", object)

    assert await follow(body, replay_from="two") == ["a", "x", "y", Discard(1), "b"]


async def test_items_are_stored_before_the_checkpoint_and_the_completion_that_follow():
    async def many():
        write(*range(3_000))

    async def body(run, is_first):
        await run.checkpoint("many", many)
        if is_first:
            raise RuntimeError("what the checkpoint has not kept is discarded now")
        write(*range(3_000, 9_000))

    assert surviving(await follow(body)) == list(range(9_000))


@pytest.mark.parametrize("writer", [streaming.in_thread, streaming.in_process])
async def test_a_plain_task_writes_from_its_thread_or_process(writer):
    async with VirtualCluster(patience_s=120) as cluster:
        client = cluster.client()
        async with Worker(client, tasks=[writer]):
            job = await writer.submit(client)
            items = [item async for item in job.stream("numbers", int)]
    assert items == [-1, *range(1_500), *range(1_500)]


@dataclasses.dataclass
class Sample:
    at: datetime
    data: bytes


def test_a_blocking_reader_gets_typed_items_and_goes_on_from_a_position():
    app, samples = App("test"), [Sample(datetime(2030, 1, d, tzinfo=UTC), b"\xff") for d in (1, 2)]

    @app.task
    def measure() -> None:
        write(samples[0])
        current_execution().sync.sleep("pause", DAY)
        write(samples[1])

    with ImmediateCluster(tasks=app):
        job = measure.enqueue()
        early = job.stream("out", Sample, follow=False)
        assert list(early) == samples[:1]
        assert list(job.stream("out", Sample, after=early.position)) == samples[1:]
        assert list(job.stream("unused")) == []
        with pytest.raises(TypeError, match="not of the given type"):
            list(job.stream("out", int))


async def test_a_bad_name_or_item_is_refused_at_the_call():
    async def body(run, _):
        with pytest.raises(ValueError, match="name of a stream"):
            run.write("a/b", 1)
        with pytest.raises(InvalidRequest, match="in parts"):
            write("x" * 70_000)
        with pytest.raises(InvalidRequest):
            write(object())
        write("fine")

    assert await follow(body) == ["fine"]


@pytest.mark.parametrize("how", ["names", "bytes", "bytes at once"])
async def test_an_execution_with_full_streams_dies_with_the_limits(how):
    async def body(run, _):
        for number in range(150):
            run.write(*((f"s{number}", 1) if how == "names" else ("big", "x" * 60_000)))
            if how == "bytes":
                await asyncio.sleep(1)

    with pytest.raises(TaskFailed, match="at most 100 streams"):
        await follow(body)


async def test_writers_that_exceed_their_quota_together_all_end_in_one_attempt():
    item, sizes = "x" * 20_000, []

    @task(retry=Retry(max_attempts=1))
    async def writer() -> None:
        for _ in range(5):
            await emit(item)
            sizes.append((await current_execution().client.queue(writer.queue)).used_bytes)

    async with VirtualCluster() as cluster:
        client = cluster.client()
        await client.update_queue(writer.queue, max_bytes=50_000)
        jobs = [await writer.submit(client) for _ in range(8)]
        async with Worker(client, tasks=[writer], concurrency=8):
            for job in jobs:
                assert surviving([entry async for entry in job.stream("out")]) == [item] * 5
                await job.result()
    assert 100_000 < max(sizes) < 200_000
