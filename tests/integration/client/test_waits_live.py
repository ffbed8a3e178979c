"""Waits for other jobs on real nodes: what they see, their limits, and their interruption."""

import asyncio
import sqlite3
from contextlib import aclosing, asynccontextmanager, closing
from datetime import timedelta
from unittest.mock import patch

import pytest

from support.api_keys import APP, DEVELOPER, real_worker
from support.tasks import blocked
from timeball import TaskFailed, configure, current_execution, task
from timeball.client import (
    Outbox,
    ReplyTimeout,
    Retry,
    current_client,
    current_sync_client,
    use_client,
)

pytestmark = pytest.mark.asyncio(loop_scope="session")

MAX_WAIT = timedelta(seconds=20)
BRIEFLY = timedelta(milliseconds=200)


@asynccontextmanager
async def working(cluster, *tasks, key=APP):
    async with key.client(cluster.urls) as client, real_worker(client, tasks=tasks):
        yield client


@task(queue="waits")
async def speak(then_wait: bool = False) -> None:
    current_execution().write("out", "word")
    await asyncio.sleep(0.05)
    if then_wait:
        await current_execution().receive("go on")


async def test_state_after_a_stream_has_ended_is_never_older(shared_cluster):
    leader = shared_cluster.url(await shared_cluster.leader())
    urls = sorted(shared_cluster.urls, key=lambda url: url == leader)

    def follow():
        with APP.sync_client(urls) as client:
            for _ in range(5):
                job = speak.submit(client)
                assert (list(job.stream("out")), job.state()) == (["word"], "succeeded")

    async with working(shared_cluster, speak):
        await asyncio.to_thread(follow)


@task(queue="waits")
async def double(number: int) -> int:
    return 2 * number


async def test_blocking_loop_over_a_batch_reads_results_together(shared_cluster):
    def read():
        with APP.sync_client(shared_cluster.urls) as client:
            jobs = double.submit_many(client, [(number,) for number in range(300)])
            assert [job.result() for job in jobs] == list(range(0, 600, 2))  # as they end
            with patch.object(client, "wait", wraps=client.wait) as wait:
                assert [job.result() for job in jobs] == list(range(0, 600, 2))
            assert wait.call_count < 100

    async with working(shared_cluster, double):
        await asyncio.to_thread(read)


async def test_blocking_and_async_calls_of_a_process_share_what_they_have_seen(shared_cluster):
    configure(shared_cluster.urls, **APP.options)
    try:
        await blocked.never.aenqueue()
        assert current_sync_client().seen_index == current_client().seen_index > 0
    finally:
        configure()


async def test_reader_with_a_time_limit_raises_and_can_go_on(shared_cluster):
    def read_blocking(execution_id):
        with (
            APP.sync_client(shared_cluster.urls) as client,
            pytest.raises(TimeoutError, match="wait"),
        ):
            list(client.stream(execution_id, "out", wait_ms=BRIEFLY))

    async with working(shared_cluster, speak) as client:
        job = await speak.submit(client, then_wait=True)
        async with aclosing(aiter(job.stream("out"))) as items:
            await anext(items)
        reader = job.stream("out", wait=timedelta(0))
        items = aiter(reader)
        assert await anext(items) == "word"
        with pytest.raises(TimeoutError):
            await anext(items)
        with pytest.raises(TimeoutError):
            await anext(aiter(job.stream("out", after=reader.position, wait=BRIEFLY)))
        await asyncio.to_thread(read_blocking, job.id)
        await job.send_message("go on")
        assert [x async for x in job.stream("out", after=reader.position, wait=MAX_WAIT)] == []
        assert [x async for x in job.stream("out", wait=timedelta(0))] == ["word"]


@pytest.mark.parametrize("how", ["result", "stream", "late", "own client", "events"])
async def test_cancel_ends_a_wait_of_a_plain_task_and_its_clean_up_works(
    shared_cluster, how, monkeypatch
):
    DEVELOPER.export(monkeypatch, shared_cluster.urls)  # for the task's own client
    async with working(shared_cluster, blocked.block, key=DEVELOPER) as client:
        job = await blocked.block.submit(client, how, shared_cluster.urls)
        async with aclosing(aiter(job.stream("state"))) as states:
            await anext(states)
        await asyncio.sleep(0.2)  # a wait that begins after the cancel only takes longer
        await job.cancel()
        with pytest.raises(TaskFailed, match="cancelled"):
            await job.result(wait=MAX_WAIT)
        found = client.search_executions(idempotency_key=job.id, state="any", consistency="strong")
        cleaned_up = [(await client.job(each.job_id)).payload async for each in found]
        assert "ExecutionCancelled" in str(cleaned_up)


