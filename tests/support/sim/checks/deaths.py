"""Decides which deaths a notification rule must count, and at which entry.

The death of a child waits for its parent. It is handled if the parent got the failure and then
stored a checkpoint or succeeded, or if an operator has replayed or purged the child. If the parent
dies, the same question goes to the next ancestor. Every other death counts, once
(reference/protocol/notifications.md).
"""

import enum
from collections.abc import Callable

from timeball.cluster.state.machine import ApplyResult, StateMachine
from timeball.cluster.state.model.records import Execution, ExecutionState
from timeball.cluster.state.schema.durable import CheckpointStatus

Identity = tuple[int, int]


class Verdict(enum.Enum):
    """What has become of a death."""

    OPEN = enum.auto()
    HANDLED = enum.auto()
    UNHANDLED = enum.auto()


class UnhandledDeaths:
    """Follows each death until it is handled or must be counted."""

    def __init__(self) -> None:
        self.deaths: list[tuple[int, str]] = []
        """The entry at which each counts, and its queue."""
        self._open: dict[Identity, Execution] = {}

    def died(self, execution: Execution) -> None:
        self._open[execution.job.id, execution.nominal_ms] = execution

    def applied(
        self,
        index: int,
        state: StateMachine,
        applied: ApplyResult,
        was_purged: Callable[[int, int], bool],
    ) -> None:
        """Judge the open deaths after an entry, which may have removed what it has ended."""
        if not self._open:
            return
        touched = {
            (one.job.id, one.nominal_ms): one
            for one in applied.touched
            if isinstance(one, Execution)
        }

        def find(identity: Identity) -> Execution | None:
            return state.execution(*identity) or touched.get(identity) or self._open.get(identity)

        for identity, noted in list(self._open.items()):
            dead = find(identity) or noted
            verdict = _judge(dead, find, was_purged)
            if verdict is Verdict.OPEN and state.execution(*identity) is None:
                verdict = Verdict.UNHANDLED
            if verdict is Verdict.UNHANDLED:
                self.deaths.append((index, dead.job.queue))
            if verdict is not Verdict.OPEN:
                del self._open[identity]


def _judge(
    dead: Execution,
    find: Callable[[Identity], Execution | None],
    was_purged: Callable[[int, int], bool],
) -> Verdict:
    if dead.reason == "deadline_exceeded":  # no child has a deadline
        return Verdict.UNHANDLED
    if dead.state is not ExecutionState.DEAD:
        return Verdict.HANDLED
    if dead.table is None or (link := dead.table.parent) is None or not dead.table.failure_reported:
        return Verdict.UNHANDLED
    if was_purged(dead.job.id, dead.nominal_ms) or was_purged(link.job, link.nominal_ms):
        return Verdict.HANDLED
    parent = find((link.job, link.nominal_ms))
    if parent is None or parent.table is None:
        return Verdict.UNHANDLED
    call = parent.table.checkpoints.get(link.checkpoint)
    if call is not None and call.status is CheckpointStatus.PENDING:
        return Verdict.UNHANDLED
    has_gone_on = link.checkpoint not in parent.table.recent_failures
    if has_gone_on or parent.state is ExecutionState.SUCCEEDED:
        return Verdict.HANDLED
    if parent.state is ExecutionState.DEAD:
        return _judge(parent, find, was_purged)
    return Verdict.UNHANDLED if parent.finished_ms else Verdict.OPEN
