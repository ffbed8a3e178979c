"""A wait in one thread does not suspend a run whose other threads still work."""

import asyncio
import threading

import pytest

from support.tasks import threaded
from support.tasks.replays import started
from timeball.client import current_execution, task
from timeball.client.durable.observed import threads
from timeball.client.durable.replay.idleness import Idleness


async def names_of(execution):
    return [each.name async for each in execution.client.checkpoints(execution.job.execution_id)]


@pytest.mark.slow
@pytest.mark.parametrize(
    "function",
    [
        threaded.in_a_pool,
        threaded.in_a_shared_pool,
        threaded.beside_a_thread,
        threaded.beside_the_handler,
        threaded.in_an_async_task,
        threaded.in_a_process,
    ],
    ids=lambda each: each.__name__,
)
async def test_a_run_suspends_only_after_another_thread_has_sent_its_request(function):
    async with started(function if hasattr(function, "submit") else task(function)) as execution:
        await execution.cluster.advance(seconds=1)
        assert (await execution.view()).state == "scheduled"
        assert "request/ask" in await names_of(execution)
        await execution.send("approval", "ann")
        assert await execution.result() == "ann"


@pytest.mark.parametrize("in_checkpoint", [True, False])
async def test_the_thread_of_a_library_does_not_prevent_a_suspension(in_checkpoint, monkeypatch):
    ended = threading.Event()

    def connect() -> None:
        threading.Thread(target=ended.wait).start()

    @task
    def plain() -> None:
        run = current_execution()
        run.sync.checkpoint("connect", connect) if in_checkpoint else connect()
        run.sync.receive("never")

    monkeypatch.setattr(threads, "_UNKNOWN_S", 600 if in_checkpoint else 0.05)
    try:
        async with started(plain) as execution:
            await execution.cluster.advance(seconds=1)
            assert (await execution.view()).state == "scheduled"
    finally:
        ended.set()


async def test_a_wait_in_a_thread_does_not_cancel_a_working_branch():
    async def body(run):
        async def ask():
            await asyncio.to_thread(threading.Event().wait, 0.1)
            await run.checkpoint("ask", int)

        await asyncio.gather(asyncio.to_thread(threaded.wait, run), ask())

    async with started(body) as execution:
        await execution.cluster.advance(seconds=1)
        assert (await execution.view()).state == "scheduled"
        assert "ask" in await names_of(execution)


async def test_a_call_goes_on_as_soon_as_another_thread_has_reported_the_run_idle(monkeypatch):
    """The waiting thread freezes virtual time, so the call must not depend on a timer."""
    reporting, called, send = threading.Event(), threading.Event(), Idleness._ask

    async def send_late(self, activity, blocking):
        if activity == "idle":
            reporting.set()
            called.wait(60)
        await send(self, activity, blocking)

    async def body(run):
        async def ask():
            await asyncio.to_thread(reporting.wait, 60)
            loop = asyncio.get_running_loop()
            began_s = loop.time()
            loop.call_soon(called.set)
            await run.checkpoint("ask", int)
            took_s.append(loop.time() - began_s)

        await asyncio.gather(asyncio.to_thread(threaded.wait, run), ask())

    took_s = []
    monkeypatch.setattr(Idleness, "_ask", send_late)
    async with started(body) as execution:
        await execution.cluster.advance(seconds=1)
        assert took_s == [0]


async def test_a_thread_of_another_clusters_job_with_the_same_id_does_not_prevent_a_suspension():
    ended = threading.Event()

    @task
    def leaves_a_thread() -> None:
        threading.Thread(target=ended.wait).start()

    async def waits(run):
        await run.receive("never")

    try:
        async with started(leaves_a_thread) as first:
            await first.result()
        async with started(waits) as second:
            assert second.job.execution_id == first.job.execution_id
            await second.cluster.advance(seconds=1)
            assert (await second.view()).state == "scheduled"
    finally:
        ended.set()
