"""Suspending an execution, and ending its sleep on request.

A suspended execution is scheduled, and due at the earliest deadline that it waits for. It is never
leased ahead, so its claim can settle that deadline by log time.

A sleep therefore ends one commit after its time. Without a deadline the execution is due in the
year 9999, which costs nothing in the time buckets.
"""

from msgspec.structs import replace

from timeball.cluster.state.apply import cancellation, leases, limit_usage
from timeball.cluster.state.apply.budget import may_grow, shed_details
from timeball.cluster.state.apply.durable import (
    backpressure,
    deadlocks,
    overdraft,
    pins,
    reply_copies,
    tables,
)
from timeball.cluster.state.apply.durable.replies import announce
from timeball.cluster.state.apply.durable.tables import warn
from timeball.cluster.state.apply.durable_operations import checkpoints, parking
from timeball.cluster.state.apply.executions import finish_cancelled, reschedule
from timeball.cluster.state.apply.queues import has_limited_key
from timeball.cluster.state.model.attempts import Outcome
from timeball.cluster.state.model.durable import TABLE_BYTES
from timeball.cluster.state.model.expiry import expires_ms
from timeball.cluster.state.model.records import Execution
from timeball.cluster.state.model.requests import kept_replies
from timeball.cluster.state.model.streams import Streams
from timeball.cluster.state.model.transitions import TERMINAL, TransitionEvent
from timeball.cluster.state.schema import bounds, feature_levels
from timeball.cluster.state.schema.durable import (
    MAX_VALUE_BYTES,
    RESTART_NAME,
    Checkpoint,
    CheckpointKind,
    CheckpointStatus,
    Parked,
    Suspension,
)
from timeball.cluster.state.schema.operations import EndSleep, Suspend
from timeball.cluster.state.schema.results import ChangeStatus, ItemResult
from timeball.cluster.state.schema.streams import SNOOZED
from timeball.cluster.state.store import Store

_KEY_LAPSES = (
    "it gives up its concurrency key while it waits, so other jobs of that key can begin before it"
    " ends; set hold_key=True to keep the key, or hold_key=False to accept this"
)


def suspend(store: Store, operation: Suspend) -> list[ItemResult]:
    """End leases without counting their attempts. The fencing rules are those of a release."""
    return [_suspend(store, item) for item in operation.items]


def _suspend(store: Store, item: Suspension) -> ItemResult:
    execution = store.execution_to_change(item.job, item.nominal_ms)
    if execution is None:
        return ItemResult.UNKNOWN
    if execution.job.options.workflow is not None:  # no worker holds it
        return ItemResult.STALE
    verdict = leases.check_report(store, execution, item.token, Outcome.SUSPENDED)
    # A cancelled execution does not wait, so what it has asked for is neither checked nor done.
    is_interrupted = execution.cancel_requested and not execution.cleans_up
    if verdict is ItemResult.ACCEPTED and not is_interrupted:
        verdict = _check(store, execution, item)
    if verdict is not ItemResult.ACCEPTED:
        return verdict
    if item.drop and not (item.waiting_for or is_interrupted):
        checkpoints.drop(store, execution, item.drop)
    if item.unstarted:
        # The handler was never called, so the lease must not count against a rate.
        limit_usage.give_back(store, execution)
    started_ms = 0 if item.unstarted else item.started_ms
    leases.refund_attempt(store, execution, Outcome.SUSPENDED, started_ms, item.output)
    if is_interrupted:
        cancellation.resume_or_end(store, execution, TransitionEvent.SUSPEND)
    elif item.cleaned_up and execution.cleans_up:
        finish_cancelled(store, execution, TransitionEvent.SUSPEND)
    elif item.parked is not None and store.level >= feature_levels.PARKING:
        _park(store, execution, item.parked)
    else:
        if not item.unstarted:
            tables.end_parking(store, execution)
        _wait(store, execution, item)
    return verdict


def _park(store: Store, execution: Execution, parked: Parked) -> None:
    """Like a snooze, but the try has done nothing: its items are not kept, and it is no start."""
    due_ms = parking.park(store, execution, parked)
    table = tables.table_of(store, execution)
    table.has_suspended = True
    table.continues = True
    reschedule(store, execution, TransitionEvent.SUSPEND, due_ms)
    if table.parked is not None and execution.state not in TERMINAL:
        tables.begin_suspension(store, execution, ())
    shed_details(store, execution)


