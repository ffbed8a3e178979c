"""What dispatch is handed from outside: timers, the way into the log, settings, instruments.

No module of this package but `timers` reads a clock or asks for an event loop: that has those of a
node, and a simulator hands in its own.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from typing import Any, Protocol

from timeball.cluster.raft.interface import Proposer

Source = Callable[[int, int], Iterable[tuple[Any, int, Proposer]]]


class Commit(Protocol):
    """The way into the log: `GroupCommit`, as far as dispatch needs it."""

    @property
    def load(self) -> float:
        """How full the latest entries were, from 0 to 1."""

    def propose(
        self, op: object, *, weight: int = 1, size: int = 256, as_of_ms: int = 0
    ) -> asyncio.Future[object]: ...

    def add_source(self, source: Source) -> None: ...

    def wake(self) -> None: ...


class Instruments:
    """What dispatch tells those who measure; each method does nothing until overridden."""

    def observe_wheel(self, lag_ms: int, count: int) -> None:
        """So many executions were made available so long after their due time: in the ready
        queue, or in the answer of a claim that was bound ahead of time."""

    def observe_claim(self, lag_ms: int, count: int) -> None:
        """A claim is answered with so many executions so long after their due time."""

    def leases_refused(self, count: int) -> None:
        """Executions that a claim was bound to were not to be leased by then."""

    def unused_released(self, count: int) -> None:
        """Leases were given back, since nobody was left to take them."""

    def leases_taken_over(self, count: int) -> None:
        """A new leader gave leases that others had granted their whole length again."""

    def leases_expired(self, count: int) -> None:
        """Leases ran out and are proposed to be ended."""

    def timetable_parked(self, job: int) -> None:
        """A timetable failed, and is to stand still."""

    def proposal_failed(self, kind: str, items: int) -> None:
        """An operation of the leader's own failed; it will be proposed again if need be."""
