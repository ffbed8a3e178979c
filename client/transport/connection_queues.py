"""Lets a few callers proceed at a time, in order of arrival. It works for tasks and for threads."""

import asyncio
import threading
from collections import OrderedDict
from collections.abc import Callable

from timeball.client.transport.failover import FailureKind
from timeball.client.transport.flow import NoReply, Reply, Send, TrafficClass
from timeball.client.transport.signals import LoopSignal, Signal, ThreadSignal

MAX_HANDSHAKES = 4
"""Connections being opened, for each node and traffic class. More would only slow each other."""
WAIT_CONNECTIONS = 8
_SILENT = (FailureKind.UNREACHABLE, FailureKind.TIMED_OUT)
_STALL_S = 0.05
_TIMER_SLACK_S = 0.002


class Stalls:
    """Adds up the long iterations of an event loop in which calls have queued.

    Starting thousands of calls takes seconds, during which no handshake can go on.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop | None) -> None:
        self.total_s = self.latest_s = 0.0
        """The total duration of the stalls, and when the latest has ended."""
        self._loop = loop
        self._is_timing = False

    def time_iteration(self) -> None:
        """Measure the rest of the current iteration. Threads have none."""
        if self._loop is not None and not self._is_timing:
            self._is_timing = True
            self._loop.call_soon(self._add, self._loop.time, self._loop.time())

    def _add(self, now_s: Callable[[], float], began_s: float) -> None:
        self._is_timing = False
        if (took_s := now_s() - began_s) > _STALL_S:
            self.total_s += took_s
            self.latest_s = began_s + took_s


class Ticket:
    """One attempt's way through the queues, and the time that it has left."""

    __slots__ = ("_earlier_stalls_s", "began_s", "excused_s", "send", "stalls", "turn_s", "until_s")

    def __init__(self, send: Send, now_s: float, stalls: Stalls) -> None:
        self.send = send
        self.stalls = stalls
        self._earlier_stalls_s = stalls.total_s
        self.began_s = now_s
        self.turn_s = now_s
        """When the attempt's own time began."""
        self.excused_s = 0.0
        """How much of `Send.spare_ms` it has used."""
        self.until_s = now_s + send.timeout_ms / 1_000
        """When the attempt times out."""

    @property
    def deadline_s(self) -> float:
        """When its call ends."""
        return self.began_s + self.excused_s + max(self.send.left_ms, self.send.timeout_ms) / 1_000

    def restart(self, now_s: float) -> None:
        """Start the attempt's own time, after a wait in a queue."""
        self.turn_s = now_s
        self.until_s = min(now_s + self.send.timeout_ms / 1_000, self.deadline_s)

    def excuse(self, waited_s: float = 0.0) -> bool:
        """Move the deadline by this wait, or by the stalls. Return whether it has moved."""
        before_s = self.excused_s
        stalled_s = self.stalls.total_s - self._earlier_stalls_s
        self.excused_s = min(max(before_s, waited_s, stalled_s), self.send.spare_ms / 1_000)
        return self.excused_s > before_s

    def with_queued_time(self, reply: Reply | NoReply) -> Reply | NoReply:
        """Return the attempt's outcome with its `waited_ms` and `queued_ms`."""
        if self.turn_s > self.began_s:
            reply = reply._replace(waited_ms=round((self.turn_s - self.began_s) * 1_000))
        if not self.send.spare_ms:
            return reply
        self.excuse()
        return reply._replace(queued_ms=round(self.excused_s * 1_000)) if self.excused_s else reply


