"""Derives what an execution waits for, and says what each kind of wait means. It changes nothing.

An execution has *calls*, of which any one wakes it, and a *turn*: another execution that must end
before it may run. Waits coexist, so none is stored as such. Whether a due execution is held back by
a concurrency key, a named limit or a lack of room is known only to the leader.

Every end passes `executions._wake_waiters`.
"""

import enum
from collections.abc import Iterator
from typing import Final, NamedTuple

from timeball.cluster.state.indexes.deadlines import counts_from_ms
from timeball.cluster.state.model import timetables
from timeball.cluster.state.model.latest_runs import active_run
from timeball.cluster.state.model.records import Execution, ExecutionState
from timeball.cluster.state.model.requests import status_of
from timeball.cluster.state.model.transitions import TERMINAL
from timeball.cluster.state.model.workflows import ACTIVE, workflow_id_of
from timeball.cluster.state.schema import feature_levels as levels
from timeball.cluster.state.schema.durable import Checkpoint, CheckpointKind, CheckpointStatus
from timeball.cluster.state.schema.requests import PREDECESSOR, RequestStatus, awaited_by
from timeball.cluster.state.store import Store

_NEVER: Final = levels.SUPPORTED_LEVEL + 1


class WaitKind(enum.Enum):
    """What an execution can wait for."""

    SLEEP = enum.auto()
    MESSAGE = enum.auto()
    CHILD = enum.auto()
    JOB = enum.auto()
    """One that is not its child."""
    REPLY = enum.auto()
    PREDECESSOR = enum.auto()
    """The job that had its idempotency key."""
    DEBOUNCE = enum.auto()
    """An earlier job with its debounce key."""
    OVERLAP = enum.auto()
    """Another run of its schedule."""
    STEPS = enum.auto()
    """All steps of the workflow that a run of a schedule has started."""
    CONCURRENCY_KEY = enum.auto()
    NAMED_LIMIT = enum.auto()
    ROOM = enum.auto()
    PAUSE = enum.auto()


class Rule(NamedTuple):
    """The feature levels from which a kind of wait has each effect."""

    forms_cycles: int = _NEVER
    """The search for deadlocks follows it."""
    delays_deadline: int = _NEVER
    """The job's deadline counts from the end of the wait."""
    delays_expiry: int = _NEVER
    """So does `expires_after_ms`. Nothing expires once it has suspended for a call."""


RULES: Final = {
    # Calls. An idle lease has them like a suspended execution.
    WaitKind.SLEEP: Rule(),
    WaitKind.MESSAGE: Rule(),
    WaitKind.CHILD: Rule(levels.HELD_KEYS),
    WaitKind.JOB: Rule(levels.AWAITED_JOBS),
    WaitKind.REPLY: Rule(levels.WAIT_RULES),
    # Turns. A debounced job has no expiry, and that of a schedule exists to skip its late runs.
    WaitKind.PREDECESSOR: Rule(levels.SEND_OR_START, levels.SUCCESSOR_DEADLINES, levels.WAIT_RULES),
    WaitKind.DEBOUNCE: Rule(levels.WAIT_RULES, levels.WAIT_RULES),
    WaitKind.OVERLAP: Rule(levels.WAIT_RULES, levels.WAIT_RULES),
    # The run of a workflow. Its steps are its work.
    WaitKind.STEPS: Rule(levels.WAIT_RULES),
    # Capacity and operators. Deadlines and expiry exist to bound these waits.
    WaitKind.CONCURRENCY_KEY: Rule(levels.HELD_KEYS),
    WaitKind.NAMED_LIMIT: Rule(),
    WaitKind.ROOM: Rule(),
    WaitKind.PAUSE: Rule(),
}
_KINDS: Final = {
    CheckpointKind.SLEEP: WaitKind.SLEEP,
    CheckpointKind.ACQUIRE: WaitKind.NAMED_LIMIT,
}


class Wait(NamedTuple):
    """One call or turn."""

    kind: WaitKind
    other: Execution | None = None
    """The execution that has to end or to reply, if it is in memory."""
    is_timed: bool = False
    """It ends at a known time at the latest."""


def pending_calls(execution: Execution) -> list[Checkpoint]:
    """The log does not say what an idle lease waits for, so all that is pending counts."""
    table = execution.table
    if table is None:
        return []
    if execution.is_idle:
        return [x for x in table.checkpoints.values() if x.status is CheckpointStatus.PENDING]
    return [table.checkpoints[name] for name in table.waiting_for]


