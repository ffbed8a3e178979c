"""In a plain test, the async code of an inline cluster's jobs shares one event loop."""

import asyncio
import socket
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from timeball.client import App
from timeball.client.testing import ImmediateCluster


def test_two_jobs_share_a_connection():
    app, pool = App("shop"), []
    ours, theirs = socket.socketpair()

    @app.task
    async def read(is_last: bool) -> bytes:
        assert threading.current_thread() is test_thread
        pool[:] = reader, writer = pool or await asyncio.open_connection(sock=ours)
        theirs.send(b"x")
        data = await reader.read(1)
        if is_last:
            writer.close()
        return data

    test_thread = threading.current_thread()
    with theirs, ImmediateCluster(app):
        assert [read.enqueue(is_last).result() for is_last in (False, True)] == [b"x", b"x"]


@pytest.mark.parametrize("has_middleware", [False, True])
def test_tasks_hooks_and_middleware_of_all_threads_share_a_loop_that_is_closed(has_middleware):
    async def note(_run=None) -> None:
        loops.add(asyncio.get_running_loop())

    async def middleware(context, call_next):
        await note()
        return await call_next(context)

    app, loops = App("shop", middleware=[middleware] * has_middleware), set()
    app.after_run(note)
    awaited = app.task(note)

    @app.task
    def plain() -> None:
        awaited.enqueue().result()

    with ImmediateCluster(app), ThreadPoolExecutor(3) as threads:
        plain.enqueue()
        list(threads.map(awaited.enqueue, range(6)))
    assert [loop.is_closed() for loop in loops] == [True]


@pytest.mark.filterwarnings("ignore::timeball.client.UsageWarning")
def test_task_that_blocks_the_loop_can_wait_for_another():
    app = App("shop")

    @app.task
    async def nested(depth: int) -> int:
        return depth and 1 + nested.enqueue(depth - 1).result()

    with ImmediateCluster(app):
        assert nested.enqueue(2).result() == 2
