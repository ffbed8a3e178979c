"""The socket between a supervisor and one of its worker processes.

    process → supervisor   one `Status` per line, and an empty line as a sign of life
    stand-in → supervisor  `KEPT` or `STUCK`, while C code holds the process's GIL
    supervisor → process   `RELAY`: relay the outboxes from now on
                           any other byte: end the grace period now
                           end of file: the supervisor has died, so drain and exit

The supervisor asks for a graceful stop with SIGTERM. A service manager may signal every process,
so a supervised process treats a second signal like the first.
"""

import contextlib
import os
import threading
import time
from collections.abc import Callable, Iterable
from typing import Literal

import msgspec

from timeball._system import interrupts, links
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
from timeball.client.runtime.log_thread import DeferringLogger
from timeball.client.worker.hosting.health.probe import Report
from timeball.client.worker.lease import ONLY_START, Lease

log = DeferringLogger("timeball.worker")

_REPORT_MS = 3_000
LINK_VARIABLE = "_TIMEBALL_SUPERVISOR"
"""Marks a supervised process: `descriptor,slot,generation`."""
RELAY = b"r"
EXIT_S = 20.0
"""How long a process may take for its last reports and its shutdown hooks before it is killed."""


class Abandoned(msgspec.Struct, frozen=True):
    """The leases of handlers that end only with their process. They are reported after that."""

    access: dict[str, str]
    """The worker's connection settings, with its API key. msgspec encodes no subclass of `str`."""
    timed_out: list[Hold]
    released: list[Hold]
    failed: list[Hold] = []
    """Those that were cut off in their only attempt."""

    def __repr__(self) -> str:
        """Leave out the key: error trackers send the variables of a traceback."""
        holds = f"timed_out={self.timed_out}, released={self.released}, failed={self.failed}"
        return f"Abandoned({holds})"

    @classmethod
    def of(cls, leases: Iterable[Lease], connection: ConnectionSettings) -> Abandoned:
        """Sort leases by their report. One that is lost has none, and any beyond a batch expire."""
        jobs = list(dict.fromkeys(job for lease in leases for job in lease.leases()))[:MAX_BATCH]
        cut_off = [job for job in jobs if job.context.loss is None]
        return cls(
            access={name: str(value) for name, value in connection.as_environment().items()},
            timed_out=[x.id_and_token for x in jobs if isinstance(x.context.loss, AttemptTimedOut)],
            released=[job.id_and_token for job in cut_off if job.may_be_released],
            failed=[job.id_and_token for job in cut_off if not job.may_be_released],
        )

    def report(self) -> None:
        """Send the reports, blocking for a few seconds at most."""
        key = self.access[API_KEY_VARIABLE] or None
        ca_file = self.access[CA_FILE_VARIABLE] or None
        failures = [Failure(x.execution_id, x.token, timeout="stopped") for x in self.timed_out]
        failures += [
            Failure(x.execution_id, x.token, error_type="ExecutionCancelled", message=ONLY_START)
            for x in self.failed
        ]
        try:
            # The worker's code may have chosen another cluster than this process's environment
            # names.
            connection = resolve(
                self.access[URLS_VARIABLE], key, ca_file=ca_file, use_environment=False
            )
            with SyncClient(connection, timeout_ms=_REPORT_MS) as client:
                client.stepped._log_no_outages()
                client.release(self.released)
                client.fail(failures)
        except (TimeballError, ValueError) as error:
            holds = (*self.released, *self.timed_out, *self.failed)
            ids = ", ".join(each.execution_id for each in holds)
            log.warning(
                "could not report abandoned jobs, so their leases expire (%s): %s", ids, error
            )


class Status(msgspec.Struct, frozen=True):
    """What a process tells its supervisor.

    "starting" only names `directories`.
    "ready" means that its code has started, whether or not it reaches the cluster.
    "failed" means that it could not start, "refused" that the cluster rejects it, and "terminated"
    that the cluster instructed it to exit or its queues are empty. "retiring" asks for a
    replacement while it finishes its jobs, and "leaving" names the handlers that end only when it
    does. "health" carries a `report`, if the worker has a health endpoint.
    """

    state: Literal[
        "starting", "ready", "failed", "refused", "terminated", "retiring", "leaving", "health"
    ]
    error: str = ""
    directories: list[str] = []
    """Where its source files are."""
    abandoned: Abandoned | None = None
    report: Report | None = None
    has_stuck_handler: bool = False
    """Whether that is why it is retiring."""


class SupervisorLink:
    """A worker process's end of the socket."""

    def __init__(self, description: str, drain_ms: int) -> None:
        descriptor, self.slot, self.generation = map(int, description.split(","))
        self.on_hurry: Callable[[], None] = lambda: None
        self.on_relay: Callable[[], None] = lambda: None
        """Both are called in another thread."""
        self.socket = links.inherited(descriptor)
        self._lock = threading.Lock()
        threading.Thread(target=self._listen, args=(drain_ms,), daemon=True).start()

    @classmethod
    def inherited(cls, drain_ms: int) -> SupervisorLink | None:
        """Return the link if a supervisor started this process. Its children do not inherit it."""
        description = os.environ.pop(LINK_VARIABLE, None)
        return None if description is None else cls(description, drain_ms)

    def send(self, status: Status | None) -> None:
        """Notify the supervisor, if it is alive; from any thread. None is a sign of life."""
        # The event loop and the deadline's thread both send, and their lines must not mix.
        with contextlib.suppress(OSError), self._lock:
            self.socket.sendall((b"" if status is None else msgspec.json.encode(status)) + b"\n")

    def _listen(self, drain_ms: int) -> None:
        with contextlib.suppress(OSError):
            while order := self.socket.recv(1):
                if order == RELAY:
                    self.on_relay()
                else:
                    self.on_hurry()
        # The supervisor has died. A signal starts the same drain as its own request would have.
        interrupts.terminate_self()
        time.sleep(drain_ms / 1_000 + EXIT_S)
        os._exit(1)  # nobody is left to kill a process that hangs
