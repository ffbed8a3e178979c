"""A bounded pool of threads for handlers that are plain functions.

The standard library's pool keeps a program from ending while a handler hangs. These are daemon
threads: a stopping worker abandons a handler that does not end, and its lease expires.
"""

from __future__ import annotations

import asyncio
import logging
import threading
from collections import deque
from collections.abc import Callable
from functools import partial
from queue import SimpleQueue

from timeball.client.handlers.context import post
from timeball.client.transport.scopes import current_loop

log = logging.getLogger("timeball.worker")


class ThreadPool:
    """Threads that are started on demand. The caller limits how much work it submits at a time."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._work: SimpleQueue[Callable[[], None] | None] = SimpleQueue()
        self._threads = 0
        self._busy = 0

    def submit(self, work: Callable[[], None]) -> None:
        """Run `work`, which must not raise, in a thread. Call `finished` when it has ended.

        Raises RuntimeError if the system cannot start another thread.
        """
        if self._busy >= self._threads:
            name = f"{self._name}-{self._threads + 1}"
            threading.Thread(target=self._serve, name=name, daemon=True).start()
            self._threads += 1
        self._busy += 1
        self._work.put(work)

    def finished(self) -> None:
        """Record that a thread is free again."""
        self._busy -= 1

    def close(self) -> None:
        """End each thread once its work has ended."""
        for _ in range(self._threads):
            self._work.put(None)

    def _serve(self) -> None:
        if self._threads <= 1 and current_loop() is not None:
            log.warning(
                "gevent has patched this process, so plain tasks run in the thread of the worker's "
                "event loop: they cannot enqueue or use Django's ORM, and only a sleep ends at "
                "their soft timeout. Do not call monkey.patch_all() in a worker"
            )
        while (work := self._work.get()) is not None:
            work()
            del work


class Mailbox:
    """Passes calls from threads to an event loop, with one wake-up for all that accumulate."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._wake = partial(post, loop, self._drain)
        self._calls: deque[tuple[Callable[..., None], tuple[object, ...]]] = deque()
        self._woken = False

    def put(self, callback: Callable[..., None], *arguments: object) -> None:
        """Have the loop make this call; from any thread."""
        self._calls.append((callback, arguments))
        if not self._woken:
            self._woken = True
            self._wake()

    def _drain(self) -> None:
        self._woken = False  # first, so that a call that arrives during the drain is not missed
        for _ in range(len(self._calls)):
            callback, arguments = self._calls.popleft()
            callback(*arguments)
