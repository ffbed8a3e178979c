"""What the reader of a stream gets, whatever happens to the task that writes it."""

import asyncio
import contextlib
import contextvars
import dataclasses
import threading
from datetime import UTC, datetime, timedelta

import pydantic
import pytest

from support.tasks import streaming
from support.tasks.stream_reading import emit, follow, surviving, write
from timeball.client import (
    After,
    App,
    CheckpointError,
    Discard,
    Every,
    InvalidRequest,
    NotFound,
    Retry,
    Snooze,
    TaskFailed,
    TooLarge,
    Worker,
    current_execution,
    task,
)
from timeball.client.durable.record.streams import MAY_DROP
from timeball.client.messages import MAX_PAYLOAD_BYTES, STORED_KEY, STORED_MARK, STORED_SIZE_KEY
from timeball.client.testing import ImmediateCluster, RecordingCluster, VirtualCluster
from timeball.client.transport.scopes import ContextValue
from timeball.cluster.api.endpoints.durable import checkpoints
from timeball.cluster.state.apply.durable import overdraft
from timeball.cluster.state.schema.operations import SetBudget
from timeball.cluster.state.schema.settings import Budget

DAY = timedelta(days=1)
MINUTE = timedelta(minutes=1)
LARGE = "x" * 1_000_000
"""Eight of these fit in the streams of an execution."""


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
        assert list(job.stream("unused")) == list(job.stream("out", after="now")) == []
        with pytest.raises(TypeError, match="not of the given type"):
            list(job.stream("out", int))


def test_a_reader_is_told_of_a_recorded_job_a_wrong_name_and_a_bad_position(caplog):
    app = App("test")

    @app.task
    def greet() -> None:
        write("hello")

    with RecordingCluster(tasks=app) as cluster:
        job = greet.enqueue()
        with pytest.raises(AssertionError, match=r"or stream of a job .* run_until_idle"):
            list(job.stream("out"))
        cluster.run_until_idle()
        reader = job.stream("out", after=None)
        assert (reader.position, list(reader), list(reader)) == ("", ["hello"], [])
        assert "without the stream" not in caplog.text
        assert list(job.stream("otu")) == []
        assert "without the stream 'otu'; it has: out" in caplog.text
        with pytest.raises(InvalidRequest, match="expected a position"):
            list(job.stream("out", after="junk"))


@pytest.mark.parametrize("item", ["x" * MAX_PAYLOAD_BYTES, object()], ids=["large", "object"])
async def test_an_item_that_cannot_be_stored_fails_the_job_at_once(item):
    async def body(*_):
        write(item)

    with pytest.raises(TaskFailed, match="stream 'out' cannot be stored") as raised:
        await follow(body)
    assert raised.value.execution.attempts_used == 1


async def test_a_bad_name_is_refused_at_the_call():
    async def body(run, _):
        with pytest.raises(ValueError, match="name of a stream"):
            run.write("a/b", 1)
        write("fine")

    assert await follow(body) == ["fine"]


async def test_any_value_arrives_as_it_was_written():
    reference = {STORED_KEY: STORED_MARK + bytes(32), STORED_SIZE_KEY: 1}
    items = [None, "", b"\xff\n", "a\n\ndata: b\r", reference, "é" * 40_000]
    items += ["x" * (MAX_PAYLOAD_BYTES - 5), None]

    async def body(run, _):
        await run.checkpoint("all", lambda: write(*items))

    assert await follow(body) == items


def test_a_pydantic_model_arrives_as_one():
    class Token(pydantic.BaseModel):
        text: str

    app = App("test")

    @app.task
    def speak() -> None:
        write(Token(text="a"), None)

    with ImmediateCluster(tasks=app):
        assert list(speak.enqueue().stream("out", Token | None)) == [Token(text="a"), None]


def write_from_a_thread(run, item):
    thread = threading.Thread(target=run.write, args=("out", item))
    thread.start()
    thread.join()


