"""Handlers of every kind submit jobs through their context."""

import msgspec
import pytest

from support.tasks import submitting
from timeball.client import Retry, TaskFailed, Worker
from timeball.client.testing import VirtualCluster


async def tagging(job, call_next):
    return await call_next(msgspec.structs.replace(job, tags=("seen",)))


@pytest.mark.parametrize(
    ("parent", "expected"),
    [(submitting.in_loop, 10), (submitting.in_thread, 20), (submitting.in_process, 20)],
)
async def test_a_handler_submits_with_the_workers_client_and_middleware(parent, expected):
    async with VirtualCluster(patience_s=60) as cluster:
        client = cluster.client(middleware=[tagging])
        async with Worker(client, tasks=[parent, submitting.double]):
            assert await (await parent.submit(client, 5)).result() == expected
        assert {job.tags async for job in client.jobs(queue="children")} == {("seen",)}


@pytest.mark.parametrize(
    ("wrong", "says"),
    [
        (submitting.blocks_the_loop, "use context.client and await"),
        (submitting.awaits_in_process, "only context.sync_client"),
    ],
)
async def test_the_wrong_kind_of_client_is_an_error_with_the_remedy(wrong, says):
    async with VirtualCluster(patience_s=60) as cluster:
        client = cluster.client()
        async with Worker(client, tasks=[wrong]):
            job = await wrong.with_options(retry=Retry(max_attempts=1)).submit(client)
            with pytest.raises(TaskFailed, match=says):
                await job.result()
