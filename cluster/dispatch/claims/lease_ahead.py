"""What claims are bound to before it is due: who gets what of it, and who waits for it to be due.

Of what comes due at one instant all is bound or nothing: if there is more of it than claims can
take, who goes first is decided when it is ready.
"""

# Compiled with mypyc.

from __future__ import annotations

from collections.abc import Iterable
from heapq import heappop, heappush
from typing import Final

from timeball.cluster.dispatch.claims.waiters import Waiter
from timeball.cluster.dispatch.leases.tracker import Lease
from timeball.cluster.state.model.records import Execution
from timeball.cluster.state.schema.defaults import NO_OPTIONS

_CLOCK_STEP_TOLERANCE_MS: Final = 100
"""How much later than by the monotonic clock an answer may be due by the wall clock: one that is
set back by less is waited for."""


def group_by_queue(upcoming: Iterable[list[Execution]], most: int) -> dict[str, list[Execution]]:
    """What comes due, given by instant in that order, for each queue; whole instants, with no
    more than `most` executions together.

    A queue is left out from the instant on at which something requires what not every claim
    offers: who gets what is decided when it is ready, then.
    """
    queues: dict[str, list[Execution]] = {}
    decided_ms: dict[str, int] = {}
    room = most
    for instant in upcoming:
        room -= len(instant)
        if room < 0:
            break
        for execution in instant:
            queue, options = execution.job.queue, execution.job.options
            if options is not NO_OPTIONS and options.requires:
                decided_ms.setdefault(queue, execution.due_ms)
            if queue not in queues:
                queues[queue] = []
            queues[queue].append(execution)
    for queue, due_ms in decided_ms.items():
        queues[queue] = [one for one in queues[queue] if one.due_ms < due_ms]
    return queues


def assign_to_claims(
    waiters: Iterable[Waiter],
    executions: list[Execution],
    until_ms: int,
    span_ms: int,
    max_per_claim: int,
) -> list[tuple[Waiter, list[Execution]]]:
    """Which claim gets what of all that comes due up to `until_ms`, up to the first instant of
    which there is more than the claims can take: what lies within `span_ms` goes to one, and a
    span that is not over yet is left to a later entry."""
    given: list[tuple[Waiter, list[Execution]]] = []
    at = 0
    for waiter in waiters:
        if at == len(executions):
            return given
        most = min(waiter.request.max_executions, max_per_claim)
        last_ms = executions[at].due_ms + span_ms
        taken = [one for one in executions[at : at + most] if one.due_ms <= last_ms]
        if last_ms > until_ms and len(taken) < most:
            return given
        at += len(taken)
        given.append((waiter, taken))
    if at < len(executions):
        full_ms = executions[at].due_ms
        given = [
            (waiter, before)
            for waiter, taken in given
            if (before := [one for one in taken if one.due_ms < full_ms])
        ]
    return given


class _DueGroup:
    """The claims whose last execution comes due at one instant, in the order of answering."""

    __slots__ = ("answers", "by_ms")

    def __init__(self, by_ms: int) -> None:
        self.by_ms = by_ms
        """When that should be by the monotonic clock."""
        self.answers: list[tuple[Waiter, list[Lease]]] = []


class HeldResponses:
    """Claims with their leases, until the executions of each are due."""

    def __init__(self) -> None:
        self._groups: dict[int, _DueGroup] = {}
        self._dues_ms: list[int] = []
        """Of these, as a heap."""

    def __len__(self) -> int:
        return sum(len(instant.answers) for instant in self._groups.values())

    def put(self, due_ms: int, by_ms: int, waiter: Waiter, leases: list[Lease]) -> None:
        """To be answered at `due_ms` of the wall clock, which should be at `by_ms` of the
        monotonic one."""
        instant = self._groups.get(due_ms)
        if instant is None:
            instant = self._groups[due_ms] = _DueGroup(by_ms)
            heappush(self._dues_ms, due_ms)
        instant.answers.append((waiter, leases))

    def next_due_ms(self) -> int | None:
        """When to take `due` next, by the wall clock."""
        return self._dues_ms[0] if self._dues_ms else None

    def due(self, now_ms: int) -> list[tuple[Waiter, list[Lease]]]:
        """Take out what is due by now, in order."""
        answers: list[tuple[Waiter, list[Lease]]] = []
        while self._dues_ms and self._dues_ms[0] <= now_ms:
            answers += self._groups.pop(heappop(self._dues_ms)).answers
        return answers

    def overdue(self, monotonic_ms: int) -> list[tuple[Waiter, list[Lease]]]:
        """Take out what the wall clock, set back who knows how far, keeps from being due."""
        answers: list[tuple[Waiter, list[Lease]]] = []
        dues_ms = self._dues_ms
        while dues_ms and self._groups[dues_ms[0]].by_ms + _CLOCK_STEP_TOLERANCE_MS < monotonic_ms:
            answers += self.due(dues_ms[0])
        return answers

    def take_all(self) -> list[Waiter]:
        """Take out every claim, whenever it would have been due."""
        return [waiter for waiter, _ in self.due(max(self._dues_ms, default=0))]