async def test_a_thread_without_the_context_writes_for_the_function_that_is_running():
    async def speak(item):
        write_from_a_thread(current_execution(), item)

    async def body(run, _):
        await run.checkpoint("one", speak, "a")
        await run.sleep("pause", MINUTE)
        await run.checkpoint("two", speak, "b")

    assert await follow(body) == ["a", "b"]


async def test_a_thread_without_the_context_is_refused_among_several_functions():
    async def speak():
        await asyncio.to_thread(contextvars.Context().run, current_execution().write, "out", "a")

    async def body(run, _):
        await asyncio.gather(run.checkpoint("one", asyncio.sleep, 5), run.checkpoint("two", speak))

    with pytest.raises(TaskFailed, match="copy_context"):
        await follow(body)


async def test_a_function_that_goes_on_writing_does_not_change_the_outcome():
    left = []

    async def chatter():
        with contextlib.suppress(CheckpointError):
            for _ in range(1_000):
                write("more")
                await asyncio.sleep(0)

    async def speak():
        left.append(asyncio.get_running_loop().create_task(chatter()))

    async def body(run, is_first):
        assert is_first
        await run.checkpoint("speak", speak)

    assert set(await follow(body)) == {"more"}
    assert len(left) == 1


@pytest.mark.parametrize("how", ["names", "bytes", "bytes at once"])
async def test_full_streams_fail_the_job_and_their_readers(how):
    async def speak() -> str:
        await emit("first")
        for number in range(150 if how == "names" else 20):
            current_execution().write(*((f"s{number}", 1) if how == "names" else ("big", LARGE)))
            if how == "bytes":
                await asyncio.sleep(1)
        return "paid for"

    @task
    async def writer() -> str:
        answer = await current_execution().checkpoint("speak", speak)
        await current_execution().sleep("pause", MINUTE)
        write("after a gap")
        return answer

    async with VirtualCluster(tasks=[writer]) as cluster:
        job = await writer.submit(cluster.client())
        with pytest.raises(TaskFailed, match="streams are full"):
            await job.result()
        items = aiter(job.stream("out"))
        assert await anext(items) == "first"
        with pytest.raises(TooLarge, match="at most 100 streams"):
            await anext(items)


@pytest.mark.parametrize("is_preview", [False, True])
async def test_a_task_that_has_lost_items_succeeds_only_if_they_were_a_preview(is_preview):
    @task
    async def export() -> None:
        with contextlib.suppress(CheckpointError), ContextValue(MAY_DROP, is_preview):
            for _ in range(10):
                await emit(LARGE)

    async with VirtualCluster(tasks=[export]) as cluster:
        job = await export.submit(cluster.client())
        with contextlib.suppress(TaskFailed):
            await job.result()
        assert await job.state() == ("succeeded" if is_preview else "dead")


async def test_the_next_attempt_has_room_again():
    async def body(_, is_first):
        await emit(*[LARGE] * 8, fail=is_first)

    assert await follow(body) == [*[LARGE] * 8, Discard(0), *[LARGE] * 8]


@pytest.mark.parametrize("how", ["restart", "snooze"])
async def test_the_items_of_an_endless_loop_make_way_for_new_ones(how):
    rounds = iter(range(5))

    async def body(run, _):
        await emit(number := next(rounds), LARGE, LARGE)
        if number < 4 and how == "snooze":
            raise Snooze(MINUTE)
        if number < 4:
            run.restart()

    entries = await follow(body)
    assert [each for each in entries if each != LARGE][:6] in (
        [0, 1, 2, 3, 4, Discard(0)],
        [0, 1, 2, 3, Discard(0), 4],
    )
    assert surviving(entries) == [4, LARGE, LARGE]


