"""Whole nodes that keep little in memory, in virtual time, used through the public client."""

import asyncio
import random

import pytest

from support.archive.nodes import ArchiveNodes
from support.auth_nodes import ADMIN, AuthNodes, auth_table
from timeball.client import Client, Failure, NewJob, Retry, Success
from timeball.client.testing.transport import DirectTransport, VirtualNetwork
from timeball.cluster.state.schema import feature_levels


class HistoryNodes(ArchiveNodes):
    ask, admin = AuthNodes.ask, AuthNodes.admin
    create_key, _commit = AuthNodes.create_key, AuthNodes._commit

    def __init__(self, directory, names="a", keep=5, archive="", limits=""):
        limits += f"keep_finished = {keep}\nkeep_dead = {keep}"
        super().__init__(directory, names, archive, limits)
        self._config += auth_table()

    async def ready(self):
        await self.start()
        await self.wait(
            lambda: all(
                n.group.state.level >= feature_levels.SERVED_LEVEL for n in self.nodes.values()
            )
        )
        return self.client()

    def client(self, node=None, key=ADMIN, **options):
        """A client of one node, or of whichever leads."""

        async def handle(request):
            served_by = self.nodes[node] if node else await self.serving()
            return await served_by.application.handle(request)

        transport = DirectTransport(VirtualNetwork(handle))
        rng = random.Random(self.rng.random())
        return Client("https://node", api_key=key, transport=transport, rng=rng, **options)

    async def run(self, count=1, *, error=None, queue="mail", worker="w1", batch=50, **job):
        """Run jobs with the payloads and results 0, 1, …; return their ids, the last one first."""
        client, ids = self.client(), []
        for start in range(0, count, batch):
            numbers = range(start, min(start + batch, count))
            await client.create_many(
                [NewJob(**{"payload": n} | job, queue=queue, retry=Retry(1)) for n in numbers]
            )
            ids += await self.finish(len(numbers), error=error, queue=queue, worker=worker)
        return ids[::-1]

    async def finish(self, count=1, *, error=None, queue="mail", worker="w1"):
        client, ids = self.client(), []
        while len(ids) < count:
            claimed = await client.claim(
                worker=worker, queue=queue, max_executions=count - len(ids), wait_ms=60_000
            )
            leases = sorted(claimed.executions, key=lambda lease: int(lease.job_id))
            assert leases, "nothing became due"
            if error is None:
                await client.complete([Success(e.execution_id, e.token, e.payload) for e in leases])
            else:
                await client.fail([Failure(e.execution_id, e.token, error, "boom") for e in leases])
            ids += [lease.execution_id for lease in leases]
        await asyncio.sleep(0.01)
        return ids

    def in_memory(self, execution_id):
        identity = [int(part) for part in execution_id.split("-")]
        return all(node.group.state.execution(*identity) for node in self.nodes.values())

    async def listed(self, executions):
        return [one.execution_id async for one in executions]


@pytest.fixture
def history_nodes(tmp_path):
    made = []

    def make(*names, **options):
        made.append(HistoryNodes(tmp_path, *names, **options))
        return made[-1]

    yield make
    for link in [link for nodes in made for link in nodes.links.values()]:
        link.engine.close()
