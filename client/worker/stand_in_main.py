"""The program of a worker's stand-in; see `stand_in.py`. Its standard output is the board's file.

    the worker               the stand-in
    runs                     only reads the board
    has late heartbeats      repeats them; each needs the GIL many times
    is silent                sends the heartbeats, and withdraws the open claims
    is silent and stuck      reports the timeouts, and lets the leases expire
    is stopped, or has ended does nothing, so the leases expire

Which task holds the GIL cannot be known. So a silent worker is *stuck* only when every job is
overdue, by its timeout or its cancellation, and the grace period has passed. A job without a
timeout becomes overdue `stuck_drain_ms` after the first other one.

It runs as a script, and imports the client only when it first needs it. Until then it is small.
"""

import json
import math
import os
import signal
import sys
import threading
import time
from contextlib import suppress
from typing import Any, NamedTuple

from timeball._system import links, processes, signals
from timeball._system.lease_board import KEPT, STUCK, LeaseBoard
lazy from timeball.client import errors, messages
lazy from timeball.client.api import connection, sync_client

_SILENT_TICKS = 3
"""Counted rather than timed, because this process may have been suspended too."""
_BEATS_PER_LEASE = 3
_MIN_LEASE_TO_IMPORT_MS = 10_000
"""A shorter lease could expire while a busy machine imports the client, so that is done first."""
_MARK_S = 0.01
"""By then a worker that has missed the mark of withdrawal has certainly noted its leases."""
_TIMED_OUT = "the attempt exceeded its timeout while C code held the GIL of its worker"


class Settings(NamedTuple):
    """What the worker sends at the start; see `StandIn`."""

    worker_pid: int
    access: dict[str, str]
    link: str
    is_replaceable: bool
    lease_ms: int
    tick_ms: int
    hold_timeouts: bool
    grace_ms: int
    stuck_drain_ms: int


class Held(NamedTuple):
    """A lease on the board. `limit_ms` is when its timeout is over, and may be infinite."""

    execution_id: str
    token: int
    limit_ms: float


def stuck_from_ms(limits_ms: list[float], grace_ms: int, stuck_drain_ms: int) -> float:
    """Return when a silent worker is stuck, given when each of its jobs is overdue."""
    default_ms = min(limits_ms) + stuck_drain_ms
    return max(default_ms if each == math.inf else each for each in limits_ms) + grace_ms


