"""Holds executions that were delivered ahead until they are due.

The wait is the leader's due time minus the leader's time in the response, counted on the monotonic
clock from the response's arrival. So no execution starts early, whatever this machine's wall clock
says and however long the response took. Each response is timed by itself, because the previous one
may be of another leader, or from before a step of its clock. A worker whose monotonic clock is
coarse requests nothing ahead, and leaves the wait to the leader.

A wake-up costs as much as several short handlers, so a pause follows it, which grows with the
number of jobs that it has started. Up to about 6,000 jobs a second, that pause ends before the next
millisecond. At higher rates it gathers the jobs of `TICK_MS`.
"""

# Compiled with mypyc.

import asyncio
import contextlib
import heapq
import math
from collections.abc import Callable
from itertools import count
from typing import Any, Final

from timeball._system.clocks import HAS_TIMERFD, TimerFd
from timeball.client.messages import Claimed
from timeball.client.transport.scopes import clock_of
from timeball.client.worker.lease import Lease

_ROUNDING_S: Final = 1e-6
TICK_MS: Final = 3
"""The longest pause after a wake-up."""
_JOBS_PER_TICK: Final = 20
"""A wake-up that starts this many jobs is followed by the longest pause."""


class Upcoming:
    """Calls `due` with leases as they come due, and with the response that brought them."""

    def __init__(self, due: Callable[[list[Lease], Claimed], None], *, is_real_time: bool) -> None:
        self._due = due
        self._loop = asyncio.get_running_loop()
        self._clock = clock_of(self._loop)
        self._groups: list[tuple[Any, ...]] = []
        """A heap of a due time, a sequence number, that time's leases and their response. The
        thread that removes a group owns it."""
        # This counter breaks ties in the heap, because lists of leases cannot be compared.
        self._order = count()
        self._paused_until_s = -math.inf
        self._is_gathering = False
        """Whether the latest pause is the longest. A precise end would not be worth its cost."""
        self._timer: asyncio.TimerHandle | None = None
        self._is_asyncio = isinstance(self._loop, asyncio.BaseEventLoop)
        self._may_use_timerfd = HAS_TIMERFD and is_real_time
        self._timerfd: TimerFd | None = None
        """Fires before `_timer`, which Linux rounds up to whole milliseconds."""
        self._is_timerfd_set = False

    def __len__(self) -> int:
        return sum(len(group[2]) for group in list(self._groups))

    def now_s(self) -> float:
        """Read the clock of the waits."""
        return self._clock()

    def delay_until_due(
        self, leases: list[Lease], claimed: Claimed, arrived_s: float
    ) -> list[Lease]:
        """Keep the leases of a response that are not due yet, and return the others."""
        # The leader's millisecond `now_ms` has begun no later than this.
        began_s = arrived_s - claimed.now_fraction_us / 1_000_000
        ready: list[Lease] = []
        group: list[Lease] = []
        now_ms = claimed.now_ms
        group_ms = 0
        due_s = 0.0
        for lease in leases:
            due_ms = lease.delivery.due_ms
            if due_ms <= now_ms:
                ready.append(lease)
                continue
            if due_ms != group_ms:
                self._push(group, due_s, claimed)
                group = []
                group_ms = due_ms
                due_s = began_s + (due_ms - now_ms) / 1_000
            # The fetcher releases leases that have waited too long for a slot, counted from this
            # time. The wait until the due time must not count.
            lease.arrived_ms = int(due_s * 1_000)
            group.append(lease)
        self._push(group, due_s, claimed)
        self._set_timer()
        return ready

    def take_all(self) -> list[Lease]:
        """Remove and return all leases, in due order; from any thread."""
        taken: list[Lease] = []
        # The watchdog calls this while the loop may be firing. Each pop is atomic, but a test for
        # an empty heap before it would not be.
        with contextlib.suppress(IndexError):
            while True:
                taken += heapq.heappop(self._groups)[2]
        return taken

    def close(self) -> None:
        """Forget all leases."""
        self.take_all()
        self._may_use_timerfd = False
        self._set_timer()
        if self._timerfd is not None:
            self._timerfd.close()

    def _push(self, group: list[Lease], due_s: float, claimed: Claimed) -> None:
        if group:
            heapq.heappush(self._groups, (due_s, next(self._order), group, claimed))

    def _set_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        # Unlike an index, a slice cannot fail if another thread has just emptied the heap.
        first = self._groups[:1]
        if not first:
            self._set_timerfd(0)
            return
        wait_s: float = max(first[0][0], self._paused_until_s) - self._clock()
        self._set_timerfd(0 if self._is_gathering else math.ceil(max(wait_s, 0.0) * 1e9))
        if not self._is_asyncio:
            # uvloop rounds to the nearest millisecond, and would spin for less than half of one.
            wait_s = math.ceil((wait_s - _ROUNDING_S) * 1_000) / 1_000
        self._timer = self._loop.call_later(wait_s, self._fire)

    def _set_timerfd(self, wait_ns: int) -> None:
        """Make the timerfd fire after this time, if there is one. 0 disarms it."""
        if wait_ns and self._timerfd is None and self._may_use_timerfd:
            with contextlib.suppress(OSError):  # no descriptor is free, so the jobs start later
                self._timerfd = TimerFd(self._fire)
        if self._timerfd is not None and (wait_ns or self._is_timerfd_set):
            self._timerfd.set_after(wait_ns)
            self._is_timerfd_set = wait_ns > 0

    def _fire(self) -> None:
        fired_s = self._clock()
        groups = self._groups
        now_s = fired_s + _ROUNDING_S
        started = 0
        while (first := groups[:1]) and first[0][0] <= now_s:
            try:
                group = heapq.heappop(groups)
            except IndexError:
                break
            if group is first[0]:
                started += len(group[2])
                self._due(group[2], group[3])
            else:  # another thread has taken the first
                heapq.heappush(groups, group)
        self._is_gathering = started >= _JOBS_PER_TICK
        pause_ms = TICK_MS * min(started, _JOBS_PER_TICK) / _JOBS_PER_TICK
        self._paused_until_s = fired_s + pause_ms / 1_000
        self._set_timer()
