"""Runs a worker's *stand-in*: a process that keeps its leases while none of its threads can run.

That happens while a task's C code holds the GIL. The worker cannot know of it in advance, so it
notes its claims and leases in shared memory, the *board*, before their handlers start. A thread
rewrites the board a few times a second, which is also the worker's sign of life. The stand-in
(`stand_in_main.py`) sleeps until those signs stop, or say that heartbeats are late.

A job therefore costs no system call and no switch to another process. A subinterpreter would have a
GIL of its own too, but a child crashes if it is forked beside one.
"""

import os
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import IO

import msgspec

from timeball._system import files, links, processes
from timeball._system.lease_board import BOARD_BYTES, LeaseBoard
from timeball.client.api.connection import ConnectionSettings
from timeball.client.runtime.log_thread import DeferringLogger, logging_in_background
from timeball.client.transport.directory.launch import import_path
from timeball.client.worker.lease import NEVER_MS, Lease

log = DeferringLogger("timeball.worker")

_MAIN = Path(__file__).with_name("stand_in_main.py")
_MAX_TICK_MS = 250
_TICKS_PER_LEASE = 12
_MAX_FAILED_STARTS = 3
_STABLE_S = 10.0
"""A stand-in that ends sooner than this counts as a failed start."""
_encode_lines = msgspec.json.Encoder().encode_lines


