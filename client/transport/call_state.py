"""What the calls of a client share: its long polls, and the highest log index that it has seen."""

import threading
from collections.abc import Iterator
from contextlib import contextmanager

from timeball._system import limits
from timeball.client.transport.scopes import PerProcess

MAX_OPEN = 1_024
"""A node holds 4,096 waiting requests, for all its clients."""
MIN_PAUSE_MS = 50
MAX_PAUSE_MS = 400
"""Of a few polling calls; many calls pause for longer, to keep to `POLL_SPACING_MS`."""
POLL_SPACING_MS = 2


def open_limit() -> int:
    """Return how many long polls may be open: at most a quarter of the process's descriptors.

    Without this limit, waits could leave no descriptor for a heartbeat or the program's files.
    """
    descriptors = limits.open_files_limit()
    return min(MAX_OPEN, descriptors // 4) if descriptors > 0 else MAX_OPEN


class Quota:
    """Limits the calls that do something at a time, and makes none wait. Threads may share it."""

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._open: set[object] = set()

    @contextmanager
    def reserve(self) -> Iterator[bool]:
        """Yield whether this block is within the limit."""
        call = object()
        # A set needs no lock, unlike a counter. A race only exceeds the limit slightly.
        if len(self._open) < self._limit:
            self._open.add(call)
        try:
            yield call in self._open
        finally:
            self._open.discard(call)


class LongPolls(Quota):
    """Counts the calls that wait at a node and those that poll; safe to share between threads."""

    def __init__(self) -> None:
        super().__init__(open_limit())
        self._pausing: set[object] = set()

    @contextmanager
    def pause(self, early_returns: int) -> Iterator[int]:
        """Yield how long to pause, in ms, after this many requests in a row that did not wait."""
        call = object()
        self._pausing.add(call)
        pause_ms = min(MAX_PAUSE_MS, MIN_PAUSE_MS << min(max(0, early_returns - 1), 16))
        try:
            yield max(pause_ms, POLL_SPACING_MS * len(self._pausing) if early_returns else 0)
        finally:
            self._pausing.discard(call)


class SeenIndex:
    """The index that read-your-writes depends on; safe to share between threads.

    It only rises, unless the cluster is replaced.
    """

    def __init__(self) -> None:
        self.value = 0
        # A fork could copy a lock that another thread holds, and the child would wait for ever.
        self._locks = PerProcess(threading.Lock)

    def advance(self, index: int) -> None:
        """Record the position of a response."""
        if index > self.value:
            with self._locks.get():
                self.value = max(self.value, index)

    def confirm(self, index: int, seen_before: int) -> None:
        """Record the position of a strong read.

        If that is below what was seen before the request, the URLs now lead to another log (a
        new `timeball dev`, a recovered cluster), and reads must stop waiting for the old one.
        """
        # Other calls may have raised `value` during this read, so only the earlier one proves a
        # replaced log. An index of 0 means that the response had none.
        if 0 < index < seen_before:
            with self._locks.get():
                self.value = index