async def test_a_task_fills_its_table_beyond_a_quota_without_repeating_a_function():
    calls = []

    async def speak():
        calls.append(None)
        assert len(calls) == 1
        for _ in range(8):
            await emit(LARGE)

    @task(retry=Retry(max_attempts=1))
    async def writer() -> None:
        for number in range(6):
            await current_execution().checkpoint(f"page {number}", lambda: LARGE)
        await current_execution().checkpoint("speak", speak)

    async with VirtualCluster(tasks=[writer], temporary_store=False) as cluster:
        await cluster.client().update_queue(writer.queue, max_bytes=50_000)
        await (await writer.submit(cluster.client())).result(wait=10 * MINUTE)


async def test_a_reader_keeps_its_place_in_a_dead_letter_and_a_rerun_begins_anew():
    items = iter("xab")

    @task(retry=Retry(max_attempts=1))
    async def writer() -> None:
        await emit(item := next(items), fail=item == "x")

    async with VirtualCluster(tasks=[writer]) as cluster:
        client = cluster.client()
        reader = (job := await writer.submit(client)).stream("out")
        assert [item async for item in reader] == ["x"]
        await client.replay([job.id])
        assert [item async for item in reader] == [Discard(0), "a"]
        copy = await client.rerun(job.job_id)
        assert [entry.value async for entry in client.stream(copy.job_id, "out")] == ["b"]
        with pytest.raises(NotFound, match="read it from the start"):
            await anext(client.stream(copy.job_id, "out", after=reader.position))


async def test_a_reader_follows_a_rescheduled_job_to_its_cancellation():
    @task
    async def writer() -> None:
        try:
            write("a")
            await asyncio.Event().wait()
        finally:
            write("cancelled")

    async with VirtualCluster(tasks=[writer]) as cluster:
        client = cluster.client()
        job = await writer.with_options(delay=DAY).submit(client)
        items = aiter(job.stream("out"))
        first = asyncio.ensure_future(anext(items))
        await asyncio.sleep(1)
        await client.update_job(job.job_id, schedule=After(MINUTE))
        assert await first == "a"
        await client.cancel(job.job_id)
        assert [item async for item in items] == ["cancelled"]


async def test_the_id_of_a_recurring_job_names_no_stream():
    async with VirtualCluster() as cluster:
        job = await cluster.client().create(queue="q", schedule=Every(MINUTE))
        with pytest.raises(NotFound, match="recurs"):
            await anext(cluster.client().stream(job.job_id, "out"))


async def run_at_quota(writer, count):
    """Return the finished jobs' items, and the most bytes that their queue of 50 kB has had."""
    async with VirtualCluster(temporary_store=False) as cluster:
        client, sizes = cluster.client(), []
        await client.update_queue(writer.queue, max_bytes=50_000)
        jobs = [await writer.submit(client) for _ in range(count)]
        async with Worker(client, tasks=[writer], concurrency=8):
            ending = asyncio.gather(*(job.result() for job in jobs))
            while not (await asyncio.wait([ending], timeout=0.5))[0]:
                sizes.append((await client.queue(writer.queue)).used_bytes)
            await ending
        return [[item async for item in job.stream("out")] for job in jobs], max(sizes)


@pytest.mark.parametrize("in_checkpoint", [False, True])
async def test_a_queue_at_its_quota_runs_each_streaming_function_once(in_checkpoint):
    item, runs = "x" * 20_000, []

    async def speak():
        runs.append(None)
        for _ in range(5):
            await emit(item)
        return item * 2

    @task(retry=Retry(max_attempts=1))
    async def writer() -> None:
        await (current_execution().checkpoint("speak", speak) if in_checkpoint else speak())

    items, most_bytes = await run_at_quota(writer, 20)
    assert (items, len(runs)) == ([[item] * 5] * 20, 20)
    assert most_bytes < 1_500_000  # of the eight that were running when the queue filled


async def test_a_full_queue_starts_no_further_streaming_job_beside_the_running_ones():
    running, beside = set(), []

    @task
    async def writer() -> None:
        beside.append(len(running))
        running.add(me := len(beside))
        await emit("x" * 100_000)
        await asyncio.sleep(me)
        running.remove(me)

    await run_at_quota(writer, 12)
    assert beside[8:] == [0] * 4


