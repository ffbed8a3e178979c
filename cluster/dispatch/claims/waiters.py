"""The claims that wait on a leader: in line for each queue, with those who listen for the answer.

A repeat of a claim joins it as one more listener. Every listener has a deadline of its own, at
which it is answered with nothing; a claim stands in line for as long as anybody listens.
"""

# Compiled with mypyc.

from __future__ import annotations

from typing import Final

from timeball.cluster.dispatch.leases.tracker import Lease
from timeball.cluster.runtime.promise import Promise
from timeball.wheel import NOTHING, Timer


class ClaimRequest:
    """What a worker asks for; lengths in milliseconds."""

    def __init__(
        self,
        *,
        queue: str,
        worker: str,
        request_id: str,
        max_executions: int,
        wait_ms: int,
        lease_ms: int,
        offered: frozenset[str] = NOTHING,
        prefetch: bool = False,
    ) -> None:
        self.queue: Final = queue
        self.worker: Final = worker
        self.request_id: Final = request_id
        self.max_executions: Final = max_executions
        self.wait_ms: Final = wait_ms
        self.lease_ms: Final = lease_ms
        self.offered: Final = offered
        """The tags that it offers: it gets what requires nothing else."""
        self.prefetch: Final = prefetch
        """Whether its worker may buffer what it gets, and so asks for reserved leases."""


class Listener(Promise[list[Lease]]):
    """The answer of a claim, as one caller waits for it."""

    __slots__ = ("deadline_ms", "timer")

    def __init__(self, deadline_ms: int) -> None:
        super().__init__()
        self.deadline_ms = deadline_ms
        """When it has waited long enough, by the monotonic clock. A claim that is bound to work by
        then tells it the verdict."""
        self.timer: Timer | None = None


class Waiter:
    """One claim, and everybody who listens for its answer."""

    __slots__ = ("early", "in_line", "listeners", "place", "request")

    def __init__(self, request: ClaimRequest) -> None:
        self.request = request
        self.listeners: list[Listener] = []
        self.in_line = False
        """Whether it waits for work. If not, it has work, or is answered."""
        self.early: list[Lease] | None = None
        """Its leases, if they were granted before they are due."""
        self.place = 0
        """Where it stands in line: those with lower ones have their turn before it."""