def wait_of(store: Store, call: Checkpoint) -> Wait:
    """Return what a pending checkpoint waits for."""
    if call.child is not None:
        return Wait(WaitKind.CHILD, find(store, *call.child))
    if call.awaited is not None and call.awaited_time is not None:
        job = store.jobs.get(call.awaited.job)
        if job is None or job.recurrence is None:
            return Wait(WaitKind.JOB)
        return Wait(WaitKind.JOB, active_run(job.recurrence, call.awaited_time.time_ms))
    if call.awaited is not None:
        return Wait(WaitKind.JOB, find(store, call.awaited.job, call.awaited.nominal_ms))
    if (reply := awaited_by(call.message)) is None:
        return Wait(_KINDS.get(call.kind, WaitKind.MESSAGE), None, call.until_ms > 0)
    kind = WaitKind.PREDECESSOR if call.name == PREDECESSOR else WaitKind.REPLY
    # A wait whose reply has come is only not settled yet, and must not count toward a deadlock.
    other = None if has_outcome(store, call) else find(store, reply.job, reply.nominal_ms)
    return Wait(kind, other, call.until_ms > 0)


def waits_of(store: Store, execution: Execution) -> Iterator[Wait]:
    """Yield the calls of an execution, or else its turn. It goes on when any of them ends."""
    turn = _turn_of(store, execution)
    if turn is WaitKind.DEBOUNCE:
        yield Wait(turn, store.debounced.blocker_of(execution))
    elif turn is WaitKind.OVERLAP:
        yield from (Wait(turn, one) for one in timetables.blockers_of(execution, store.level))
    else:  # a predecessor is stored like a call
        yield from (wait_of(store, call) for call in pending_calls(execution))


def steps_of(store: Store, run: Execution) -> Iterator[Execution | None]:
    """Yield the active steps of a workflow's run. It ends only when all of them have."""
    is_running = run.job.options.workflow is not None and run.state is ExecutionState.RUNNING
    workflow = store.workflows.get(workflow_id_of(run)) if is_running else None
    if workflow is None:
        return
    # The order must be the same on all nodes, because the search for deadlocks is bounded.
    for _, subgraph in sorted(workflow.subgraphs.items()):
        for state, job_id in zip(subgraph.states, subgraph.jobs, strict=True):
            if state == ACTIVE:
                yield find(store, job_id, 0)


def is_cancelling_steps(store: Store, run: Execution) -> bool:
    """Return whether a cancellation has yet to reach a run's steps. It may then start others."""
    if not run.cancel_requested or store.level < levels.CYCLES_AFTER_CANCEL:
        return run.cancel_requested
    workflow = store.workflows.get(workflow_id_of(run))
    # Once the cancellation is done, the steps for failures and clean-ups can still be stuck.
    return workflow is None or not workflow.cancel or len(workflow.agenda) > 0


def awaited_executions(store: Store, execution: Execution) -> list[Execution]:
    """Return the unfinished executions that one waits for directly."""
    others = dict.fromkeys(wait.other for wait in waits_of(store, execution))
    others |= dict.fromkeys(steps_of(store, execution))
    return [other for other in others if other is not None and other.state not in TERMINAL]


def _turn_of(store: Store, execution: Execution) -> WaitKind | None:
    if execution.state is not ExecutionState.SCHEDULED:
        return None
    if execution.suspended:
        # Only a successor is suspended without ever having been leased.
        return None if execution.token else WaitKind.PREDECESSOR
    if store.debounced.blocker_of(execution) is not None:
        return WaitKind.DEBOUNCE
    # A run that is not due waits for its time, not for another run.
    is_due = execution.due_ms <= store.log_time_ms
    return WaitKind.OVERLAP if is_due and timetables.waits(execution, store.level) else None


def delays_deadline(store: Store, execution: Execution) -> bool:
    """Return whether an execution's deadline does not count yet, because it waits for its turn."""
    turn = None if has_run(execution) else _turn_of(store, execution)
    return turn is not None and store.level >= RULES[turn].delays_deadline


def delays_expiry(store: Store, execution: Execution) -> bool:
    """Return the same for its `expires_after_ms`."""
    turn = _turn_of(store, execution) if execution.job.options.expires_after_ms else None
    return turn is not None and store.level >= RULES[turn].delays_expiry


def has_run(execution: Execution) -> bool:
    """Return whether it has had a lease since its deadline began, as it does again in a replay."""
    return execution.token > 0 and execution.latest.claimed_ms >= counts_from_ms(execution)


def has_outcome(store: Store, wait: Checkpoint) -> bool:
    """Return whether a pending receive waits for a reply, or an end, that has come."""
    awaited = awaited_by(wait.message) if wait.status is CheckpointStatus.PENDING else None
    if awaited is None or store.level < levels.REQUESTS:
        return False
    asked = find(store, awaited.job, awaited.nominal_ms)
    # No reply can come any more. Only finished executions leave memory.
    if asked is None or asked.state in TERMINAL:
        return True
    message_id = awaited.message_id
    return bool(message_id) and status_of(asked, message_id) is not RequestStatus.PENDING


def find(store: Store, job_id: int, nominal_ms: int) -> Execution | None:
    """Look up an execution. That of a one-shot job is found although it has been rescheduled."""
    job = store.jobs.get(job_id)
    if job is not None and isinstance(job.executions, Execution):
        return job.executions
    return store.execution(job_id, nominal_ms)
