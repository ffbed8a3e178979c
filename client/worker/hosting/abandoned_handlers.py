"""Holds the leases of handlers that outlast a worker inside a program, and then releases them.

Python cannot end a thread. Releasing its job at once would run that job twice at a time, and
letting the lease expire would use an attempt. So the job is released when its handler has ended, or
when the program does.
"""

from __future__ import annotations

import atexit
import os
import threading
import time
from collections.abc import Sequence
from contextlib import suppress

from timeball.client.api.connection import ConnectionSettings
from timeball.client.api.sync_client import SyncClient
from timeball.client.errors import TimeballError
from timeball.client.handlers.threads import HANDLER_THREADS
from timeball.client.worker.hosting.link import Abandoned
from timeball.client.worker.lease import BEATS_PER_LEASE, Lease

_CHECK_S = 0.2


class _Keeper:
    """The handlers of one worker. The lock keeps the program from exiting during a report."""

    def __init__(self, handlers: Sequence[Lease], connection: ConnectionSettings) -> None:
        self.pid = os.getpid()
        self._jobs = {handler: handler.leases() for handler in handlers}
        self._beat_ms = min(each.delivery.lease_ms for each in handlers) // BEATS_PER_LEASE
        self._connection = connection
        self._lock = threading.Lock()

    def run(self) -> None:
        beat_s = 0.0
        with SyncClient(self._connection, timeout_ms=self._beat_ms) as client:
            while held := self._jobs.copy():
                if time.monotonic() >= beat_s:
                    beat_s = time.monotonic() + self._beat_ms / 1_000
                    with suppress(TimeballError):  # the next one may get through
                        client.heartbeat([job.hold for jobs in held.values() for job in jobs])
                self.release([handler for handler in held if not _is_running(handler)])
                time.sleep(_CHECK_S)
        _keepers.remove(self)

    def release(self, handlers: Sequence[Lease]) -> None:
        with self._lock:
            if jobs := [job for handler in handlers for job in self._jobs.pop(handler, ())]:
                Abandoned.of(jobs, self._connection).report()

    def release_all(self) -> None:
        self.release(list(self._jobs))


_keepers: list[_Keeper] = []


def release_when_ended(handlers: Sequence[Lease], connection: ConnectionSettings) -> None:
    """Take over the leases that a stopped worker has left."""
    if handlers:
        keeper = _Keeper(handlers, connection)
        _keepers.append(keeper)
        with suppress(RuntimeError):  # the program is exiting
            threading.Thread(target=keeper.run, name="timeball-abandoned", daemon=True).start()


def _is_running(handler: Lease) -> bool:
    is_in_loop = handler.task is not None and not handler.task.done()
    return is_in_loop or handler.context in HANDLER_THREADS


@atexit.register
def _release_at_exit() -> None:
    for keeper in _keepers.copy():
        if keeper.pid == os.getpid():  # the handlers of a fork's parent still run
            keeper.release_all()