def _wait(store: Store, execution: Execution, item: Suspension) -> None:
    now_ms = store.log_time_ms
    delay_ms = min(max(item.delay_ms, 0), bounds.MAX_DURATION_MS)
    if item.restart is None and _does_without_table(store, execution):
        due_ms = min(now_ms + delay_ms, bounds.MAX_TIME_MS)
        reschedule(store, execution, TransitionEvent.SUSPEND, due_ms)
        # A report cannot be refused, so its output is dropped if memory is short.
        shed_details(store, execution)
        return
    table = tables.table_of(store, execution)
    # It has started in time, so it no longer expires.
    table.has_suspended = True
    if not item.unstarted:
        # Rate limits do not count the lease after a wait, but do count the one after a snooze or a
        # restart.
        table.continues = bool(item.waiting_for) and store.level >= feature_levels.FREE_RESUMPTIONS
    if table.streams is not None:
        _keep_items(store, execution, table.streams, item)
    if item.restart is not None:
        _restart(store, execution, item.restart)
    if item.waiting_for:
        # Settled between the worker's last write and this report, it must not be waited for.
        named = [table.checkpoints[name] for name in dict.fromkeys(item.waiting_for)]
        settled = [tables.settle_if_due(store, execution, one) for one in named]
        waits = all(one.status is CheckpointStatus.PENDING for one in settled)
        due_ms = table.resumes_ms(item.waiting_for, now_ms) if waits else now_ms
    else:
        waits = delay_ms > 0
        due_ms = min(now_ms + delay_ms, bounds.MAX_TIME_MS)
    if table.checkpoints and _loses_key_unawares(store, execution):
        warn(store, execution, _KEY_LAPSES)
    reschedule(store, execution, TransitionEvent.SUSPEND, due_ms)
    if waits and execution.state not in TERMINAL:  # a clean-up may have reached its deadline
        tables.begin_suspension(store, execution, item.waiting_for)
        deadlocks.fail_deadlocked_calls(store, execution)
    shed_details(store, execution)


def _keep_items(store: Store, execution: Execution, streams: Streams, item: Suspension) -> None:
    if item.restart is not None:
        streams.restart()
    elif SNOOZED in item.drop:
        streams.snooze()
    streams.keep()
    store.recharge(execution)


def _loses_key_unawares(store: Store, execution: Execution) -> bool:
    job = execution.job
    is_unchosen = store.level >= feature_levels.HELD_KEYS and job.options.hold_key is None
    return is_unchosen and has_limited_key(store, job)


def _does_without_table(store: Store, execution: Execution) -> bool:
    """In a full queue, a snooze is a plain delay, unless only a table keeps it from expiring."""
    if execution.has_extra_state or store.level < feature_levels.DRAINING_BUDGET:
        return False
    return not (may_grow(store, execution.job.queue, TABLE_BYTES) or expires_ms(execution))


def _check(store: Store, execution: Execution, item: Suspension) -> ItemResult:
    table = execution.table
    # A restart removes all checkpoints, so it can wait for none.
    known = {} if table is None or item.restart is not None else table.checkpoints
    if any(name not in known for name in item.waiting_for):
        return ItemResult.UNKNOWN_CHECKPOINT
    if item.restart is not None:
        if len(item.restart) > MAX_VALUE_BYTES:
            return ItemResult.TOO_LARGE
        growth = len(item.restart) - (0 if table is None else table.checkpoint_bytes)
        if growth > 0 and not backpressure.take_room(store, execution, growth):
            backpressure.refuse(store, execution, growth, RESTART_NAME)
            return ItemResult.NO_ROOM
    return ItemResult.ACCEPTED


def _restart(store: Store, execution: Execution, value: bytes) -> None:
    """Begin the next generation, with a new attempt budget. Unfinished children go on."""
    table = tables.table_of(store, execution)
    now_ms = store.log_time_ms
    size_before = table.size
    kept = kept_replies(table.replies())
    reply_copies.forget(store, execution, table.requests.values())
    # This is the last chance for askers to get the replies that the restart removes.
    reply_copies.copy_dropped(store, execution, kept)
    tables.free_handled_keys(store, table)
    table.clear()
    store.durable.forget_waits(execution)
    for reply in kept:
        table.put(reply)
    table.generation += 1
    pins.restart(store, execution)
    execution.attempts_used = 0
    kind = CheckpointKind.VALUE
    status = CheckpointStatus.DONE
    tables.add(store, execution, Checkpoint(RESTART_NAME, kind, status, now_ms, now_ms, value))
    overdraft.repay(store, execution, size_before - table.size)
    # A request that was received but not answered can get no reply any more.
    announce(store, execution)


def end_sleep(store: Store, operation: EndSleep) -> ChangeStatus:
    """End pending sleeps, or a snooze, before their time."""
    execution = store.execution_to_change(operation.job, operation.nominal_ms)
    if execution is None:
        return ChangeStatus.UNKNOWN
    if execution.state in TERMINAL:
        return ChangeStatus.ENDED
    table = execution.table
    name = operation.name
    if table is None:
        return ChangeStatus.INVALID if name else ChangeStatus.UNCHANGED
    if not name and table.suspended and not table.waiting_for:
        tables.wake(store, execution)
        return ChangeStatus.CHANGED
    sleeps = [
        one
        for one in table.checkpoints.values()
        if one.kind is CheckpointKind.SLEEP and name in ("", one.name)
    ]
    if name and not sleeps:
        return ChangeStatus.INVALID
    pending = [one for one in sleeps if one.status is CheckpointStatus.PENDING]
    for sleep in pending:
        tables.settle(store, execution, replace(sleep, status=CheckpointStatus.DONE))
    return ChangeStatus.CHANGED if pending else ChangeStatus.UNCHANGED
