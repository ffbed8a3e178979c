"""Work on the disk beside the event loop, a piece at a time: the seam, and the thread behind it."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from queue import SimpleQueue
from typing import Protocol, TypeAlias

Work: TypeAlias = Callable[[], None]
Ended: TypeAlias = Callable[[Exception | None], None]
"""Is told what a piece of work raised; None: it is done."""


class Writer(Protocol):
    """Waits for the disk in the place of one event loop."""

    def begin(self, work: Work, ended: Ended) -> None:
        """Have `work` done; `ended` is called in a later turn, and only then may the next begin."""

    def wait(self) -> Exception | None:
        """Hold up the loop until no work is under way; what the latest raised."""

    def close(self) -> None:
        """Wait for what is under way; nothing is begun or told any more."""


class IoThread:
    """A `Writer` with a thread of its own, from its first work on."""

    def __init__(self) -> None:
        self._queue: SimpleQueue[tuple[Work, Ended] | None] = SimpleQueue()
        self._in_flight = threading.Lock()
        """Taken by the loop, and given back by the thread."""
        self._error: Exception | None = None
        self._thread: threading.Thread | None = None
        self._closed = False

    def begin(self, work: Work, ended: Ended) -> None:
        if self._closed:
            return
        if self._thread is None:
            loop = asyncio.get_running_loop()
            thread = threading.Thread(target=self._run, args=(loop,), name="journal", daemon=True)
            thread.start()
            self._thread = thread
        self._in_flight.acquire()
        self._queue.put((work, ended))

    def wait(self) -> Exception | None:
        with self._in_flight:
            return self._error

    def close(self) -> None:
        self._closed = True
        if self._thread is not None:
            self._queue.put(None)
            self._thread.join()

    def _run(self, loop: asyncio.AbstractEventLoop) -> None:
        for work, ended in iter(self._queue.get, None):
            self._error = None
            try:
                work()
            except Exception as error:  # noqa: BLE001 — handed to the loop
                self._error = error
            self._in_flight.release()
            loop.call_soon_threadsafe(self._report, ended)

    def _report(self, ended: Ended) -> None:
        if not self._closed:
            ended(self._error)
