"""Durable tasks that enqueue from thread pools. A process can import them."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

from support.tasks.threaded import SHARED_POOL
from timeball.client import current_execution, task


@task
def note(text: str) -> None:
    pass


def enqueue_in_a_pool() -> None:
    run = current_execution()

    def in_pool() -> None:
        note.enqueue("once")
        with ThreadPoolExecutor(1) as nested:
            nested.submit(run.sync_client.send_message, run.execution_id, "sent", "once").result()

    SHARED_POOL.submit(in_pool).result()
    run.sync.sleep("pause", timedelta(hours=1))
    run.sync_client.send_message(run.execution_id, "sent", "last")
    assert [run.sync.receive("sent"), run.sync.receive("sent")] == ["once", "last"]


async def enqueue_in_an_executor() -> None:
    await asyncio.get_running_loop().run_in_executor(None, note.enqueue, "once")
    await current_execution().sleep("pause", timedelta(hours=1))


@task(run_in="process")
def enqueue_in_the_pool_of_a_process() -> None:
    enqueue_in_a_pool()