@pytest.mark.parametrize("limited", [blocked.limited_in_thread, blocked.limited_in_process])
async def test_soft_timeout_ends_a_wait_of_a_plain_task(shared_cluster, limited):
    async with working(shared_cluster, limited) as client:
        job = await limited.submit(client)
        assert await job.result(wait=MAX_WAIT) == "scheduled"


def pending_row(directory):
    (outbox := Outbox(directory / "shop.db")).create_tables()
    with closing(sqlite3.connect(directory / "shop.db")) as connection, connection:
        return outbox, blocked.never.using(connection).enqueue()


async def test_blocking_waits_in_an_async_task_are_refused_at_once(shared_cluster, tmp_path):
    def error_of(call):
        try:
            call()
        except Exception as error:  # noqa: BLE001
            return "refused" if "block the worker's event loop" in str(error) else type(error)

    @task(queue="blocking-waits")
    async def wait_in_loop() -> None:
        client, job = current_sync_client(), blocked.never.enqueue()
        _, row = pending_row(tmp_path)
        waits = {
            "result": lambda: job.result(wait=BRIEFLY),
            "ask": lambda: job.ask("price", wait=BRIEFLY),
            "stream": lambda: list(job.stream("out", wait=BRIEFLY)),
            "events": lambda: next(client.events(after="invalid")),
            "bulk": lambda: client.wait_for_bulk("1"),
            "workflow": lambda: client.wait_for_workflow("1"),
            "outbox": lambda: Outbox(tmp_path / "shop.db").created("outbox:1"),
            "own result": lambda: blocked.never.result(own, "1"),
            "own stream": lambda: list(own.stream("1", "out")),
            "own bulk": lambda: own.wait_for_bulk("1"),
            "result of a row": lambda: row.result(wait=BRIEFLY),
            "ask of a row": lambda: row.ask("price", wait=BRIEFLY),
            "stream of a row": lambda: list(row.stream("out", wait=BRIEFLY)),
        }
        errors = {name: error_of(wait) for name, wait in waits.items()}
        assert errors == dict.fromkeys(waits, "refused"), str(errors)
        assert not list(client.unread_messages(job.id)), "a refused ask sends nothing"

        assert error_of(lambda: job.result(wait=timedelta(0))) is TimeoutError
        assert error_of(lambda: job.ask("price", wait=timedelta(0))) is ReplyTimeout
        assert list(job.stream("out", follow=False)) == []
        assert error_of(lambda: client.claim(worker="w", queue="empty")) is None
        items = client.stream(job.id, "out", wait_ms=BRIEFLY)
        assert await asyncio.to_thread(error_of, lambda: list(items)) is TimeoutError

    with APP.sync_client(shared_cluster.urls) as own:
        async with working(shared_cluster, wait_in_loop) as client:
            job = await wait_in_loop.with_options(retry=Retry(1)).submit(client)
            await job.result(wait=MAX_WAIT)


async def test_other_bounded_waits_in_an_async_task_work_and_warn_once(shared_cluster, tmp_path):
    @task(queue="bounded-waits", retry=Retry(1))
    async def wait_briefly() -> None:
        job, (outbox, row) = blocked.never.submit(own), pending_row(tmp_path)
        for _ in range(2):
            assert own.wait(job.id, wait_ms=5).state == "scheduled"
            current_sync_client().claim(worker="w", queue="empty", wait_ms=5)
            with pytest.raises(ReplyTimeout):
                job.ask("price", wait=timedelta(milliseconds=5))
            with pytest.raises(TimeoutError):
                list(job.stream("out", wait_ms=5))
            with pytest.raises(TimeoutError):
                outbox.created(row.id, wait_ms=5)
            with use_client(own), pytest.raises(RuntimeError, match="would block"):
                list(row.stream("out"))  # it would wait for the relay without a limit

    with APP.sync_client(shared_cluster.urls) as own, pytest.warns(match="event loop") as warned:
        async with working(shared_cluster, wait_briefly) as client:
            await (await wait_briefly.submit(client)).result(wait=MAX_WAIT)
    assert [each.filename for each in warned] == [__file__] * 6
