"""What a virtual cluster lacks for tests of a worker's timing: latency and lease-ahead."""

import asyncio

from msgspec.structs import replace

from timeball.client import Client
from timeball.client.api.base import Environment
from timeball.client.transport.http import drive
from timeball.cluster.dev import embedded


def lease_ahead(monkeypatch):
    """Make the next virtual cluster lease ahead, as a real node does."""

    def keeping_lookahead(settings, **changes):
        return replace(settings, **{k: v for k, v in changes.items() if "lookahead" not in k})

    monkeypatch.setattr(embedded, "replace", keeping_lookahead)


class Distant(Client):
    """A client whose requests and responses each take `one_way_ms`. It records its claims."""

    def __init__(self, cluster, one_way_ms=0, clock_error_ms=0):
        self.granted = []
        self.has_older_server = False
        """Whether responses lack `may_gather`."""
        network = cluster.way

        class Transport:
            async def drive(self, steps):
                return await drive(steps, self.send)

            async def send(self, send):
                await asyncio.sleep(one_way_ms / 1_000)
                reply = await network.send(send)
                await asyncio.sleep(one_way_ms / 1_000)
                return reply

            async def close(self):
                pass

        surroundings = Environment(lambda: cluster.now_ms + clock_error_ms, 0)
        super().__init__("http://virtual", transport=Transport(), surroundings=surroundings)

    async def claim(self, **options):
        claimed = await super().claim(**options)
        if claimed.executions:
            self.granted.append(len(claimed.executions))
        if self.has_older_server:
            return replace(claimed, may_gather=False)
        return claimed
