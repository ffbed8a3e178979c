"""Keeps a number of worker processes running, and replaces them when source files change.

A process runs this program's own command line again, so it imports the current code and shares no
connection or thread with another. The first one starts alone: broken code is reported once.

    how a process ended                     what follows
    recycled, or stopped by a signal        a new one at once
    crashed, or failed to start again       a new one after a delay that doubles up to 30 s
    failed to start, and none ever has      the supervisor fails
    failed to start, with `reload`          a new one when a file changes
    refused by the cluster                  the supervisor stops the others and fails
    instructed to terminate                 none; the supervisor exits after the last
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import signal
import socket
import subprocess
import sys
import time
from dataclasses import dataclass

import msgspec

from timeball.client.worker.hosting.discovery import WorkerStartError
from timeball.client.worker.hosting.link import EXIT_S, LINK_VARIABLE, Status
from timeball.client.worker.hosting.source_files import SourceWatcher, source_directories
from timeball.client.worker.signals import on_stop_signal

log = logging.getLogger("timeball.worker")

POLL_S = 0.05
WATCH_S = 0.3
FIRST_DELAY_S = 0.5
MAX_DELAY_S = 30.0
STABLE_S = 10.0
"""A process that has worked for this long resets its slot's restart delay."""


class _Process:
    """One worker process, and what it has reported."""

    def __init__(self, slot: int, generation: int, reload: bool) -> None:
        self.started_ns = time.time_ns()
        self.ready_s: float | None = None
        self.last: Status | None = None
        self.kill_s: float | None = None
        """When it is killed; set once it has been asked to stop."""
        self._unread = b""
        self._socket, theirs = socket.socketpair()
        self._socket.setblocking(False)
        environment = {**os.environ, LINK_VARIABLE: f"{theirs.fileno()},{slot},{generation}"}
        if reload:  # cached bytecode hides an edit of the same size within the same second
            environment["PYTHONDONTWRITEBYTECODE"] = "1"
        with theirs:
            self.popen = subprocess.Popen(
                [sys.executable, *sys.orig_argv[1:]], env=environment, pass_fds=[theirs.fileno()]
            )

    def receive(self) -> list[Status]:
        with contextlib.suppress(OSError):
            while data := self._socket.recv(65_536):
                self._unread += data
        *lines, self._unread = self._unread.split(b"\n")
        return [msgspec.json.decode(line, type=Status) for line in lines]

    def stop(self, grace_s: float) -> None:
        if self.kill_s is None:
            self.popen.terminate()
        if not grace_s:
            with contextlib.suppress(OSError):
                self._socket.send(b"!")
        self.kill_s = min(self.kill_s or float("inf"), time.monotonic() + grace_s + EXIT_S)

    def close(self) -> None:
        self._socket.close()


@dataclass
class _Slot:
    number: int
    process: _Process | None = None
    start_s: float = 0.0
    """When its next process may start."""
    delay_s: float = 0.0


class Supervisor:
    """See the module's description."""

    def __init__(self, processes: int, drain_ms: int, reload: bool) -> None:
        self._slots = [_Slot(number) for number in range(1, processes + 1)]
        self._drain_s = drain_ms / 1_000
        self._watcher = SourceWatcher() if reload else None
        self._watch_s = 0.0
        self._generation = 0
        """Processes started since the code last changed."""
        self._code_works = False
        self._stopping = False
        self._error: str | None = None

    async def run(self) -> None:
        """Supervise until stopped. Raises `WorkerStartError` if the workers cannot work."""
        if self._watcher is not None:
            self._watcher.watch(source_directories(), time.time_ns())
        with on_stop_signal(self._signalled):
            while self._slots:
                self._check_sources()
                for slot in list(self._slots):
                    self._tend(slot)
                await asyncio.sleep(POLL_S)
        if self._error is not None:
            raise WorkerStartError(self._error)

    def _signalled(self) -> None:
        if not self._stopping:
            log.info("stopping when the running jobs end; signal again to interrupt them")
        self._stop_processes(0 if self._stopping else self._drain_s)
        self._stopping = True

    def _fail(self, error: str) -> None:
        self._error, self._stopping = self._error or error, True
        self._stop_processes(self._drain_s)

    def _stop_processes(self, grace_s: float) -> None:
        for slot in self._slots:
            if slot.process is not None:
                slot.process.stop(grace_s)

    def _check_sources(self) -> None:
        if self._watcher is None or self._stopping or time.monotonic() < self._watch_s:
            return
        self._watch_s = time.monotonic() + WATCH_S
        if (path := self._watcher.changed()) is not None:
            log.info("%s changed: reloading", os.path.relpath(path))
            self._stop_processes(self._drain_s)
            self._generation, self._code_works = 0, False
            for slot in self._slots:
                slot.start_s = slot.delay_s = 0.0

    def _tend(self, slot: _Slot) -> None:
        process, now_s = slot.process, time.monotonic()
        if process is not None:
            code = process.popen.poll()  # first, so that its last status is not missed
            for status in process.receive():
                self._note(process, status)
            if code is not None:
                process.close()
                slot.process = None
                self._ended(slot, process, code)
            elif process.kill_s is not None and now_s >= process.kill_s:
                log.error("process %d did not stop in time: killing it", process.popen.pid)
                process.popen.kill()
                process.kill_s = float("inf")
        elif self._stopping:
            self._slots.remove(slot)
        elif now_s >= slot.start_s and (self._code_works or slot is self._slots[0]):
            try:
                slot.process = _Process(slot.number, self._generation, self._watcher is not None)
            except OSError as error:
                self._retry(slot, f"cannot start a worker process: {error}")
            else:
                self._generation += 1

    def _note(self, process: _Process, status: Status) -> None:
        process.last = status
        if status.state == "ready":
            process.ready_s = time.monotonic()
            self._code_works |= process.kill_s is None
        if self._watcher is not None:
            self._watcher.watch(status.directories, process.started_ns)

    def _ended(self, slot: _Slot, process: _Process, code: int) -> None:
        if process.kill_s is not None or self._stopping:
            return
        last = process.last
        if process.ready_s is not None and time.monotonic() - process.ready_s >= STABLE_S:
            slot.delay_s = 0.0
        if last is None or last.state == "failed":
            error = last.error if last else f"a worker process {_exit(code)} while it was starting"
            if self._watcher is not None:
                log.error("%s; waiting for a file to change", error)
                slot.start_s = float("inf")
            elif self._code_works:
                self._retry(slot, error)
            else:
                self._fail(error)
        elif last.state == "refused":
            self._fail(last.error)
        elif last.state == "terminated":
            self._slots.remove(slot)
        elif code:
            self._retry(slot, f"worker process {process.popen.pid} {_exit(code)}")
        else:
            slot.delay_s = 0.0

    def _retry(self, slot: _Slot, error: str) -> None:
        slot.delay_s = min(max(2 * slot.delay_s, FIRST_DELAY_S), MAX_DELAY_S)
        slot.start_s = time.monotonic() + slot.delay_s
        log.error("%s; starting another in %g s", error, slot.delay_s)


def _exit(code: int) -> str:
    if code >= 0:
        return f"exited with code {code}"
    return f"was ended by signal {-code} ({signal.strsignal(-code)})"
