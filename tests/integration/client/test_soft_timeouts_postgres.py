"""Soft timeouts during a query of a real PostgreSQL."""

from types import SimpleNamespace

import psycopg

from support.tasks import limited
from timeball.client import Retry, SoftTimeout, Worker
from timeball.client.handlers.soft_timeout.delivery import LimitedCoroutine
from timeball.client.testing import VirtualCluster


async def run(chosen, database):
    async with VirtualCluster(patience_s=60) as cluster:
        client = cluster.client()
        job = await chosen.with_options(retry=Retry(max_attempts=1)).submit(client, database)
        async with Worker(client, tasks=[chosen]):
            return await job.result()


async def test_a_process_can_query_after_a_soft_timeout_has_ended_a_query(database):
    assert await run(limited.query_in_process, database) == "cleaned up"


async def test_an_async_task_can_query_after_a_soft_timeout_has_ended_a_query(database):
    connection = await psycopg.AsyncConnection.connect(database, autocommit=True)

    async def work():
        try:
            await connection.execute("SELECT pg_sleep(600)")
        except SoftTimeout:
            return await (await connection.execute("SELECT 'cleaned up'")).fetchone()

    async with connection:
        context = SimpleNamespace(is_interrupted=False, notes={})
        assert await LimitedCoroutine(work(), 100, context) == ("cleaned up",)
