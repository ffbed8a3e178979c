"""An app with named limits, and a worker for it in virtual time."""

from contextlib import asynccontextmanager
from datetime import timedelta

from timeball.client import App, RateLimit, Retry, Worker
from timeball.client.testing import VirtualCluster

SECOND, MINUTE, HOUR = timedelta(seconds=1), timedelta(minutes=1), timedelta(hours=1)


class Shop:
    """An app with three limits, whose tasks note in which minute they make their calls."""

    def __init__(self):
        self.app = app = App("shop", retry=Retry(max_attempts=5, initial_ms=10, max_ms=10))
        self.tokens = app.limit("tokens", rate_limit=RateLimit(executions=100, per=MINUTE))
        self.calls = app.limit("calls", rate_limit=RateLimit(executions=1, per=MINUTE))
        self.lines = app.limit("lines", max_concurrency=1)
        self.made = []

    def watch(self, cluster):
        self.cluster, self.began = cluster, cluster.now

    def note(self, what="call"):
        self.made.append((what, (self.cluster.now - self.began) // MINUTE))

    async def call(self, what="call") -> None:
        self.note(what)

    @asynccontextmanager
    async def serving(self, slots=10):
        async with VirtualCluster(patience_s=60, temporary_store=False) as cluster:
            self.client = cluster.client()
            async with Worker(self.client, tasks=self.app, concurrency=slots):
                await cluster.advance(seconds=1)  # it declares the limits
                self.watch(cluster)
                yield

    async def run(self, *calls, slots=10):
        """Submit (task, *args) in order, and return their results."""
        async with self.serving(slots):
            jobs = [await task.submit(self.client, *args) for task, *args in calls]
            results = [await job.result(wait_ms=3 * HOUR) for job in jobs]
            for job in jobs:
                assert (await self.client.execution(job.execution_id)).warnings == ()
            return results

    async def used(self, limit, key=""):
        return (await self.client.limit(limit, key=key)).used
