"""Holds the leases of handlers that outlast a worker inside a program, and then reports them.

Python cannot end a thread. Releasing its job at once would run that job twice at a time, and
letting the lease expire would use an attempt. So the outcome is reported when the handler has
ended. The job is released if there is none to report, or if the program ends first.
"""

import atexit
import os
import threading
import time
from collections.abc import Sequence
from contextlib import suppress

from timeball.client.api.connection import ConnectionSettings
from timeball.client.api.sync_client import SyncClient
from timeball.client.errors import TimeballError
from timeball.client.handlers.threads import HANDLER_THREADS, unfinished_futures
from timeball.client.messages import Success
from timeball.client.runtime.log_thread import DeferringLogger, logging_in_background
from timeball.client.worker.hosting.link import Abandoned
from timeball.client.worker.late_reports import late_report
from timeball.client.worker.lease import BEATS_PER_LEASE, Lease

log = DeferringLogger("timeball.worker")

_CHECK_S = 0.2


class _Keeper:
    """The handlers of one worker. The lock keeps the program from exiting during a report."""

    def __init__(
        self, handlers: Sequence[Lease], connection: ConnectionSettings, has_shutdown: bool
    ) -> None:
        self.pid = os.getpid()
        self._has_shutdown = has_shutdown
        self._jobs = {handler: handler.leases() for handler in handlers}
        self._beat_ms = min(each.delivery.lease_ms for each in handlers) // BEATS_PER_LEASE
        self._connection = connection
        self._lock = threading.Lock()

    def run(self) -> None:
        beat_s = 0.0
        # The worker's client is closed by now. A slow heartbeat must not delay the next one.
        with logging_in_background(), self._new_client(self._beat_ms) as client:
            while held := self._jobs.copy():
                if time.monotonic() >= beat_s:
                    beat_s = time.monotonic() + self._beat_ms / 1_000
                    beats = [job.id_and_token for jobs in held.values() for job in jobs]
                    with suppress(TimeballError):  # the next one may get through
                        client.heartbeat(beats)
                ended = [handler for handler in held if not _is_running(handler)]
                time.sleep(_CHECK_S)  # meanwhile their threads encode the outcomes
                self.report(ended)
        _keepers.remove(self)

    def report(self, handlers: Sequence[Lease]) -> None:
        with self._lock:
            jobs = [job for handler in handlers for job in self._jobs.pop(handler, ())]
            if left := [job for job in jobs if not self._send_outcome(job)]:
                Abandoned.of(left, self._connection).report()

    def report_all(self) -> None:
        self.report(list(self._jobs))

    def _new_client(self, timeout_ms: int) -> SyncClient:
        client = SyncClient(self._connection, timeout_ms=timeout_ms)
        # The calls here log their own failures, or can do without a response.
        client.stepped._log_no_outages()
        return client

    def _send_outcome(self, job: Lease) -> bool:
        report = late_report(job)
        if report is None:
            return False
        try:
            with self._new_client(job.delivery.lease_ms) as client:
                if isinstance(report, Success):
                    client.complete([report])
                elif self._has_shutdown:  # a hook may have closed what the handler was using
                    return False
                else:
                    log.error(
                        "execution %s failed: %s: %s",
                        report.execution_id,
                        report.error_type,
                        report.message,
                    )
                    client.fail([report])
        except TimeballError as error:
            log.warning("could not report %s, so it may run again: %s", report.execution_id, error)
            return False
        return True


_keepers: list[_Keeper] = []


def report_when_ended(
    handlers: Sequence[Lease], connection: ConnectionSettings, *, has_shutdown: bool
) -> None:
    """Take over the leases that a stopped worker has left."""
    if handlers:
        keeper = _Keeper(handlers, connection, has_shutdown)
        # If no thread can start, `report_at_exit` still finds these jobs.
        _keepers.append(keeper)
        with suppress(RuntimeError):  # the program is exiting
            threading.Thread(target=keeper.run, name="timeball-abandoned", daemon=True).start()


def _is_running(handler: Lease) -> bool:
    is_in_loop = handler.task is not None and not handler.task.done()
    context = handler.context
    return is_in_loop or context in HANDLER_THREADS or bool(unfinished_futures(context))


@atexit.register
def report_at_exit() -> None:
    """Report the handlers that have ended, and release the jobs of the others."""
    for keeper in _keepers.copy():
        if keeper.pid == os.getpid():  # the handlers of a fork's parent still run
            keeper.report_all()
