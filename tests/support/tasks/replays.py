"""Runs the body of a durable task with a real node and worker, in virtual time."""

from contextlib import asynccontextmanager
from datetime import timedelta

from support.tasks.durable import double
from timeball.client import Retry, Worker, current_execution, task
from timeball.client.testing import VirtualCluster

MINUTE, HOUR = timedelta(minutes=1), timedelta(hours=1)


class Started:
    """One execution. Its `cluster`, `client` and `worker` run until the block ends."""

    def __init__(self, cluster, worker, job):
        self.cluster, self.client, self.worker, self.job = cluster, cluster.client(), worker, job
        self._began = cluster.now

    @property
    def elapsed(self):
        return self.cluster.now - self._began

    async def result(self):
        return await self.job.result(wait_ms=48 * HOUR)

    async def view(self):
        return await self.client.execution(self.job.execution_id)

    async def send(self, name, value=None):
        await self.client.send_message(self.job.execution_id, name, value)


@asynccontextmanager
async def started(body, *others, check_replays=None, **options):
    """Submit `await body(run)` as a task, or else a task that is given."""

    async def parent():
        return await body(current_execution())

    options = {"retry": Retry(max_attempts=3, initial_ms=10, max_ms=10), **options}
    main = body if hasattr(body, "submit") else task(**options)(parent)
    async with (
        VirtualCluster(patience_s=60, check_replays=check_replays) as cluster,
        Worker(cluster.client(), tasks=[main, double, *others], concurrency=10) as worker,
    ):
        yield Started(cluster, worker, await main.submit(cluster.client()))


async def result_of(body, *others, **options):
    async with started(body, *others, **options) as execution:
        return await execution.result()
