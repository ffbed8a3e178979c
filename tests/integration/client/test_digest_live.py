"""A worker's event loop goes on while the digest of a task's code is computed."""

import asyncio
import threading

import pytest

from support.api_keys import APP, real_worker
from timeball.client import current_execution, task
from timeball.client.definitions import code_digest

pytestmark = pytest.mark.asyncio(loop_scope="session")


async def approve() -> None:
    for _ in range(2):
        await current_execution().receive("approval")


async def test_the_loop_runs_during_the_digest_of_a_new_run_and_of_a_replay(
    shared_cluster, monkeypatch
):
    def digest(*_):
        loop.call_soon_threadsafe((has_run := threading.Event()).set)
        has_gone_on.append(has_run.wait(10))
        return "digest"

    monkeypatch.setattr(code_digest, "_digest", digest)
    loop, has_gone_on = asyncio.get_running_loop(), []
    first, second = (task(approve, queue="digest") for _ in range(2))  # as in two processes
    async with APP.client(shared_cluster.urls) as client, asyncio.timeout(60):
        job = await first.submit(client)
        async with real_worker(client, tasks=[first]):
            while await job.state() != "suspended":  # noqa: ASYNC110
                await asyncio.sleep(0.02)
        for _ in range(2):
            await job.send_message("approval")
        async with real_worker(client, tasks=[second]):
            await job.result()
    assert has_gone_on == [True, True]
