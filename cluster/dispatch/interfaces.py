"""The interfaces of dispatch: group commit and metrics, and the results and errors of its calls.

Dispatch reads no clock directly. Timers and clocks are injected, so the simulator can supply its
own.
"""

import asyncio
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any, Literal, Protocol

import msgspec

from timeball.cluster.dispatch.config import DispatchSettings
from timeball.cluster.raft.interface import Proposer
from timeball.cluster.runtime.timers import Timers
from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.model.events import TaskTransitions, Transitions

# Group commit calls a source with an entry's log time and its free slots. The source yields each
# operation with its weight and the receiver of its result.
Source = Callable[[int, int], Iterable[tuple[Any, int, Proposer]]]
LeaseEvent = Literal["refused", "unused", "taken_over", "expired"]
"""The state did not grant it, its response was lost, a new leader restarted it, or it ran out."""


class Heartbeat(msgspec.Struct, frozen=True):
    """The result of one heartbeat. The protocol reference defines each `verdict`."""

    verdict: Literal["extended", "cancel_requested", "lost", "finished", "unknown"]
    lease_remaining_ms: int = 0
    instruction: str | None = None
    """The pending instruction for the lease's worker, if any."""
    wanted: bool = False
    """Whether the execution is buffered while a claim of another worker waits for it."""
    cleans_up: bool = False
    """Whether it is cancelled, and may store its running checkpoints before its clean-up."""
    paused: bool = False
    overdue: bool = False


class NotServing(Exception):
    """This node is not the leader, or no longer is. Nothing was granted; retry on the leader."""


class TooManyClaims(Exception):
    """The limit on waiting claims is reached; retry later."""


class Commit(Protocol):
    """The part of `GroupCommit` that dispatch uses."""

    @property
    def load(self) -> float:
        """How full the latest entries were, from 0 to 1."""

    def propose(
        self, op: object, *, weight: int = 1, size: int = 256, as_of_ms: int = 0
    ) -> asyncio.Future[object]: ...

    def add_source(self, source: Source) -> None: ...

    def wake(self) -> None: ...


class Instruments:
    """Metric callbacks. Each method does nothing unless overridden."""

    def observe_wheel(self, lag_ms: int, count: int) -> None:
        """`count` executions became available `lag_ms` after their due time: in the ready queue, or
        in the response to a claim that was leased ahead.
        """

    def observe_claim(self, queue: str, lag_ms: int, count: int) -> None:
        """Claims on `queue` received `count` executions `lag_ms` after their due time."""

    def observe_transitions(self, by_queue: Transitions, by_task: TaskTransitions) -> None:
        """The leader applied an entry that ended attempts or executions."""

    def count_leases(self, what: LeaseEvent, count: int) -> None:
        """Something unusual happened to `count` leases."""

    def timetable_parked(self, job: int) -> None:
        """Planning a timetable failed, so it is being parked."""

    def proposal_failed(self, kind: str, items: int) -> None:
        """An operation proposed by dispatch failed. It is retried if still needed."""


@dataclass(frozen=True)
class Context:
    """What every part of dispatch works with. A part copies what it reads for each execution."""

    state: StateMachine
    commit: Commit
    timers: Timers
    settings: DispatchSettings
    instruments: Instruments
    failed: Callable[[Exception], None]
    """Receives an exception after which the derived state cannot be trusted."""
