"""The deadline of a worker process that is ending, and the reports that must wait for its end."""

from __future__ import annotations

import logging
import math
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterable

import msgspec

from timeball.client.api.connection import (
    API_KEY_VARIABLE,
    CA_FILE_VARIABLE,
    URLS_VARIABLE,
    ConnectionSettings,
    resolve,
)
from timeball.client.api.sync_client import SyncClient
from timeball.client.errors import TimeballError
from timeball.client.handlers.timeouts import AttemptTimedOut
from timeball.client.messages import MAX_BATCH, Failure, Hold
from timeball.client.worker.hosting.locations import innermost
from timeball.client.worker.lease import Lease

log = logging.getLogger("timeball.worker")

_TICK_S = 0.2
_REPORT_MS = 3_000


class Abandoned(msgspec.Struct, frozen=True):
    """The leases of handlers that end only with their process. They are reported after that."""

    access: dict[str, str]
    timed_out: list[Hold]
    released: list[Hold]

    @classmethod
    def of(cls, leases: Iterable[Lease], connection: ConnectionSettings) -> Abandoned:
        """Sort leases by their report. One that is lost has none, and any beyond a batch expire."""
        errors = [(lease.hold, lease.context.error) for lease in leases][:MAX_BATCH]
        return cls(
            connection.as_environment(),
            [hold for hold, error in errors if isinstance(error, AttemptTimedOut)],
            [hold for hold, error in errors if error is None],
        )

    def report(self) -> None:
        """Send the reports, blocking for a few seconds at most."""
        key, ca_file = self.access[API_KEY_VARIABLE] or None, self.access[CA_FILE_VARIABLE] or None
        failures = [Failure(x.execution_id, x.token, timeout="stopped") for x in self.timed_out]
        try:
            connection = resolve(
                self.access[URLS_VARIABLE], key, ca_file=ca_file, use_environment=False
            )
            with SyncClient(connection, timeout_ms=_REPORT_MS) as client:
                client.release(self.released)
                client.fail(failures)
        except (TimeballError, ValueError) as error:
            log.warning("could not report abandoned jobs, so their leases expire: %s", error)


class ExitDeadline:
    """A thread that calls `expired` when the earliest deadline has passed, and `tick` until then.

    Setting a deadline takes no lock, so a signal handler may do it.
    """

    def __init__(self, tick: Callable[[], None], expired: Callable[[], None]) -> None:
        self._tick = tick
        self._expired = expired
        self._at_s = math.inf
        self._closed = threading.Event()
        threading.Thread(target=self._watch, name="timeball-deadline", daemon=True).start()

    def within(self, seconds: float) -> None:
        """Require the process to end within this time."""
        self._at_s = min(self._at_s, time.monotonic() + seconds)

    def suspend(self) -> None:
        """Forget the deadline."""
        self._at_s = math.inf

    def close(self) -> None:
        """End the thread."""
        self._closed.set()

    def _watch(self) -> None:
        while not self._closed.wait(_TICK_S):
            self._tick()
            if time.monotonic() >= self._at_s:
                log.error("the process did not end in time: ending it; %s", _describe_threads())
                self._expired()


def _describe_threads() -> str:
    """Name the threads that keep the interpreter from exiting, and where each one is."""
    frames, found = sys._current_frames(), []
    for thread in threading.enumerate():
        if not thread.daemon and (frame := frames.get(thread.ident or 0)) is not None:
            stack = [(one.filename, one.lineno or 0) for one in traceback.extract_stack(frame)]
            found.append(f"thread {thread.name!r} is at {innermost(stack)}")
    return ", ".join(found)