class StandIn:
    """The worker's side of the board. It does nothing before `start`."""

    def __init__(self, connection: ConnectionSettings, lease_ms: int, hold_timeouts: bool) -> None:
        self.supervisor: socket.socket | None = None
        """The link to the worker's supervisor, which must not kill it while it keeps leases."""
        self.is_replaceable = False
        """Whether that supervisor is to kill a worker that is stuck."""
        self.stuck_drain_ms = 600_000
        """How long a job without a timeout keeps its lease after another job's timeout."""
        self._connection = connection
        self._lease_ms = lease_ms
        self._hold_timeouts = hold_timeouts
        self._tick_ms = min(_MAX_TICK_MS, lease_ms // _TICKS_PER_LEASE)
        self._board: LeaseBoard | None = None
        self._writing = threading.Lock()
        self._stopped = threading.Event()
        self._process: subprocess.Popen[bytes] | None = None
        self._extensions = b""
        """Those that were last read."""

    def start(
        self,
        leases: dict[int, Lease],
        open_claims: Callable[[], list[tuple[str, int]]],
        is_late: Callable[[], bool],
        grace_ms: int,
    ) -> None:
        """Start the process. `grace_ms` is how long a handler may outlast its timeout."""
        if getattr(sys, "frozen", False) or not _MAIN.is_file():  # it has no Python to run
            return
        self._leases = leases
        self._open_claims = open_claims
        self._is_late = is_late
        self._grace_ms = grace_ms
        try:
            file = files.open_nameless(BOARD_BYTES)
            self._board = LeaseBoard(file.fileno())
            self._rewrite(self._board)
            # It starts before the first claim, whose job could keep any later start from happening.
            self._launch(file)
        except OSError as error:
            _warn(error)
            return
        threading.Thread(target=self._run, args=(file,), name="timeball-board", daemon=True).start()

    def stop(self) -> None:
        self._stopped.set()
        self._end_process()

    def note_claim(self, request_id: str, sent_ms: int) -> None:
        """Note a claim before it is sent."""
        if self._board is not None:
            with self._writing:
                self._board.holdings.append(_encode_lines([(request_id, sent_ms)]))

    def note_leases(self, request_id: str, sent_ms: int, leases: list[Lease]) -> bool:
        """Note the kept leases of a claim. Return False if it is withdrawn, so that none may run.

        This writes and then reads the mark; the stand-in sets the mark and then reads the claims.
        """
        board = self._board
        if board is None:
            return True
        held = [(x.execution_id, x.token, x.timeout_ms) for x in [one.delivery for one in leases]]
        with self._writing:
            board.holdings.append(_encode_lines([(request_id, leases[0].arrived_ms, held)]))
        return sent_ms > board.withdrawn_ms

    def apply_extensions(self) -> None:
        """Move the deadlines of the leases that the stand-in has extended; from any thread."""
        if self._board is None or (line := self._board.extensions.read()) == self._extensions:
            return
        # Half a line does not decode. The stand-in is writing it, and the next call reads it again.
        with self._writing, suppress(msgspec.DecodeError):
            for token, sent_ms, remaining_ms in msgspec.json.decode(line):
                lease = self._leases.get(token)
                if lease is not None:
                    lease.extend(sent_ms, remaining_ms)
            self._extensions = line

    def _run(self, file: IO[bytes]) -> None:
        assert self._board is not None
        failed_starts = 0
        with logging_in_background(), file:
            while not self._stopped.wait(self._tick_ms / 1_000):
                self._rewrite(self._board)
                process = self._process
                if process is None or process.poll() is None:
                    continue
                self._end_process()
                failed_starts += 1
                if time.monotonic() - self._launched_s >= _STABLE_S:
                    failed_starts = 0
                if failed_starts == _MAX_FAILED_STARTS:
                    _warn(f"it exits with code {process.returncode}")
                    return
                try:
                    self._launch(file)
                except OSError as error:
                    _warn(error)
                    return
        self._end_process()  # `stop` may have missed one that was just starting

    def _rewrite(self, board: LeaseBoard) -> None:
        self.apply_extensions()  # or they would look late
        # The lock covers the reading too, or this could erase a note that is newer.
        with self._writing:
            now_ms = int(time.monotonic() * 1_000)
            held = [
                (lease.delivery.execution_id, token, _timeout_left_ms(lease, now_ms))
                for token, lease in list(self._leases.items())
            ]
            lines = [(now_ms, self._is_late()), ("", now_ms, held), *self._open_claims()]
            board.holdings.replace(_encode_lines(lines))

    def _launch(self, file: IO[bytes]) -> None:
        link = self.supervisor
        environment = {**os.environ, "PYTHONPATH": os.pathsep.join(import_path())}
        self._launched_s = time.monotonic()
        # Only the standard streams are inherited on every system. Its input ends with this process.
        self._process = process = subprocess.Popen(
            [processes.standalone_python(), "-P", _MAIN],
            bufsize=0,
            stdin=subprocess.PIPE,
            stdout=file,
            pass_fds=[] if link is None else links.descriptors_to_pass(link),
            **processes.apart_options(environment),
        )
        access = self._connection.as_environment()
        settings = {
            "worker_pid": os.getpid(),
            "access": {name: str(value) for name, value in access.items()},
            "link": "" if link is None else links.lend(link, process.pid),
            "is_replaceable": self.is_replaceable,
            "lease_ms": self._lease_ms,
            "tick_ms": self._tick_ms,
            "hold_timeouts": self._hold_timeouts,
            "grace_ms": self._grace_ms,
            "stuck_drain_ms": self.stuck_drain_ms,
        }
        assert process.stdin is not None
        with suppress(OSError):  # it has ended already, which the next tick notices
            process.stdin.write(_encode_lines([settings]))

    def _end_process(self) -> None:
        process = self._process
        self._process = None
        if process is not None:
            with process:  # closes the pipe, and reaps it
                process.kill()


def _timeout_left_ms(lease: Lease, now_ms: int) -> int:
    """Return the time after which its handler is overdue: at least 1, or 0 for never."""
    if lease.finished:
        return 0
    if lease.context.loss is not None:  # it has timed out, and is kept until its handler stops
        return 1
    if lease.limit_ms != NEVER_MS:
        return max(1, lease.limit_ms - now_ms)
    # The timeout of a prefetched job begins with its handler, which may be at any moment.
    return 0 if lease.started else lease.delivery.timeout_ms


def _warn(reason: object) -> None:
    log.warning(
        "the worker's helper process cannot run, so a task that holds the GIL for a whole lease "
        "may run again: %s",
        reason,
    )
