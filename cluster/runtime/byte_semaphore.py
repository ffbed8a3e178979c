"""A semaphore whose holders take different amounts."""

from __future__ import annotations

import asyncio


class ByteSemaphore:
    """Admits callers in order while their sizes fit in a limit. A larger one runs alone."""

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._held = 0
        self._first = asyncio.Lock()
        self._released = asyncio.Event()

    async def acquire(self, size: int) -> None:
        """Wait until there is room for `size` bytes."""
        async with self._first:
            while self._held and self._held + size > self._limit:
                self._released.clear()
                await self._released.wait()
            self._held += size

    def release(self, size: int) -> None:
        """Return what `acquire` took."""
        self._held -= size
        self._released.set()