@pytest.mark.parametrize("in_thread", [False, True])
async def test_streams_without_memory_wait_and_each_function_runs_once(monkeypatch, in_thread):
    monkeypatch.setattr(overdraft, "OVERDRAFT_BYTES", 1_000_000)
    item, runs = "x" * 100_000, []

    async def speak() -> None:
        runs.append(None)
        for _ in range(4):
            await emit(item)
            await asyncio.sleep(1)

    def speak_in_thread() -> None:
        runs.append(None)
        for _ in range(4):
            current_execution().write("out", item)

    writer = task(speak_in_thread if in_thread else speak, name="w", retry=Retry(max_attempts=1))

    async def read(job):
        return [each async for each in job.stream("out")]

    async with VirtualCluster(temporary_store=False) as cluster:
        client = cluster.client()
        await cluster._node.group.commit.propose(SetBudget(Budget(3_000_000)))
        jobs = [await writer.submit(client) for _ in range(20)]
        async with Worker(client, tasks=[writer], concurrency=20):
            assert await asyncio.gather(*map(read, jobs)) == [[item] * 4] * 20
        assert cluster._node.group.state.counters.succeeded == len(runs) == 20


async def start_stream_without_memory(cluster):
    await cluster._node.group.commit.propose(SetBudget(Budget(4_000_000)))
    job = await large_writer.submit(cluster.client())
    await cluster.advance(minutes=5)
    assert (await cluster.client().execution(job.execution_id)).state == "running"
    return job


@task(retry=Retry(max_attempts=1))
async def large_writer() -> str:
    await emit(*[LARGE] * 8)
    return "paid for"


async def test_a_stream_that_waits_for_memory_goes_on_when_there_is_more(monkeypatch, caplog):
    monkeypatch.setattr(overdraft, "OVERDRAFT_BYTES", 200_000)
    caplog.set_level("INFO", "timeball.worker")
    async with VirtualCluster(tasks=[large_writer]) as cluster:
        job = await start_stream_without_memory(cluster)
        assert "waits to write to a stream: the cluster's memory budget" in caplog.text
        await cluster._node.group.commit.propose(SetBudget(Budget(100_000_000)))
        assert await job.result() == "paid for"
        assert [item async for item in job.stream("out")] == [LARGE] * 8


async def test_a_stream_that_waits_for_memory_can_be_cancelled(monkeypatch):
    monkeypatch.setattr(overdraft, "OVERDRAFT_BYTES", 200_000)
    async with VirtualCluster(tasks=[large_writer]) as cluster:
        job = await start_stream_without_memory(cluster)
        await job.cancel()
        await cluster.advance(seconds=15)
        assert (await cluster.client().execution(job.execution_id)).state == "cancelled"


async def test_a_job_whose_items_were_dropped_is_retried_even_if_it_catches_that(monkeypatch):
    """The nodes of the previous release drop items for which they have no memory."""
    monkeypatch.setattr(overdraft, "OVERDRAFT_BYTES", 200_000)
    monkeypatch.setattr(checkpoints, "prefers", lambda *_: False)

    @task(retry=Retry(max_attempts=2), retry_on=KeyError)
    async def writer() -> int:
        if (attempt := current_execution().attempt) == 2:
            await cluster._node.group.commit.propose(SetBudget(Budget(100_000_000)))
        with contextlib.suppress(Exception):
            await emit(*[LARGE] * 8)
        return attempt

    async with VirtualCluster(tasks=[writer]) as cluster:
        await cluster._node.group.commit.propose(SetBudget(Budget(4_000_000)))
        job = await writer.submit(cluster.client())
        assert await job.result() == 2
        assert [item async for item in job.stream("out")] == [LARGE] * 8


