"""A replay does not repeat the enqueue of a thread that the task has started."""

import asyncio
import time
from threading import Event, Thread

import pytest

from support.tasks.replays import HOUR, started
from timeball.client import current_execution, task


@pytest.mark.parametrize("is_joined", [True, False])
@pytest.mark.parametrize("is_async", [True, False])
async def test_the_enqueue_of_a_plain_thread_is_made_once(is_async, is_joined):
    mails = []
    notify = task(name="notify")(lambda: mails.append(1))

    def begin():
        thread = Thread(target=lambda: (time.sleep(0.05), notify.enqueue()))
        thread.start()
        return thread

    async def order():
        thread = begin()
        if is_joined:
            await asyncio.to_thread(thread.join)
        await current_execution().sleep("replay", 1_000 * HOUR)
        await asyncio.to_thread(thread.join)

    def plain_order():
        thread = begin()
        if is_joined:
            thread.join()
        current_execution().sync.sleep("replay", 1_000 * HOUR)
        thread.join()

    main = task(name="order")(order if is_async else plain_order)
    async with started(main, notify) as execution:
        await execution.job.result(wait_ms=2_000 * HOUR)
        await asyncio.sleep(60)
        assert not (await execution.view()).warnings
    assert mails == [1]


async def test_a_thread_that_outlasts_its_task_still_enqueues():
    mails = []
    threads = []
    notify = task(name="notify")(lambda: mails.append(1))
    has_ended = Event()

    def serve(client):
        has_ended.wait()
        client.create(payload={"task": "notify", "args": {}})

    async def body(run):
        if not threads:
            threads.append(Thread(target=serve, args=[run.sync_client], daemon=True))
            threads[0].start()
        await run.sleep("replay", HOUR)

    async with started(body, notify) as execution:
        await execution.result()
        has_ended.set()
        await asyncio.to_thread(threads[0].join)
        await asyncio.sleep(60)
    assert mails == [1]