class Keeper:
    """Acts for one worker."""

    def __init__(self, settings: Settings, board: LeaseBoard) -> None:
        self._settings = settings
        self._board = board
        self._beat_ms = settings.lease_ms // _BEATS_PER_LEASE
        self._link = links.borrowed(settings.link) if settings.link else None
        self._client: sync_client.SyncClient | None = None
        self._beat_due_ms = 0
        self._forget()

    def _forget(self) -> None:
        """Drop what was learned since the worker's previous sign of life."""
        self._ended: set[int] = set()
        """The tokens of the leases that the cluster no longer has."""
        self._cancelled_ms: dict[int, int] = {}
        self._withdrawn: set[str] = set()
        self._has_given_up = False

    def run(self) -> None:
        """Watch the board until the worker ends."""
        if self._settings.lease_ms < _MIN_LEASE_TO_IMPORT_MS:
            self._connect()
        sign = b""
        silent_ticks = 0
        while True:
            time.sleep(self._settings.tick_ms / 1_000)
            latest = self._board.holdings.read().partition(b"\n")[0]
            silent_ticks += 1
            if latest != sign:
                sign = latest
                silent_ticks = 0
                self._forget()
            is_silent = silent_ticks >= _SILENT_TICKS
            is_late = sign.endswith(b"true]")
            if (is_silent or is_late) and not self._has_given_up:
                # The next tick tries again after a failure, or a reading of half a line.
                with suppress(errors.TimeballError, json.JSONDecodeError):
                    self._act(is_silent)

    def _act(self, is_silent: bool) -> None:
        if not processes.is_running_parent(self._settings.worker_pid):
            return
        client = self._connect()
        leases, claims = self._read()
        if is_silent and leases:
            if self._is_stuck(leases):
                self._give_up(client, leases)
                return
            self._tell_supervisor(KEPT)
        if leases and _now_ms() >= self._beat_due_ms:
            self._beat(client, leases)
        if is_silent and claims:
            self._withdraw(client)

    def _connect(self) -> sync_client.SyncClient:
        if self._client is None:
            access = self._settings.access
            cluster = connection.resolve(
                access[connection.URLS_VARIABLE],
                access[connection.API_KEY_VARIABLE] or None,
                ca_file=access[connection.CA_FILE_VARIABLE] or None,
                use_environment=False,
            )
            # A request that hangs must leave time for another before the leases end.
            self._client = sync_client.SyncClient(
                cluster, timeout_ms=self._beat_ms, failover_wait_ms=0
            )
            self._client.stepped._log_no_outages()
        return self._client

    def _read(self) -> tuple[list[Held], dict[str, int]]:
        """Return the leases that may still be held, and when each open claim was sent."""
        leases: dict[int, Held] = {}
        claims: dict[str, int] = {}
        answered = set(self._withdrawn)
        for line in self._board.holdings.read().splitlines()[1:]:
            request_id, at_ms, *answer = json.loads(line)
            if not answer:
                claims[request_id] = at_ms
                continue
            answered.add(request_id)
            for execution_id, token, timeout_ms in answer[0]:
                if token not in self._ended:
                    leases[token] = Held(execution_id, token, at_ms + (timeout_ms or math.inf))
        return list(leases.values()), {x: claims[x] for x in claims.keys() - answered}

    def _is_stuck(self, leases: list[Held]) -> bool:
        settings = self._settings
        limits_ms = [min(x.limit_ms, self._cancelled_ms.get(x.token, math.inf)) for x in leases]
        return _now_ms() >= stuck_from_ms(limits_ms, settings.grace_ms, settings.stuck_drain_ms)

    def _beat(self, client: sync_client.SyncClient, leases: list[Held]) -> None:
        # Whether a prefetched job has started is not known, so `buffered` leaves that as it is.
        holds_timeouts = self._settings.hold_timeouts
        beats = [
            messages.Beat(x.execution_id, x.token, buffered=True, reports_timeout=holds_timeouts)
            for x in leases
        ]
        sent_ms = _now_ms()
        responses = client.heartbeat(beats)
        self._beat_due_ms = sent_ms + self._beat_ms
        extensions = []
        for lease, response in zip(leases, responses, strict=True):
            if response.verdict not in ("extended", "cancel_requested"):
                self._ended.add(lease.token)
                continue
            extensions.append((lease.token, sent_ms, response.lease_remaining_ms))
            if response.verdict == "cancel_requested":
                self._cancelled_ms.setdefault(lease.token, sent_ms)
        self._board.extensions.replace(json.dumps(extensions).encode() + b"\n")

    def _withdraw(self, client: sync_client.SyncClient) -> None:
        """End the open claims. Each job that they get would wait unread, and lose an attempt."""
        mark_ms = _now_ms()
        self._board.withdrawn_ms = mark_ms
        time.sleep(_MARK_S)
        _, claims = self._read()
        request_ids = [request_id for request_id, sent_ms in claims.items() if sent_ms <= mark_ms]
        client.withdraw_claims(request_ids)
        self._withdrawn.update(request_ids)

    def _give_up(self, client: sync_client.SyncClient, leases: list[Held]) -> None:
        self._has_given_up = True
        if self._settings.is_replaceable:
            self._tell_supervisor(STUCK)
        # With this error, an attempt counts as timed out when its lease expires.
        error: dict[str, Any] = {"error_type": "AttemptTimedOut", "message": _TIMED_OUT}
        overdue = [lease for lease in leases if lease.limit_ms <= _now_ms()]
        client.fail(
            [messages.Failure(x.execution_id, x.token, timeout="running", **error) for x in overdue]
        )

    def _tell_supervisor(self, line: bytes) -> None:
        if self._link is not None:
            with suppress(OSError):
                self._link.sendall(line + b"\n")


def _now_ms() -> int:
    return int(time.monotonic() * 1_000)


def _end_with_worker() -> None:
    """The pipe also closes when the worker's program calls `exec`."""
    os.read(0, 1)
    os._exit(0)


def main() -> None:
    """Read the settings from standard input, and stand in until that closes."""
    # A service manager may signal every process while the worker only drains.
    for number in signals.stop_signals(hangup=True):
        signal.signal(number, signal.SIG_IGN)
    if line := sys.stdin.buffer.readline():
        threading.Thread(target=_end_with_worker, daemon=True).start()
        Keeper(Settings(**json.loads(line)), LeaseBoard(1)).run()


if __name__ == "__main__":
    main()
