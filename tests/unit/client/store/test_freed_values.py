"""A large value is freed even if a thread or a timer outlasts the work with it."""

import asyncio
import gc
import threading
import time
import tracemalloc
from concurrent.futures import Future

import pytest

from support.tasks.large import make
from timeball.client import CheckpointError, Client, Retry, Worker, current_execution, task
from timeball.client.durable.methods.acquisitions import Acquisitions
from timeball.client.store.access import GiveUpPolicy
from timeball.client.store.objects import Store
from timeball.client.testing import VirtualCluster

SIZE = 10_000_000


@pytest.fixture
def copies():
    """Return a function that counts the values of `SIZE` in memory, without a collection."""
    gc.disable()
    tracemalloc.start()
    yield lambda: tracemalloc.get_traced_memory()[0] // SIZE
    tracemalloc.stop()
    gc.enable()


@pytest.mark.parametrize("operation", ["put", "get", "compute"])
async def test_a_thread_holds_no_value_once_it_has_woken_its_caller(
    store, copies, monkeypatch, operation
):
    resume, set_result = threading.Event(), Future.set_result

    def set_result_and_pause(future, result):
        set_result(future, result)
        resume.wait()

    async with Client("http://127.0.0.1:1") as client:  # it makes no request
        access = client._access(Store(store.url), GiveUpPolicy())
        access.store.backend.put("a/old", memoryview(bytes(SIZE)))
        monkeypatch.setattr(Future, "set_result", set_result_and_pause)
        try:
            if operation == "put":
                await access.put(lambda: "a/new", memoryview(bytes(SIZE)))
            elif operation == "get":
                assert len(await access.get("a/old")) == SIZE
            else:
                assert len(await access.compute(bytes(SIZE).upper)) == SIZE
            assert copies() == 0
        finally:
            resume.set()


@task
async def approve(size: int) -> int:
    async def download() -> str:
        asyncio.get_running_loop().call_later(3_600, int)  # as a connection pool does
        return make("text", size)

    run = current_execution()
    document = await run.checkpoint("download", download)
    async with asyncio.timeout(3_600):
        await run.receive("approval")
    return len(document)


@pytest.mark.usefixtures("with_store")
async def test_a_timer_keeps_no_checkpoint_of_a_run_that_has_ended(request):
    async with VirtualCluster(tasks=[approve]) as cluster:
        copies = request.getfixturevalue("copies")
        job = await approve.submit(cluster.client(), SIZE)
        await cluster.advance(seconds=10)
        assert copies() == 0
        await job.send_message("approval")
        await cluster.advance(seconds=10)
        assert (await job.result(), copies()) == (SIZE, 0)


@pytest.mark.parametrize("size", [1, SIZE])
@pytest.mark.usefixtures("with_store")
async def test_a_context_keeps_no_message_or_restart_value(request, size):
    runs = []

    @task
    async def relay() -> int:
        runs.append(run := current_execution())
        if not (text := run.restart_value(str, "")):
            run.restart(await run.receive("document", str) * (SIZE // size))
        return len(text)

    async with VirtualCluster(tasks=[relay]) as cluster:
        copies = request.getfixturevalue("copies")
        job = await relay.submit(cluster.client())
        await cluster.advance(seconds=10)
        await job.send_message("document", make("text", size))
        await cluster.advance(seconds=10)
        assert (await job.result(), copies()) == (SIZE, 0)
        runs[1].write("progress", "ignored after a suspension")
        with pytest.raises(CheckpointError, match="after its handler had ended"):
            runs[2].restart_value(str, "")


@pytest.mark.usefixtures("with_store")
async def test_values_are_freed_after_a_hook_that_outlasts_the_report(request):
    runs, resume = [], asyncio.Event()

    async def refuse(context, call_next):
        await call_next(context)
        raise PermissionError

    @task(retry=Retry(max_attempts=1))
    async def export() -> None:
        runs.append(current_execution())
        await runs[0].checkpoint("make", asyncio.sleep, 0, make("text", SIZE))

    @export.on_failure
    async def alert(run):
        await resume.wait()

    async with (
        VirtualCluster(patience_s=0.1) as cluster,
        Worker(cluster.client(), tasks=[export], middleware=[refuse]),
    ):
        copies = request.getfixturevalue("copies")
        job = await export.submit(cluster.client())
        await cluster.advance(seconds=1)
        assert (await job.state(), copies()) == ("dead", 1)
        resume.set()
        by_s = time.monotonic() + 30  # virtual time no longer waits for the hook's thread
        while copies() and time.monotonic() < by_s:
            await asyncio.to_thread(time.sleep, 0.01)
        assert copies() == 0


@pytest.mark.parametrize("begins", ["before the end", "after the end"])
@pytest.mark.usefixtures("with_store")
async def test_a_call_in_a_thread_that_outlasts_its_run_raises(monkeypatch, begins):
    """It must neither return a value that has been freed, nor run its function again."""
    paused, resume, outcome, made = threading.Event(), threading.Event(), Future(), []

    def pause(*_):
        paused.set()
        resume.wait()

    def download() -> str:
        made.append(None)
        return make("text", 100_000)

    def left_behind(run):
        try:
            if begins == "after the end":
                run.sync.checkpoint("download", download)
                pause()
            outcome.set_result(run.sync.checkpoint("download", download))
        except Exception as error:  # noqa: BLE001
            outcome.set_result(error)

    @task
    def export() -> None:
        threading.Thread(target=left_behind, args=[current_execution()], daemon=True).start()
        paused.wait()

    if begins == "before the end":
        monkeypatch.setattr(Acquisitions, "renewal_if_last", pause)
    async with VirtualCluster(tasks=[export]) as cluster:
        await (await export.submit(cluster.client())).result()
        await cluster.advance(seconds=1)
        resume.set()
        error = await asyncio.to_thread(outcome.result, 60)
    assert (type(error), len(made)) == (CheckpointError, 1)
    assert "after its handler had ended" in str(error)
