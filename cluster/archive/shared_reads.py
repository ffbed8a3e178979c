"""Lets the readers of a large archived record share one copy of it.

A stream or a list of checkpoints is read in many parts, often by many clients at once. Loading the
whole record for each part would cost far more than the part, and would hold up all other reads.
"""

import asyncio
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Hashable
from contextlib import AbstractAsyncContextManager, nullcontext
from typing import Any, Final, NamedTuple

LARGE_BYTES: Final = 64 * 1024
_LOAD_SLOTS: Final = 2
MAX_BYTES: Final = 32 * 1024 * 1024
KEPT_S: Final = 10.0
"""A record that retention removes may be served for this much longer."""


class _Kept(NamedTuple):
    value: Any
    size: int
    version: int
    loaded_s: float


class SharedReads:
    """The large records that were loaded last. Callers share them and must not change them.

    `version` changes whenever a request may have removed or replaced an archived record.
    """

    def __init__(self, clock: Callable[[], float], version: Callable[[], int]) -> None:
        self._clock = clock
        self._version = version
        self._kept: OrderedDict[Hashable, _Kept] = OrderedDict()
        """The least recently used first."""
        self._loading: dict[Hashable, asyncio.Future[bool]] = {}
        """Each is set to whether its record is small, so that those who wait load it themselves."""
        self._load_slots = asyncio.Semaphore(_LOAD_SLOTS)

    async def get[T](self, key: Hashable, load: Callable[[], Awaitable[tuple[T, int]]]) -> T:
        """Return a record. `load` returns it with its size, or with 0 if it must not be kept."""
        while True:
            kept = self._kept.get(key)
            if kept is not None and self._is_current(kept):
                self._kept.move_to_end(key)
                shared: T = kept.value
                return shared
            if (loading := self._loading.get(key)) is None:
                return await self._load(key, load)
            # All waiting readers share this future, so one that is cancelled must not cancel it.
            if await asyncio.shield(loading):
                return (await load())[0]

    def load_slot(self, key: Hashable) -> AbstractAsyncContextManager[None]:
        """Let only a few callers load a record that may be large, so that other reads go on."""
        kept = self._kept.get(key)
        return nullcontext() if kept is not None and self._is_current(kept) else self._load_slots

    async def _load[T](self, key: Hashable, load: Callable[[], Awaitable[tuple[T, int]]]) -> T:
        self._loading[key] = asyncio.get_running_loop().create_future()
        # The version is read first, so a record that is removed during the load is out of date.
        version = self._version()
        is_large = False
        try:
            value, size = await load()
            if is_large := size >= LARGE_BYTES:
                self._kept[key] = _Kept(value, size, version, self._clock())
                self._kept.move_to_end(key)
                self.trim()
            return value
        except asyncio.CancelledError:
            is_large = True  # as far as anyone knows, so another reader takes this one's place
            raise
        finally:
            self._loading.pop(key).set_result(not is_large)

    def _is_current(self, kept: _Kept) -> bool:
        return kept.version == self._version() and self._clock() - kept.loaded_s < KEPT_S

    def trim(self) -> None:
        """Free the records that are out of date, or beyond `MAX_BYTES`."""
        size = 0
        for key, kept in reversed(list(self._kept.items())):
            size += kept.size
            if size > MAX_BYTES or not self._is_current(kept):
                del self._kept[key]