async def test_many_small_streams_leave_room_for_other_queues(monkeypatch):
    monkeypatch.setattr(overdraft, "OVERDRAFT_BYTES", 400_000)

    @task(queue="talk")
    async def writer() -> None:
        await current_execution().sleep("until all have started", timedelta(seconds=10))
        await emit("x" * 100_000)
        await current_execution().receive("never")

    async with VirtualCluster(temporary_store=False) as cluster:
        group, client = cluster._node.group, cluster.client()
        await group.commit.propose(SetBudget(Budget(3_000_000)))
        await client.update_queue("talk", max_bytes=200_000)
        for _ in range(32):
            await writer.submit(client)
        async with Worker(client, tasks=[writer], concurrency=32):
            await cluster.advance(minutes=1)
        assert 1_000_000 < group.state.queues["talk"].size < 1_800_000
        await cluster.client(timeout_ms=10).create(queue="other", payload="x" * 100_000)


async def test_a_quota_that_is_lowered_far_below_its_queue_cuts_no_small_stream_short(monkeypatch):
    monkeypatch.setattr(overdraft, "OVERDRAFT_BYTES", 400_000)

    @task(queue="talk")
    async def writer() -> None:
        await emit("x" * 10_000)
        await asyncio.sleep(5)
        await emit("y")

    async with VirtualCluster(temporary_store=False) as cluster:
        client = cluster.client()
        await cluster._node.group.commit.propose(SetBudget(Budget(3_000_000)))
        jobs = [await writer.submit(client) for _ in range(6)]
        for _ in range(15):
            await client.create(queue="talk", payload="x" * 100_000, schedule=After(DAY))
        await client.update_queue("talk", max_bytes=1_000)
        async with Worker(client, tasks=[writer], concurrency=6):
            for job in jobs:
                assert [item async for item in job.stream("out")] == ["x" * 10_000, "y"]


@pytest.mark.parametrize(("count", "are_whole"), [(10, True), (26, False)])
async def test_streams_under_a_lowered_quota_are_stored_at_once_or_wait(
    monkeypatch, count, are_whole
):
    """All sizes are a tenth of those of streams of 0.9 MB in a budget of 100 MB."""
    monkeypatch.setattr(overdraft, "OVERDRAFT_BYTES", overdraft.OVERDRAFT_BYTES // 10)

    @task(queue="talk")
    async def writer() -> None:
        await asyncio.sleep(5)
        for _ in range(3):
            await emit("x" * 30_000)
        await asyncio.sleep(5)

    async with VirtualCluster(temporary_store=False) as cluster:
        client, group = cluster.client(), cluster._node.group
        await group.commit.propose(SetBudget(Budget(10_000_000)))
        for _ in range(5):
            await client.create(queue="talk", payload="x" * 900_000, schedule=After(DAY))
        jobs = [await writer.submit(client) for _ in range(count)]
        async with Worker(client, tasks=[writer], concurrency=count):
            await cluster.advance(seconds=1)
            await client.update_queue("talk", max_bytes=1_000)
            await cluster.advance(seconds=8)
            tables = [one.table for one in group.state.leased.values()]
            is_behind = [table.stream_bytes < 90_000 for table in tables]
            assert (len(tables), any(is_behind)) == (count, not are_whole)
            for job in jobs:
                assert [item async for item in job.stream("out")] == ["x" * 30_000] * 3


async def test_a_reader_can_start_at_the_end():
    async def body():
        await current_execution().checkpoint("old", emit, "old")
        await current_execution().receive("go")
        await current_execution().checkpoint("new", emit, "a")
        attempt = current_execution().attempt
        await emit("x" if attempt == 1 else "b", fail=attempt == 1)

    writer = task(body, name="writer")
    async with VirtualCluster(tasks=[writer]) as cluster:
        job = await writer.submit(cluster.client())
        await cluster.advance(seconds=30)
        marker = job.stream("out", after="now", follow=False)
        assert [item async for item in marker] == []
        live = aiter(job.stream("out", after="now"))
        first = asyncio.ensure_future(anext(live))
        await cluster.advance(seconds=1)
        await job.send_message("go")
        assert [await first] + [item async for item in live] == ["a", "x", Discard(1), "b"]
        assert [item async for item in job.stream("out", after=marker.position)] == ["a", "b"]
