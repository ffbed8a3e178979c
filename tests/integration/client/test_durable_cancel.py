"""Cancelling and pausing durable tasks whose functions run in real threads and processes."""

import asyncio
from contextlib import suppress

import pytest

from support.api_keys import APP, real_worker
from support.tasks import cancelled
from timeball.client import TaskFailed

pytestmark = pytest.mark.slow


async def effects_of(cluster, log, parent, *args):
    log.touch()
    async with APP.client(cluster.urls) as client, real_worker(client, tasks=[parent]):
        job = await parent.submit(client, str(log), *args)
        with suppress(TaskFailed):
            await job.result(wait_ms=cancelled.MINUTE)
        assert (await client.execution(job.execution_id)).state == "cancelled"
    return log.read_text().splitlines()


@pytest.mark.parametrize(
    ("place", "stops"),
    [("loop", False), ("loop", True), ("thread", False), ("thread", True), ("process", False)],
)
async def test_a_plain_function_is_notified_at_once_and_its_value_reaches_the_cleanup(
    shared_cluster, tmp_path, place, stops
):
    parent = getattr(cancelled, f"render_in_{place}")
    effects = await effects_of(shared_cluster, tmp_path / "log", parent, stops)
    assert effects == ["destroy unknown" if stops else "destroy m1"]


@pytest.mark.parametrize("place", ["thread", "process"])
async def test_a_plain_task_begins_no_step_after_its_cancel(shared_cluster, tmp_path, place):
    parent = getattr(cancelled, f"ship_in_{place}")
    assert await effects_of(shared_cluster, tmp_path / "log", parent) == []


@pytest.mark.parametrize("place", ["thread", "process"])
async def test_a_plain_task_begins_no_step_while_it_is_paused(shared_cluster, tmp_path, place):
    parent, log = getattr(cancelled, f"review_in_{place}"), tmp_path / "log"
    async with APP.client(shared_cluster.urls) as client, real_worker(client, tasks=[parent]):
        job = await parent.submit(client, str(log))
        while (state := await job.state()) in ("scheduled", "running"):  # noqa: ASYNC110
            await asyncio.sleep(0.05)
        assert (state, log.exists()) == ("paused", False)
        await job.resume()
        await job.result(wait_ms=cancelled.MINUTE)
    assert log.read_text() == "publish\n"


@pytest.mark.parametrize("place", ["thread", "process"])
async def test_a_real_worker_does_not_call_a_cancelled_continuation(
    shared_cluster, tmp_path, place
):
    charge, log = getattr(cancelled, f"charge_in_{place}"), tmp_path / "log"
    async with APP.client(shared_cluster.urls) as client:
        original = await charge.submit(client, str(log))
        await original.cancel()
        job = await original.continue_from()
        await job.cancel()
        async with real_worker(client, tasks=[charge]):
            with suppress(TaskFailed):
                await job.result(wait_ms=cancelled.MINUTE)
        view = await client.execution(job.execution_id)
    assert (view.state, view.reason, log.exists()) == ("cancelled", "", False)
