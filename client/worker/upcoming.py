"""Holds executions that were delivered ahead until they are due.

The wait is the leader's due time minus the leader's time in the response, counted on the monotonic
clock from the response's arrival. So no execution starts early, whatever this machine's wall clock
says and however long the response took. A worker whose monotonic clock is coarse requests nothing
ahead, and leaves the wait to the leader.

Wake-ups are spaced a few milliseconds apart, because one costs as much as several short handlers.
"""

# Compiled with mypyc.

import asyncio
import contextlib
import heapq
import math
from collections.abc import Callable
from itertools import count
from typing import Any, Final

from timeball.client.messages import Claimed
from timeball.client.transport.scopes import clock_of
from timeball.client.worker.lease import Lease

_ROUNDING_S: Final = 1e-6
TICK_MS: Final = 3
"""The least time between two wake-ups. Waking costs as much as several short handlers."""


class Upcoming:
    """Calls `due` with leases as they come due, and with the response that brought them."""

    def __init__(self, due: Callable[[list[Lease], Claimed], None]) -> None:
        self._due = due
        self._loop = asyncio.get_running_loop()
        self._clock = clock_of(self._loop)
        self._groups: list[tuple[Any, ...]] = []
        """A heap of a due time, a sequence number, that time's leases and their response. The
        thread that removes a group owns it."""
        # This counter breaks ties in the heap, because lists of leases cannot be compared.
        self._order = count()
        self._fired_s = -math.inf
        self._timer: asyncio.TimerHandle | None = None

    def __len__(self) -> int:
        return sum(len(group[2]) for group in list(self._groups))

    def delay_until_due(self, leases: list[Lease], claimed: Claimed) -> list[Lease]:
        """Keep the leases of a response that are not due yet, and return the others."""
        now_s = self._clock()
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
                due_s = now_s + (due_ms - now_ms) / 1_000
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
        self._set_timer()

    def _push(self, group: list[Lease], due_s: float, claimed: Claimed) -> None:
        if group:
            heapq.heappush(self._groups, (due_s, next(self._order), group, claimed))

    def _set_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        # Unlike an index, a slice cannot fail if another thread has just emptied the heap.
        if first := self._groups[:1]:
            at_s = max(first[0][0], self._fired_s + TICK_MS / 1_000)
            # uvloop rounds to the nearest millisecond, and would spin for less than half of one.
            wait_ms = math.ceil((at_s - _ROUNDING_S - self._clock()) * 1_000)
            self._timer = self._loop.call_later(wait_ms / 1_000, self._fire)

    def _fire(self) -> None:
        self._timer = None
        self._fired_s = self._clock()
        groups = self._groups
        now_s = self._fired_s + _ROUNDING_S
        while (first := groups[:1]) and first[0][0] <= now_s:
            try:
                group = heapq.heappop(groups)
            except IndexError:
                break
            if group is first[0]:
                self._due(group[2], group[3])
            else:  # another thread has taken the first
                heapq.heappush(groups, group)
        self._set_timer()