class ConnectionQueue:
    """A limit on requests or handshakes. Waiting attempts learn from those ahead of them.

    - While those succeed or the loop stalls, the wait is no outage, and uses `Send.spare_ms`.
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
        self._succeeded_s: dict[str, float] = {}
        self._failures: dict[str, NoReply] = {}
        """Both have the latest of each node."""

    async def enter(self, ticket: Ticket, now_s: Callable[[], float]) -> NoReply | None:
        """Wait for a turn, or return why the attempt has failed. Call `leave` in any case."""
        with self._lock:
            if len(self._inside) < self._size:
                self._inside.add(ticket)
                return None
            signal = self._waiting[ticket] = self._signal()
        send = ticket.send
        has_turn = False
        # Failures are never cleared. Only one that is recorded during this wait counts.
        known = self._failures.get(send.url)
        ticket.stalls.time_iteration()
        while not has_turn:
            has_turn = await signal.wait(ticket.deadline_s - now_s())
            # The copy is needed because other threads call `record` without the lock.
            succeeded_s = max(self._succeeded_s.copy().values(), default=ticket.began_s)
            if not ticket.excuse(succeeded_s - ticket.began_s):
                break
        if (failure := self._failures.get(send.url)) is not known:
            return failure
        ticket.restart(now_s())
        return None if has_turn and now_s() < ticket.deadline_s else self._busy

    def record(self, ticket: Ticket, outcome: object, now_s: Callable[[], float]) -> None:
        """Notify the waiting attempts of a reply, a new connection, or a `NoReply`."""
        if not self._waiting:
            return
        if not isinstance(outcome, NoReply):
            # Server errors are no progress: they must not extend the waits during an outage.
            if not (isinstance(outcome, Reply) and outcome.status >= 500):
                self._succeeded_s[ticket.send.url] = now_s()
        elif outcome.failure in _SILENT and self._shows_silence(ticket, now_s()):
            # The waiting attempts were never sent. TIMED_OUT would mark them as maybe applied.
            self._failures[ticket.send.url] = NoReply(FailureKind.UNREACHABLE, outcome.cause)

    def _shows_silence(self, failed: Ticket, now_s: float) -> bool:
        """Whether an attempt had its whole time, and its node has served no other meanwhile."""
        started_s = failed.until_s - failed.send.timeout_ms / 1_000
        busy_s = max(self._succeeded_s.get(failed.send.url, started_s), failed.stalls.latest_s)
        return busy_s <= started_s + _TIMER_SLACK_S and now_s < failed.deadline_s - _TIMER_SLACK_S

    def leave(self, ticket: Ticket) -> None:
        """End a turn, or the wait for one."""
        with self._lock:
            self._inside.discard(ticket)
            self._waiting.pop(ticket, None)
            while self._waiting and len(self._inside) < self._size:
                following, signal = self._waiting.popitem(last=False)
                self._inside.add(following)
                signal.set()


class ConnectionQueues:
    """The queues of one pool: that of an event loop, or else of threads."""

    def __init__(self, loop: asyncio.AbstractEventLoop | None, connections: int | None) -> None:
        """`connections` limits the calls in flight, and separately the requests about leases."""
        signal: Callable[[], Signal] = ThreadSignal if loop is None else LoopSignal
        self._signal = signal
        self.stalls = Stalls(loop)
        busy = f"all {WAIT_CONNECTIONS} connections that read results were busy"
        self.requests = {TrafficClass.WAITS: ConnectionQueue(WAIT_CONNECTIONS, signal, busy)}
        """A traffic class that is missing has no limit."""
        if connections is not None:
            busy = f"all {connections} connections were busy; raise `connections`"
            # Separate queues keep a burst of calls from delaying heartbeats until leases expire.
            for traffic in (TrafficClass.CALLS, TrafficClass.LEASES):
                self.requests[traffic] = ConnectionQueue(connections, signal, busy)
        self._handshakes: dict[tuple[str, TrafficClass], ConnectionQueue] = {}

    def handshakes(self, send: Send) -> ConnectionQueue:
        """Return the queue for a request's new connection."""
        if (key := (send.url, send.traffic)) not in self._handshakes:
            busy = "this client's earlier connections were still being opened"
            # Two threads may get here at once, and both must use the same queue.
            self._handshakes.setdefault(key, ConnectionQueue(MAX_HANDSHAKES, self._signal, busy))
        return self._handshakes[key]
