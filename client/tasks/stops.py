"""Passes `App.stop` to the workers of this process. It takes no lock, for signal handlers."""

import itertools
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager

TICKS = itertools.count(1)
"""Orders the stops and the creation of workers, so that a worker that is starting misses none."""


class StopRequests:
    """The calls of one app's `stop`."""

    def __init__(self) -> None:
        self._latest_tick = 0
        self._listeners: list[tuple[int, Callable[[], None]]] = []

    def send(self) -> None:
        """Call the listeners in this thread."""
        self._latest_tick = next(TICKS)
        for pid, stop in self._listeners.copy():
            if pid == os.getpid():  # a fork inherits the list, but not the workers
                stop()

    @contextmanager
    def calling(self, stop: Callable[[], None], since_tick: int) -> Iterator[None]:
        """Call `stop` for the requests from `since_tick` until the end of the block."""
        listener = os.getpid(), stop
        # The listener is added before the check, and `send` does the reverse.
        # So no request is missed without a lock, but `stop` may be called twice.
        self._listeners.append(listener)
        try:
            if self._latest_tick > since_tick:
                stop()
            yield
        finally:
            self._listeners.remove(listener)
