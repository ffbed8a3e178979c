"""A worker process that records which of its jobs came from a crowded leader."""

import asyncio

from timeball.bench.harness.recording_client import RecordingClient
from timeball.client import Worker

CROWDED = "crowded"


class CrowdedClient(RecordingClient):
    crowded = frozenset()

    async def claim(self, **options):
        claimed = await super().claim(**options)
        if claimed.crowded:
            self.crowded |= {one.token for one in claimed.executions}
        return claimed


async def work(setup):
    with setup.recorder() as recorder:
        async with CrowdedClient(setup.urls, recorder) as client:

            async def handle(context):
                client.record_start(context, CROWDED if context.token in client.crowded else "")
                await asyncio.sleep(0.1)

            options = {"concurrency": 10, "lease_ms": setup.lease_ms, "name": setup.name}
            await Worker(client, "default", handle, **options).run(grace_ms=5_000)
