"""Many waits at once on real nodes with TLS and API keys."""

import asyncio
from concurrent.futures import ThreadPoolExecutor

import pytest

from support.api_keys import APP, TESTER
from timeball.client import Success
from timeball.client.transport.async_pool import AsyncPool
from timeball.client.transport.sync_pool import SyncPool

pytestmark = pytest.mark.asyncio(loop_scope="session")


@pytest.fixture
def connections(monkeypatch):
    opened = []
    for pool in (AsyncPool, SyncPool):

        def counting(*arguments, connect=pool.connect):
            opened.append(arguments)
            return connect(*arguments)

        monkeypatch.setattr(pool, "connect", counting)
    return opened


@pytest.mark.parametrize(("count", "in_threads"), [(1_000, False), (200, True)])
async def test_many_waits_need_few_connections(shared_cluster, connections, count, in_threads):
    urls, queue = shared_cluster.urls, f"burst-{count}"
    async with APP.client(urls) as client, TESTER.client(urls) as worker:
        jobs = await asyncio.gather(*(client.create(queue=queue, payload=n) for n in range(count)))
        with APP.sync_client(urls) as blocking, ThreadPoolExecutor(count) as threads:

            def in_thread(execution_id):
                return asyncio.wrap_future(threads.submit(blocking.wait, execution_id))

            wait = in_thread if in_threads else client.wait
            waits = asyncio.gather(*(wait(job.execution_id) for job in jobs))
            while not waits.done():
                claimed = await worker.claim(worker="w", queue=queue, max_executions=50, wait_ms=50)
                await worker.complete(
                    [Success(x.execution_id, x.token, result=x.payload) for x in claimed.executions]
                )
            assert [view.result for view in await waits] == list(range(count))
    assert len(connections) < 80
