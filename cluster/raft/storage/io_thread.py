"""The thread that does journal I/O, one task at a time, and its interface."""

import asyncio
import threading
from collections.abc import Callable
from queue import SimpleQueue
from typing import Protocol

type Work = Callable[[], None]
type Ended = Callable[[Exception | None], None]
"""Receives the exception that a task raised, or None on success."""


class DiskWriter(Protocol):
    """Runs blocking disk work on behalf of one event loop."""

    def begin(self, work: Work, ended: Ended) -> None:
        """Start `work`. `ended` is called later on the loop; only then may the next task start."""

    def wait(self) -> Exception | None:
        """Block until no task is in flight. Return the latest task's exception, if any."""

    def close(self) -> None:
        """Wait for the task in flight. No task is started or reported afterwards."""


class IoThread:
    """A `DiskWriter` with its own thread, which starts with the first task."""

    def __init__(self) -> None:
        self._queue: SimpleQueue[tuple[Work, Ended] | None] = SimpleQueue()
        self._in_flight = threading.Lock()
        """Acquired by the event loop and released by the thread."""
        self._error: Exception | None = None
        self._thread: threading.Thread | None = None
        self._closed = False

    def begin(self, work: Work, ended: Ended) -> None:
        if self._closed:
            return
        if self._thread is None:
            loop = asyncio.get_running_loop()
            # The loop's executor would not do: the loop must be able to block until a task has
            # ended, as before a vote or a truncation (decision 0023).
            thread = threading.Thread(target=self._run, args=(loop,), name="journal", daemon=True)
            thread.start()
            self._thread = thread
        # The lock is taken here and not in the thread, so that `wait` also covers a queued task.
        self._in_flight.acquire()
        self._queue.put((work, ended))

    def wait(self) -> Exception | None:
        with self._in_flight:
            # A caller that waits must learn of a failed sync before it writes, and so before
            # `ended`.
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
            # The loop may be blocked in `wait`, so the release cannot be left to `_report`.
            self._in_flight.release()
            loop.call_soon_threadsafe(self._report, ended)

    def _report(self, ended: Ended) -> None:
        # A report may still be queued in the loop when the storage is closed.
        if not self._closed:
            ended(self._error)
