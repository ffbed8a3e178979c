"""Says why any unfinished execution is not running. Every page and command shows these words.

What holds it up, or a job that it waits for, comes from the leader's diagnosis. Otherwise its wait
is an ordinary one, which its own record shows.
"""

from msgspec.structs import replace

from timeball.client.messages import WaitReason
from timeball.cluster.api.views.durable import waits_of
from timeball.cluster.health.wait_causes import Cause, OrdinaryWait
from timeball.cluster.services.named_limits import limit_waits
from timeball.cluster.services.scope import ScopedCall
from timeball.cluster.services.wait_reasons import reason_of_execution
from timeball.cluster.state.apply.waits import Wait, WaitKind
from timeball.cluster.state.model.records import Execution, ExecutionState
from timeball.cluster.state.model.run_facts import is_backfilled
from timeball.cluster.state.model.transitions import TERMINAL
from timeball.cluster.wire.ids import execution_state, id_of
from timeball.cluster.wire.timestamps import render_timestamp

CALLS = {
    WaitKind.SLEEP: OrdinaryWait.SLEEP,
    WaitKind.MESSAGE: OrdinaryWait.MESSAGE,
    WaitKind.CHILD: OrdinaryWait.CHILD,
    WaitKind.JOB: OrdinaryWait.JOB,
    WaitKind.REPLY: OrdinaryWait.REPLY,
    WaitKind.PREDECESSOR: OrdinaryWait.PREDECESSOR,
    WaitKind.NAMED_LIMIT: OrdinaryWait.ACQUIRE,
}
TURNS = {WaitKind.DEBOUNCE: OrdinaryWait.DEBOUNCE, WaitKind.OVERLAP: OrdinaryWait.OVERLAP}
_OF_NAMED_LIMITS = (Cause.NAMED_LIMIT.label, Cause.LIMIT_HELD.label)


def why_it_waits(call: ScopedCall, execution: Execution) -> WaitReason | None:
    """Return None if an execution has ended, or if it runs and nothing holds it up."""
    if execution.state in TERMINAL:
        return None
    reason = reason_of_execution(call, execution)
    if reason is None:
        return _of_call(call, execution) or _of_turn(call, execution) or _of_time(call, execution)
    # The diagnosis judges a queue's jobs in groups. Of one job, the limit and its key are known.
    is_at_limit = reason.cause in _OF_NAMED_LIMITS and reason.execution_id is None
    if is_at_limit and (limits := limit_waits(call, execution)):
        return replace(reason, text=". ".join(one.text for one in limits))
    return reason


def _of_call(call: ScopedCall, execution: Execution) -> WaitReason | None:
    """Name the call with the earliest deadline, if the execution is suspended."""
    waits = waits_of(call, execution)
    if not waits or _is_due(call, execution):
        return None
    first = waits[0]
    subject = first.text
    if len(waits) > 1:
        subject += ", or for another of its calls"
    if first.kind == "snooze":
        return _render(OrdinaryWait.SNOOZE, subject, until_at=first.until_at)
    assert execution.table is not None
    checkpoint = execution.table.checkpoints[first.name]
    wait = call.services.state.wait_of(checkpoint)
    kind = CALLS[wait.kind]
    if checkpoint.awaited_time is not None and wait.other is None:
        kind = OrdinaryWait.SCHEDULE_TIME
    return _render(kind, subject, until_at=first.until_at, other=_id_of_other(call, wait))


def _of_turn(call: ScopedCall, execution: Execution) -> WaitReason | None:
    wait = next(call.services.state.waits_of(execution), None)
    if wait is None or wait.kind not in TURNS:
        return None
    kind = TURNS[wait.kind]
    if kind is OrdinaryWait.OVERLAP and is_backfilled(execution):
        kind = OrdinaryWait.BACKFILL
    return _render(kind, other=_id_of_other(call, wait))


def _of_time(call: ScopedCall, execution: Execution) -> WaitReason | None:
    if execution.state is not ExecutionState.SCHEDULED:
        return None
    if not _is_due(call, execution):
        kind = OrdinaryWait.RETRY if execution_state(execution) == "retry" else OrdinaryWait.DELAY
        return _render(kind, until_at=render_timestamp(execution.due_ms))
    kind = OrdinaryWait.DUE if execution.job.options.batch is None else OrdinaryWait.BATCH
    return _render(kind, execution.job.queue)


def _is_due(call: ScopedCall, execution: Execution) -> bool:
    is_scheduled = execution.state is ExecutionState.SCHEDULED
    return is_scheduled and execution.due_ms <= call.services.now_ms()


def _id_of_other(call: ScopedCall, wait: Wait) -> str | None:
    if wait.other is None or not call.may_see(wait.other.job):
        return None
    return id_of(wait.other)


def _render(
    kind: OrdinaryWait, subject: str = "", *, until_at: str | None = None, other: str | None = None
) -> WaitReason:
    return WaitReason(
        text=kind.text.format(subject=subject),
        stuck=False,
        cause=kind.label,
        remedy=kind.remedy,
        severity="info",
        jobs=1,
        until_at=until_at,
        execution_id=other,
    )
