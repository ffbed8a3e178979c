"""Sends the long polls with which a worker learns that a short wait of a durable run has ended.

They bypass the batches of checkpoints, which they would hold up. Each has a connection of its own,
so beyond a few, the runs that come next share one.
"""

import asyncio
from contextlib import suppress
from contextvars import Context

from timeball.client.api.client import Client
from timeball.client.errors import TimeballError
from timeball.client.messages import MAX_BATCH, CheckpointResult, CheckpointWrite

_MAX_OPEN = 8
_TIMEOUT_MS = 1_000


class HeldWatches:
    """The watches of one worker that the leader may hold."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._queued: list[tuple[CheckpointWrite, asyncio.Future[CheckpointResult]]] = []
        self._senders: set[asyncio.Task[None]] = set()

    async def write(self, item: CheckpointWrite) -> CheckpointResult:
        """Return the result of a watch. If the request fails, it lacks `may_stay`."""
        result: asyncio.Future[CheckpointResult] = asyncio.get_running_loop().create_future()
        self._queued.append((item, result))
        self._start()
        return await result

    def _start(self) -> None:
        if self._queued and len(self._senders) < _MAX_OPEN:
            batch = self._queued[:MAX_BATCH]
            del self._queued[:MAX_BATCH]
            # It serves several runs, so it must not have the context of one.
            sender = asyncio.Task(self._send(batch), context=Context())
            self._senders.add(sender)
            sender.add_done_callback(self._ended)

    def _ended(self, sender: asyncio.Task[None]) -> None:
        self._senders.discard(sender)
        self._start()

    async def _send(
        self, batch: list[tuple[CheckpointWrite, asyncio.Future[CheckpointResult]]]
    ) -> None:
        items = [item for item, _ in batch]
        results = [must_leave(item) for item in items]
        try:
            with suppress(TimeballError):  # the runs suspend, and their reports are repeated
                results = await self._client.write_checkpoints(items, timeout_ms=_TIMEOUT_MS)
        finally:
            for (_, future), result in zip(batch, results, strict=True):
                if not future.done():
                    future.set_result(result)


def must_leave(item: CheckpointWrite) -> CheckpointResult:
    """Return the result of a watch whose run may not stay."""
    return CheckpointResult(item.execution_id, "accepted", 200, idle=True)
