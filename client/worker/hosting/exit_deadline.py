"""Ends a worker process that takes too long to stop, even if its event loop is blocked."""

import logging
import math
import threading
import time
from collections.abc import Callable

from timeball.client.runtime.log_thread import wait_briefly_for
from timeball.client.worker.hosting.locations import location_in, stack_of

log = logging.getLogger("timeball.worker")

_TICK_S = 0.2
_CALM_TICK_S = 1.0
"""Shorter than any deadline, so that none is noticed late."""


class ExitDeadline:
    """A thread that calls `expired` when the earliest deadline has passed, and `tick` until then.

    Setting a deadline takes no lock, so a signal handler may do it. The thread therefore polls.
    While `tick` returns True and there is no deadline, it does so less often, to spare an idle CPU.
    """

    def __init__(self, tick: Callable[[], bool], expired: Callable[[], None]) -> None:
        self._tick = tick
        self._expired = expired
        self._at_s = math.inf
        self._closed = threading.Event()
        threading.Thread(target=self._watch, name="timeball-deadline", daemon=True).start()

    def within(self, seconds: float) -> None:
        """Require the process to end within this time."""
        # The deadline only moves closer, so that a repeated signal cannot postpone the end.
        self._at_s = min(self._at_s, time.monotonic() + seconds)

    def suspend(self) -> None:
        """Forget the deadline."""
        self._at_s = math.inf

    def close(self) -> None:
        self._closed.set()

    def _watch(self) -> None:
        is_calm = False
        while not self._closed.wait(_CALM_TICK_S if is_calm else _TICK_S):
            is_calm = self._tick() and self._at_s == math.inf
            if time.monotonic() >= self._at_s:
                wait_briefly_for(_log_late_exit)  # the log blocks if nothing reads it
                self._expired()


def _log_late_exit() -> None:
    log.error("the process did not end in time: ending it; %s", _describe_threads())


def _describe_threads() -> str:
    """Name the threads that keep the interpreter from exiting, and where each one is."""
    return ", ".join(
        f"thread {thread.name!r} is at {location_in(stack)}"
        for thread in threading.enumerate()
        if not thread.daemon and (stack := stack_of(thread))
    )
