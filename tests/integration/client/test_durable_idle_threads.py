"""A plain task that cannot suspend keeps no job from running. Its threads need real time."""

import asyncio

import pytest

from support.api_keys import ADMIN, APP, real_worker
from support.tasks import threaded
from timeball.client import task


@pytest.mark.slow
@pytest.mark.parametrize(
    "waiter",
    [task(threaded.behind_an_event, queue="idle-thread"), threaded.behind_an_event_in_a_process],
    ids=["thread", "process"],
)
async def test_a_thread_behind_an_event_frees_its_slot_and_its_queue(waiter, shared_cluster):
    @task(queue=waiter.queue)
    async def other() -> str:
        return "done"

    async with APP.client(shared_cluster.urls) as client:
        async with ADMIN.client(shared_cluster.urls) as admin:
            await admin.update_queue(waiter.queue, max_concurrency=1)
        async with real_worker(client, tasks=[waiter, other], concurrency=1):
            job = await waiter.submit(client)
            async with asyncio.timeout(30):
                while await job.state() != "suspended":  # noqa: ASYNC110
                    await asyncio.sleep(0.05)
            assert await (await other.submit(client)).result(wait_ms=30_000) == "done"
            await job.send_message("approval", "ann")
            assert await job.result(wait_ms=30_000) == "ann"


@pytest.mark.slow
async def test_the_soft_timeout_of_a_plain_task_stops_while_it_is_idle(shared_cluster):
    in_a_thread = task(
        threaded.idle_beyond_its_soft_timeout, queue="soft-thread", soft_timeout_ms=2_500
    )
    tasks = [in_a_thread, threaded.idle_beyond_its_soft_timeout_in_a_process]
    async with APP.client(shared_cluster.urls) as client, real_worker(client, tasks=tasks):
        jobs = [await each.submit(client) for each in tasks]
        assert [await job.result(wait_ms=30_000) for job in jobs] == ["working", "working"]
