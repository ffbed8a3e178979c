"""Bounds the bytes that a server holds for all of its clients together.

A server has one pool for requests and one for responses. Both follow the same rules:

- A small buffer never waits.
- Large buffers are admitted to three quarters of the pool. The group in which the fewest wait goes
  first, so a backlog delays mostly itself.
- While some wait, a large buffer whose client has stalled is dropped. The more that
  wait, the shorter the stall that is tolerated, so that the wait grows slowly with their number.
- Above the limit, buffers are dropped at once.

The group of a buffer is its client's address, and a connection that has already read a large
response goes first. A client has stalled while its transfer does not advance by 64 KiB.
"""

import asyncio
from collections import Counter
from collections.abc import Callable
from typing import Final, NamedTuple

DEFAULT_BYTES: Final = 128 * 1024 * 1024
LARGE_BYTES: Final = 256 * 1024
STALL_S: Final = 5.0
"""The stall that is tolerated while one buffer waits. It is divided by the number that wait."""
MIN_STALL_S: Final = 0.1


class _Waiter(NamedTuple):
    size: int
    group: str
    resume: Callable[[], None]


class _Droppable(NamedTuple):
    progress_s: float
    drop: Callable[[], None]


class BufferPool:
    """Counts one buffer for each owner."""

    def __init__(self, limit: int = DEFAULT_BYTES) -> None:
        self.limit: Final = limit
        self.held = 0
        self.delayed = self.refused = self.dropped = 0
        self._large_limit: Final = limit * 3 // 4
        self._sizes: dict[object, int] = {}
        self._admitted: dict[object, int] = {}
        """The sizes of the large buffers that do not wait."""
        self._waiting: dict[object, _Waiter] = {}
        self._droppable: dict[object, _Droppable] = {}
        """The buffers that depend on their clients, the longest stalled first."""
        self._next_check: asyncio.Handle | None = None

    def reserve(self, owner: object, size: int, drop: Callable[[], None] | None = None) -> bool:
        """Set the size of a buffer, whose client has just made progress.

        `drop` frees the buffer, and may be called before this returns. A buffer without it is not
        counted if there is no room; the result is then False.
        """
        size = min(size, self._large_limit)  # or a small pool could never hold it
        self.held += size - self._sizes.get(owner, 0)
        self._sizes[owner] = size
        # Reinserting it moves it to the end, which keeps the order that `_stalled` relies on.
        self._droppable.pop(owner, None)
        if drop is not None:
            self._droppable[owner] = _Droppable(asyncio.get_running_loop().time(), drop)
        if size > LARGE_BYTES and owner not in self._waiting:
            self._admitted[owner] = size
        else:
            self._admitted.pop(owner, None)
        while self.held > self.limit:
            if not self._droppable:
                self.refused += 1
                self.release(owner)
                return False
            self._drop(self._least_deserving())
        return True

    def may_reserve(self, owner: object, size: int) -> bool:
        """Return whether `owner` may hold `size` bytes without waiting."""
        # An admitted buffer must be able to finish, and a new one must not overtake those that
        # wait.
        if size <= LARGE_BYTES or owner in self._admitted:
            return True
        return not self._waiting and self._fits(size)

    def wait(self, owner: object, size: int, group: str, resume: Callable[[], None]) -> None:
        """Hold `size` bytes for `owner` when it is admitted, and then call `resume`.

        A group is a client's address. Its connections that have kept up before are another group.
        """
        self.delayed += 1
        self._waiting[owner] = _Waiter(size, group, resume)
        self._check_soon()

    def release(self, owner: object) -> None:
        """Stop counting a buffer, or waiting for one."""
        self.held -= self._sizes.pop(owner, 0)
        self._droppable.pop(owner, None)
        self._waiting.pop(owner, None)
        if self._admitted.pop(owner, 0) and self._waiting:
            self._check_soon()

    def _fits(self, size: int) -> bool:
        # The last quarter is for small buffers. One large buffer always fits, or it could wait for
        # ever.
        return not self._admitted or sum(self._admitted.values()) + size <= self._large_limit

    def _stalled(self, seconds: float) -> object | None:
        """Return the owner of a large buffer whose client has made no progress for this long."""
        since_s = asyncio.get_running_loop().time() - seconds
        for owner, droppable in self._droppable.items():
            if droppable.progress_s > since_s:
                break
            if owner in self._admitted:
                return owner
        return None

    def _least_deserving(self) -> object:
        """Return a stalled large buffer, else the largest that waits, else the longest stalled.

        Those that wait may keep an eighth of the pool, or many small ones would shut them out.
        """
        if (stalled := self._stalled(MIN_STALL_S)) is not None:
            return stalled
        waiting = [owner for owner in reversed(self._waiting) if owner in self._droppable]
        if sum(self._sizes[owner] for owner in waiting) > self.limit // 8:
            return max(waiting, key=lambda owner: self._waiting[owner].size)
        return next(iter(self._droppable))

    def _drop(self, owner: object) -> None:
        drop = self._droppable[owner].drop
        self.dropped += 1
        self.release(owner)
        drop()

    def _check_soon(self) -> None:
        # The check is deferred, because `resume` and `drop` call back into the pool.
        if self._next_check is not None:
            self._next_check.cancel()
        self._next_check = asyncio.get_running_loop().call_soon(self._admit_waiting)

    def _admit_waiting(self) -> None:
        self._next_check = None
        while self._waiting:
            groups = Counter(waiter.group for waiter in self._waiting.values())
            owner, waiter = min(self._waiting.items(), key=lambda item: groups[item[1].group])
            if self._fits(waiter.size):
                del self._waiting[owner]
                has_room = self.reserve(owner, waiter.size)
                waiter.resume()
                if not has_room:
                    break
            elif stalled := self._stalled(max(STALL_S / len(self._waiting), MIN_STALL_S)):
                self._drop(stalled)
            else:
                break
        # No event announces a stall, so the pool polls while some wait.
        if self._waiting and self._next_check is None:
            loop = asyncio.get_running_loop()
            self._next_check = loop.call_later(MIN_STALL_S / 4, self._admit_waiting)


class ByteSemaphore:
    """Admits callers in order while their sizes fit in a limit. A larger one runs alone."""

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._held = 0
        self._first = asyncio.Lock()
        self._released = asyncio.Event()

    async def acquire(self, size: int) -> None:
        """Wait until there is room for `size` bytes."""
        # The lock is held during the wait, so that small callers cannot starve a large one.
        async with self._first:
            while self._held and self._held + size > self._limit:
                self._released.clear()
                await self._released.wait()
            self._held += size

    def release(self, size: int) -> None:
        """Return what `acquire` took."""
        self._held -= size
        self._released.set()
