"""Opens the connections on which a node forwards requests."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from contextlib import nullcontext
from typing import Any

import aiohttp

MAX_HANDSHAKES = 4
TURN_TIMEOUT_S = 3.0
"""How long a request waits for its turn to connect: less than a client's attempt."""


class PacedConnector(aiohttp.TCPConnector):
    """Opens a few connections to a node at a time. Claims have their own turns.

    After a failover, the claims of all workers need a new connection at once. Those handshakes
    would hold this node's loop beyond the election timeout.
    """

    def __init__(self, limit: int) -> None:
        super().__init__(limit=limit, keepalive_timeout=30)
        self._turns: defaultdict[tuple[str, bool], asyncio.Semaphore] = defaultdict(
            lambda: asyncio.Semaphore(MAX_HANDSHAKES)
        )

    async def connect(self, req: aiohttp.ClientRequest, *args: Any, **kwargs: Any) -> Any:
        turns = self._turns[req.url.raw_authority, req.url.raw_path == "/v1/claims"]
        try:
            async with asyncio.timeout(TURN_TIMEOUT_S) if turns.locked() else nullcontext():
                await turns.acquire()
        except TimeoutError as error:  # nothing was sent
            raise aiohttp.ConnectionTimeoutError from error
        try:
            return await super().connect(req, *args, **kwargs)
        finally:
            turns.release()
