"""Lets a few callers proceed at a time, in order of arrival. It works for tasks and for threads."""

from __future__ import annotations

import asyncio
import sys
import threading
from collections import OrderedDict
from collections.abc import Callable
from importlib import import_module
from typing import Protocol

from timeball.client.runtime.running import SLICE_S, WATCH
from timeball.client.transport.failover import FailureKind
from timeball.client.transport.flow import Lane, NoReply, Reply, Send

MAX_HANDSHAKES = 4
"""Connections that are being opened, for each node and lane. More would only slow each other."""
WAIT_CONNECTIONS = 8
_SILENT = (FailureKind.UNREACHABLE, FailureKind.TIMED_OUT)
_TIMER_SLACK_S = 0.002
"""An attempt that ends this close to its call's deadline was cut short, and proves nothing."""


class Signal(Protocol):
    """Wakes one waiting caller."""

    def set(self) -> None:
        """End the current wait, or else the next one."""

    async def wait(self, seconds: float) -> bool:
        """Wait for `set`, and reset the signal. Return False if the time is up instead."""


class LoopSignal:
    """The `Signal` of a task."""

    def __init__(self) -> None:
        self._is_set = False
        self._woken: asyncio.Future[None] | None = None

    def set(self) -> None:
        self._is_set = True
        self._wake()

    async def wait(self, seconds: float) -> bool:
        if not self._is_set:
            loop = asyncio.get_running_loop()
            self._woken, timer = loop.create_future(), loop.call_later(seconds, self._wake)
            try:
                await self._woken
            finally:
                timer.cancel()
        was_set, self._is_set = self._is_set, False
        return was_set

    def _wake(self) -> None:
        woken = self._woken
        if woken is not None and not woken.done() and not woken.get_loop().is_closed():
            woken.set_result(None)


class ThreadSignal:
    """The `Signal` of a thread. It blocks, and never suspends; see `SyncClient`."""

    def __init__(self) -> None:
        # gevent may have patched sockets but not threads. A real lock would stop all greenlets.
        monkey = sys.modules.get("gevent.monkey")
        is_green = monkey is not None and monkey.is_module_patched("socket")
        self._event: threading.Event = (
            import_module("gevent.event") if is_green else threading
        ).Event()

    def set(self) -> None:
        self._event.set()

    async def wait(self, seconds: float) -> bool:
        if (watch := WATCH.get()) is not None:
            while seconds > SLICE_S and not self._event.wait(SLICE_S):
                seconds -= SLICE_S
                watch.check()
        if was_set := self._event.wait(min(seconds, threading.TIMEOUT_MAX)):
            self._event.clear()
        return was_set


class Ticket:
    """One attempt's way through the gates, and the time that it has left."""

    __slots__ = ("began_s", "excused_s", "send", "until_s")

    def __init__(self, send: Send, now_s: float) -> None:
        self.send = send
        self.began_s = now_s
        self.excused_s = 0.0
        """How much of `Send.spare_ms` it has used."""
        self.until_s = now_s + send.timeout_ms / 1_000
        """When the attempt times out. Its time starts again after a wait at a gate."""

    @property
    def deadline_s(self) -> float:
        """When its call ends."""
        return self.began_s + self.excused_s + max(self.send.left_ms, self.send.timeout_ms) / 1_000

    def with_queued_time(self, reply: Reply | NoReply) -> Reply | NoReply:
        """Return the attempt's outcome with its `queued_ms`."""
        return reply._replace(queued_ms=round(self.excused_s * 1_000)) if self.excused_s else reply


class Gate:
    """A limit on requests or handshakes. Those that wait learn from those ahead of them.

    - While those succeed, the wait is no sign of an outage, and uses `Send.spare_ms` first.
    - If one finds its node silent, those that were waiting for that node fail over unsent.
      Otherwise they would time out a few at a time.
    """

    def __init__(self, size: int, signal: Callable[[], Signal], busy: str) -> None:
        """`busy` is the error of a call whose time is up before its turn."""
        self._size = size
        self._signal = signal
        self._busy = NoReply(FailureKind.QUEUED, busy)
        self._lock = threading.RLock()  # a signal handler may make a call too
        self._inside: set[Ticket] = set()
        self._waiting: OrderedDict[Ticket, Signal] = OrderedDict()
        self._succeeded_s = 0.0
        self._failures: dict[str, NoReply] = {}
        """The latest of each node."""

    async def enter(self, ticket: Ticket, now_s: Callable[[], float]) -> NoReply | None:
        """Wait for a turn, or return why the attempt has failed. Call `leave` in any case."""
        with self._lock:
            if len(self._inside) < self._size:
                self._inside.add(ticket)
                return None
            signal = self._waiting[ticket] = self._signal()
        send, has_turn = ticket.send, False
        known = self._failures.get(send.url)
        while not has_turn:
            has_turn = await signal.wait(ticket.deadline_s - now_s())
            excused_s = min(self._succeeded_s - ticket.began_s, send.spare_ms / 1_000)
            if excused_s <= ticket.excused_s:
                break
            ticket.excused_s = excused_s
        if (failure := self._failures.get(send.url)) is not known:
            return failure
        ticket.until_s = min(now_s() + send.timeout_ms / 1_000, ticket.deadline_s)
        return None if has_turn and now_s() < ticket.deadline_s else self._busy

    def record(self, ticket: Ticket, outcome: object, now_s: Callable[[], float]) -> None:
        """Tell those that wait about a reply, a new connection, or a `NoReply`."""
        if not self._waiting:
            return
        if not isinstance(outcome, NoReply):
            if not (isinstance(outcome, Reply) and outcome.status >= 500):
                self._succeeded_s = now_s()
        elif outcome.failure in _SILENT and now_s() < ticket.deadline_s - _TIMER_SLACK_S:
            self._failures[ticket.send.url] = NoReply(FailureKind.UNREACHABLE, outcome.cause)

    def leave(self, ticket: Ticket) -> None:
        """End a turn, or the wait for one."""
        with self._lock:
            self._inside.discard(ticket)
            self._waiting.pop(ticket, None)
            while self._waiting and len(self._inside) < self._size:
                following, signal = self._waiting.popitem(last=False)
                self._inside.add(following)
                signal.set()


class Gates:
    """The gates of one pool."""

    def __init__(self, signal: Callable[[], Signal], connections: int | None) -> None:
        """`connections` limits the calls in flight, and separately the requests about leases."""
        self._signal = signal
        busy = f"all {WAIT_CONNECTIONS} connections that read results were busy"
        self.requests = {Lane.WAITS: Gate(WAIT_CONNECTIONS, signal, busy)}
        """A lane that is missing has no limit."""
        if connections is not None:
            busy = f"all {connections} connections were busy; raise `connections`"
            for lane in (Lane.CALLS, Lane.LEASES):
                self.requests[lane] = Gate(connections, signal, busy)
        self._handshakes: dict[tuple[str, Lane], Gate] = {}

    def handshakes(self, send: Send) -> Gate:
        """Return the gate for a request's new connection."""
        if (key := (send.url, send.lane)) not in self._handshakes:
            busy = "this client's earlier connections were still being opened"
            self._handshakes.setdefault(key, Gate(MAX_HANDSHAKES, self._signal, busy))
        return self._handshakes[key]
