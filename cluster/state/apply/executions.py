"""Moves executions from state to state, and keeps the store's indexes and counts in step.

The rules of the operations decide which move to make. They change an execution's state only here.
"""

# Compiled with mypyc.

from typing import Final

from timeball.cluster.state.apply import notification_counts, packing, reactions, run_definitions
from timeball.cluster.state.apply.durable import endings, idle, replies, successors, tables, waiters
from timeball.cluster.state.apply.queues import has_limited_key
from timeball.cluster.state.indexes.key_holders import DeadHold
from timeball.cluster.state.model import long_lines
from timeball.cluster.state.model.backfills import (
    add_live,
    affects_health,
    note_end,
    note_first_lease,
    remove_live,
)
from timeball.cluster.state.model.counts import QueueCounts
from timeball.cluster.state.model.durable import ExecutionTable
from timeball.cluster.state.model.events import EventKind
from timeball.cluster.state.model.expiry import EXPIRED, expires_by, expires_ms
from timeball.cluster.state.model.previous_success import add_success, begin_run
from timeball.cluster.state.model.records import (
    NO_IMMEDIATE_RUN,
    OVERDUE_REASONS,
    Execution,
    ExecutionState,
    Job,
    JobState,
    Origin,
    OutcomeKind,
    Recurrence,
    Runs,
)
from timeball.cluster.state.model.run_facts import has_failed, origin_of, time_of
from timeball.cluster.state.model.sizes import execution_bytes, kept_bytes
from timeball.cluster.state.model.timetables import (
    first_in_line,
    is_in_series,
    last_leading,
    own_line_of,
    shares_line,
)
from timeball.cluster.state.model.transitions import TransitionEvent, move
from timeball.cluster.state.schema import feature_levels
from timeball.cluster.state.schema.defaults import NO_OPTIONS
from timeball.cluster.state.schema.durable import Activity
from timeball.cluster.state.schema.feature_levels import PREVIOUS_SUCCESS
from timeball.cluster.state.schema.notifications import NOTIFICATION_TAG
from timeball.cluster.state.schema.operations import SkipExpired
from timeball.cluster.state.schema.results import ItemResult
from timeball.cluster.state.store import Store, count_key, is_idle

# Module constants: reading an enum member from its class takes ten times as long.
_SCHEDULED: Final = ExecutionState.SCHEDULED
_LEASED: Final = ExecutionState.LEASED
_RUNNING: Final = ExecutionState.RUNNING
_SUCCEEDED: Final = ExecutionState.SUCCEEDED
_DEAD: Final = ExecutionState.DEAD
_SKIPPED: Final = ExecutionState.SKIPPED
_ACTIVE: Final = JobState.ACTIVE
_COMPLETED: Final = JobState.COMPLETED
_CLAIM: Final = TransitionEvent.CLAIM
_CREATED: Final = EventKind.CREATED

CLEANUP_TIMED_OUT: Final = "cleanup_timed_out"
CLEANUP_FAILED: Final = "cleanup_failed"
_UNFINISHED_CLEANUP: Final = {
    CLEANUP_TIMED_OUT: "its clean-up did not finish within cleanup_timeout_ms",
    CLEANUP_FAILED: "its clean-up failed: see the error of its last attempt",
}


def add_execution(
    store: Store,
    job: Job,
    nominal_ms: int,
    due_ms: int,
    sequence: int,
    *,
    in_order: bool = True,
    repeats_ms: int = 0,
) -> Execution:
    """Create the occurrence of `job` at `nominal_ms`, scheduled for `due_ms`.

    To add many past occurrences, pass `in_order=False` and call `Runs.sort` afterwards.
    """
    execution = Execution(job, nominal_ms, due_ms, sequence)
    recurrence = job.recurrence
    if recurrence is None:
        job.executions = execution
    else:
        assert isinstance(job.executions, Runs)
        execution.identity = store.identities.number_for_run(job.id, nominal_ms)
        if in_order:
            job.executions.insert(execution)
        else:
            job.executions.add(execution)
        if repeats_ms:
            execution.table = ExecutionTable()
            execution.table.repeats_ms = repeats_ms
        add_live(recurrence, execution)
    store.add_pending(execution)
    counts = store.queues[job.queue]
    _charge_unfinished(store, execution, counts)
    counts.scheduled += 1
    counts.total_created += 1
    store.counters.created += 1
    store.touched.append(execution)
    store.events.add(_CREATED, 0, job.queue, job.id, nominal_ms, 0, 0, execution.due_ms, "", "")
    if job.options is not NO_OPTIONS:
        store.events.note_task(job)
        if job.options.debounce is not None:
            store.debounced.add(execution)
        if job.options.deadline_ms:
            tables.start_deadline(store, execution)
        # Every scheduled execution must be due before it expires; see `model.expiry`.
        if expires_by(execution, execution.due_ms):
            skip_as_expired(store, execution, TransitionEvent.SKIP)
    return execution


def _charge_unfinished(store: Store, execution: Execution, counts: QueueCounts) -> None:
    """Do what `Store.charge` does, without its lookups."""
    size = execution.size = execution_bytes(execution)
    counts.size += size
    store.memory.jobs += size
    if store.level >= feature_levels.KEY_COSTS:
        store.key_costs.add(execution, counts)


def lease_execution(store: Store, execution: Execution, token: int) -> None:
    """Move a scheduled execution to leased. The caller adds the attempt with this token."""
    move(execution, _CLAIM, _LEASED)
    store.discard_pending(execution)
    if execution.attempts_used:
        store.retrying.pop(execution, None)
    store.leased[token] = execution
    job = execution.job
    counts = store.queues[job.queue]
    counts.scheduled -= 1
    counts.leased += 1
    if job.options is not NO_OPTIONS:
        # Keys are counted even without a limit, because one may be set while the lease lasts.
        count_key(counts, job, 1)
        store.events.note_task(job)
    recurrence = job.recurrence
    if recurrence is not None and execution.tries is None:
        if recurrence.backfills is not None:
            note_first_lease(recurrence.backfills, execution)
        if recurrence.long_line is not None:
            long_lines.note_first_lease(recurrence.long_line, execution)
        if store.level >= PREVIOUS_SUCCESS:
            begin_run(recurrence, execution)
    if execution.table is not None:  # it may have been suspended, or have kept its key
        tables.resume(store, execution)
        store.durable.keys.discard(execution)
        store.durable.keys.add_lease(execution)
    store.touched.append(execution)


def reschedule(store: Store, execution: Execution, event: TransitionEvent, due_ms: int) -> None:
    """Schedule an execution again for `due_ms`, but not before its previous due time.

    If it would have expired by then, it is skipped instead. A clean-up waits until its deadline.
    """
    if execution.state is not _SCHEDULED:  # a late report may shorten a backoff
        # A lease may be granted ahead of the due time, and its release must not make the job early.
        due_ms = max(due_ms, execution.due_ms)
    if expires_by(execution, due_ms):
        if not execution.cancel_requested or expires_by(execution, store.log_time_ms):
            skip_as_expired(store, execution, event)
            return
        due_ms = expires_ms(execution)
    if execution.table is not None and event is TransitionEvent.FAIL:
        tables.end_parking(store, execution)
    counts = store.queues[execution.job.queue]
    # This is asked first, because a dead letter's hold ends when it leaves that state.
    keeps_key = bool(execution.job.options.hold_key) and _keeps_key(store, execution, event)
    _leave(store, execution, counts)
    move(execution, event, _SCHEDULED)
    execution.due_ms = due_ms
    store.add_pending(execution)
    if execution.attempts_used:
        store.retrying[execution] = None
    if keeps_key:
        if execution.table is None:
            execution.table = ExecutionTable()
        store.durable.keys.add(execution)
    if event is TransitionEvent.REPLAY:
        # Its death took it out of this index, but it keeps the version that wrote its checkpoints.
        store.durable.add_pinned(execution)
    _charge_unfinished(store, execution, counts)
    counts.scheduled += 1
    store.touched.append(execution)
    store.events.moved(execution, event, "")
    recurrence = execution.job.recurrence
    if recurrence is not None:
        if event is TransitionEvent.REPLAY:
            add_live(recurrence, execution)
            store.index_round(execution.job)
            run_definitions.before_replay(recurrence, execution.nominal_ms)
        _touch_line_of(store, execution, None)


def _keeps_key(store: Store, execution: Execution, event: TransitionEvent) -> bool:
    """The replay of a dead letter that has given up its key waits like a new job."""
    if not execution.has_extra_state and store.level < feature_levels.ORDERED_KEYS:
        return False
    if event is TransitionEvent.REPLAY:
        return (execution.job.id, execution.nominal_ms) in store.durable.keys.dead
    return has_limited_key(store, execution.job)


def _hold_key_while_dead(store: Store, dead: Execution) -> None:
    """Keep the later jobs of a key from running without this one."""
    job = dead.job
    key = job.options.concurrency_key
    if key and job.options.hold_key is True and store.level >= feature_levels.DEAD_HOLDS:
        lender = None if dead.table is None else dead.table.key_lender
        store.durable.keys.add_dead((job.id, dead.nominal_ms), DeadHold(job.queue, key, lender))


def finish(
    store: Store, execution: Execution, event: TransitionEvent, target: ExecutionState
) -> None:
    """Move an execution to a terminal state, and complete its job if nothing remains."""
    job = execution.job
    counts = store.queues[job.queue]
    if execution.table is not None:  # it may be paused, or have unread messages
        tables.end_pause(store, execution)
        tables.end_parking(store, execution)
        if target is _SUCCEEDED:
            successors.leave_unread(store, execution)
    if store.deadlines.times:
        store.deadlines.discard(execution)
    if store.packed.out:
        packing.stop_counting(store, job)
    if execution.cancel_requested and target is _SUCCEEDED and execution.reason in OVERDUE_REASONS:
        execution.reason = ""  # it has finished before it could be stopped
    _leave(store, execution, counts)
    move(execution, event, target)
    execution.finished_ms = store.log_time_ms
    # The reaction reads the run's own arguments, so it precedes `_leave_line`, which may drop them.
    if (reaction := job.options.on_end) is not None:
        reactions.execution_ended(store, execution, reaction)
    if job.recurrence is not None:
        _leave_line(store, job.recurrence, execution)
    elif store.level >= feature_levels.ENDED_JOBS:
        counts.ended_jobs += 1
    execution.size = execution_bytes(execution)
    if target is _DEAD:
        store.memory.dead += execution.size
        counts.dead_size += execution.size
        # Dead letters have their own retention, so that a flood of successes cannot push them out.
        store.dead[execution] = None
        store.dead_bytes += kept_bytes(execution)
        counts.dead += 1
        counts.total_dead += 1
        _hold_key_while_dead(store, execution)
    else:
        store.memory.finished += execution.size
        store.finished.append(execution)
        store.finished_bytes += kept_bytes(execution)
        if target is _SUCCEEDED:
            counts.succeeded += 1
            counts.total_succeeded += 1
        elif target is _SKIPPED:
            counts.skipped += 1
            counts.total_skipped += 1
        else:
            counts.cancelled += 1
            counts.total_cancelled += 1
    store.touched.append(execution)
    store.events.moved(execution, event, execution.reason)
    if (
        execution.table is not None  # it may have a parent
        or job.recurrence is not None
        or store.debounced.count
        or store.durable.waiters
        or store.durable.awaiting
    ):  # or nothing can be waiting, and a plain job saves the call
        _wake_waiters(store, execution)
        if job.recurrence is not None and job.recurrence.after_end:
            _count_from_end(store, job.recurrence, execution)
    if store.workflows.running:
        store.workflows.execution_ended(execution, store.events)
    if store.notification_rules and (
        has_failed(execution)
        or execution.table is not None  # it may end with a child's death that it has not handled
        or NOTIFICATION_TAG in job.options.tags
    ):
        notification_counts.execution_ended(store, execution)
    if job.state is _ACTIVE:
        complete_if_idle(store, job)
    else:
        free_key_if_idle(store, job)


def _wake_waiters(store: Store, ended: Execution) -> None:
    """End each kind of wait for an execution that has ended or was withdrawn; see `waits`."""
    job = ended.job
    if job.recurrence is not None:
        if job.recurrence.backfills is None:  # as usual, which saves two calls
            touch_first_in_line(store, job, ended)
        else:
            _touch_line_of(store, ended, ended)
        if job.recurrence.ended:
            store.index_round(job)
    elif store.debounced.count and job.options.debounce is not None:
        _give_turn(store, store.debounced.remove(ended), ended)
    is_awaited = job.id in store.durable.awaiting and store.level >= feature_levels.WAIT_RULES
    may_have_family_or_requests = ended.table is not None
    if may_have_family_or_requests or is_awaited:
        replies.announce(store, ended)
    if may_have_family_or_requests:
        endings.execution_ended(store, ended)
    if store.durable.waiters:
        waiters.execution_ended(store, ended)


def _leave_line(store: Store, recurrence: Recurrence, execution: Execution) -> None:
    """Remove an ended occurrence from its job's line."""
    remove_live(recurrence, execution)
    counts_for_health = store.level >= feature_levels.SCHEDULE_HEALTH
    if recurrence.backfills is not None:
        counts_for_health = counts_for_health and affects_health(execution, store.level)
        note_end(recurrence, execution, store.level)
        store.recharge_schedule(execution.job)
    if counts_for_health:
        _update_health(store, recurrence, execution)
    if execution.state is _SUCCEEDED and store.level >= PREVIOUS_SUCCESS:
        add_success(recurrence, time_of(execution))
    table = execution.table
    job = execution.job
    if job.options.workflow is not None and execution.state is not _SUCCEEDED:
        store.workflows.ended_runs.append(execution)
    if table is not None and table.checkpoints and store.level >= feature_levels.KEPT_ARGUMENTS:
        # Its checkpoints fit only the arguments that made them, and the job may be edited later.
        ran = run_definitions.present_definition(job, store.level)
        recurrence.keep_definition(execution.nominal_ms, ran)
    elif execution.state is not _DEAD:  # which may be replayed
        if store.level < feature_levels.SCHEDULED_TIMES:  # from then on, a rerun needs it
            recurrence.forget_previous(execution.nominal_ms)
        if store.level < feature_levels.RUN_DEFINITIONS:
            recurrence.forget_definition(execution.nominal_ms)


def _update_health(store: Store, recurrence: Recurrence, ended: Execution) -> None:
    if ended.state is _SUCCEEDED:
        # The retry of an old dead letter must not hide that a later run has failed.
        if ended.nominal_ms >= recurrence.failed_ms or origin_of(ended) is not Origin.TIMETABLE:
            recurrence.succeeded_ms = store.log_time_ms
            recurrence.failures = 0
            recurrence.failed_ms = 0
    elif has_failed(ended):
        recurrence.failures += 1
        is_recorded = store.level >= feature_levels.YIELDING_BACKFILLS
        if is_recorded and origin_of(ended) is not Origin.TRIGGER:
            recurrence.failed_ms = max(recurrence.failed_ms, time_of(ended))


def _count_from_end(store: Store, recurrence: Recurrence, ended: Execution) -> None:
    """Make a timetable with `after_end` count its interval from now.

    The end of a triggered or replayed run also postpones a planned occurrence that has not begun.
    """
    job = ended.job
    planned = recurrence.live.get(recurrence.planned_ms)
    # A time that was skipped on request and has yet to come must stay where it is.
    if recurrence.ended or recurrence.skipping_ms > store.log_time_ms - recurrence.offset_ms:
        return
    earliest_ms = recurrence.planned_ms
    if planned is not None:
        if planned.token or not ended.token or origin_of(planned) is not Origin.TIMETABLE:
            return
        withdraw(store, planned)
        earliest_ms = recurrence.passed_ms
    if recurrence.immediate_ms:  # this run has taken its place, if it was owed
        recurrence.immediate_ms = NO_IMMEDIATE_RUN
    store.unplan(job)
    now_ms = store.log_time_ms - recurrence.offset_ms
    recurrence.planned_ms = recurrence.passed_ms = max(earliest_ms, now_ms)
    store.plan(job)
    store.touched.append(job)


def _touch_line_of(store: Store, run: Execution, ended: Execution | None) -> None:
    """Mark the run as touched that may get its turn, because another has ended or moved back."""
    backfills = own_line_of(run)
    if backfills is None:
        touch_first_in_line(store, run.job, ended)
    else:
        _give_turn(store, last_leading(backfills, store.level), ended)


def touch_first_in_line(store: Store, job: Job, ended: Execution | None = None) -> None:
    """Mark the first in a job's line as touched, because it may have been blocked until now."""
    # A cancel ends the whole line, and searching it for each occurrence would be quadratic.
    # The level decides because the number of touched records sets the pace of retention.
    is_cancelled = job.state is JobState.CANCELLED and store.level >= feature_levels.LINEAR_CANCEL
    if not is_cancelled or _may_free_other_round(store, job, ended):
        _give_turn(store, first_in_line(job, store.level), ended)
        if job.recurrence is not None and shares_line(job.recurrence, store.level):
            touch_shared_line(store, job.recurrence.rounds)


def _may_free_other_round(store: Store, job: Job, ended: Execution | None) -> bool:
    """Of the runs of a cancelled job that have never begun, only the last to end needs a search."""
    recurrence = job.recurrence
    if recurrence is None or not shares_line(recurrence, store.level):
        return False
    return ended is None or ended.token > 0 or not recurrence.live


def touch_shared_line(store: Store, rounds: list[Job]) -> None:
    """Mark the first in each line of these rounds as touched, after a run may have left it."""
    level = store.level
    has_touched_series = False
    for job in rounds:
        is_series = is_in_series(job, level)
        if has_touched_series and is_series:
            continue  # a name may have thousands of due timers, and they have the same line
        assert job.recurrence is not None
        runs = job.recurrence.live
        if level >= feature_levels.PUNCTUAL_TIMERS and not is_series and len(runs) == 1:
            (only,) = runs.values()
            if only.token:
                # Thousands may await a message, and a search of each one's line would be quadratic.
                store.touched.append(only)
                continue
        first = first_in_line(job, level)
        _give_turn(store, first, None)
        if first is not None and is_series:
            has_touched_series = True


def _give_turn(store: Store, first: Execution | None, ended: Execution | None) -> None:
    if first is not None and first.state is _SCHEDULED:
        store.touched.append(first)
        if first.job.options.deadline_ms:
            tables.begin_turn(store, first, ended)


def request_cancel(store: Store, execution: Execution, why: str = "") -> None:
    """Ask the worker or the workflow that holds an execution to stop."""
    execution.cancel_requested = True
    store.events.of_cancel_request(execution, why)
    store.touched.append(execution)
    if execution.job.options.workflow is not None:
        # No worker holds this run. Its workflow is cancelled at the end of the entry.
        store.workflows.stopping.append((execution, store.scope))
    elif execution.has_extra_state or store.scope:  # it may yet call a child
        table = tables.table_of(store, execution)
        # Those children are cancelled at its end, still within the queues of this API key.
        table.scope = store.scope
        endings.abandon(store, table.children.values(), store.scope)


def finish_cancelled(store: Store, execution: Execution, event: TransitionEvent) -> None:
    """End an execution as cancelled. `event` is what ends its lease, if it has one."""
    event = TransitionEvent.CANCEL if execution.state is _SCHEDULED else event
    finish(store, execution, event, ExecutionState.CANCELLED)
    store.counters.cancelled += 1


def give_up_cleanup(store: Store, execution: Execution, event: TransitionEvent, why: str) -> None:
    """End a cancelled execution whose clean-up has not finished, with a warning."""
    # A missed deadline stays the reason: alerts and replays depend on it.
    if execution.reason not in OVERDUE_REASONS:
        execution.reason = why
    tables.table_of(store, execution).warn(_UNFINISHED_CLEANUP[why])
    finish_cancelled(store, execution, event)


def skip_occurrence(store: Store, execution: Execution, kind: OutcomeKind, reason: str) -> None:
    """Skip a scheduled occurrence, and record that in its reason and in the totals."""
    store.will_change(execution)
    recurrence = execution.job.recurrence
    assert recurrence is not None
    execution.reason = f"{kind.name.lower()}:{reason}"
    finish(store, execution, TransitionEvent.SKIP, _SKIPPED)
    if origin_of(execution) is Origin.TIMETABLE:
        # It was counted as fired when it was planned, and each nominal time counts only once.
        recurrence.fired -= 1
        count_outcomes(store, recurrence, kind, 1)


def skip_as_expired(store: Store, execution: Execution, event: TransitionEvent) -> None:
    """Skip an execution that has expired, or will expire before its next attempt."""
    store.will_change(execution)
    # The expiry of a cancelled execution is the deadline of its clean-up.
    if execution.cancel_requested:
        give_up_cleanup(store, execution, event, CLEANUP_TIMED_OUT)
        return
    execution.reason = EXPIRED
    finish(store, execution, event, _SKIPPED)
    store.counters.skipped_expired += 1
    recurrence = execution.job.recurrence
    if recurrence is not None and origin_of(execution) is Origin.TIMETABLE:
        recurrence.fired -= 1
        count_outcomes(store, recurrence, OutcomeKind.SKIPPED, 1)


def count_outcomes(store: Store, recurrence: Recurrence, kind: OutcomeKind, count: int) -> None:
    """Add nominal times that get no run to the job's and the cluster's totals."""
    if kind is OutcomeKind.COALESCED:
        recurrence.coalesced += count
        store.counters.coalesced += count
    elif kind is OutcomeKind.SKIPPED:
        recurrence.skipped += count
        store.counters.skipped += count
    else:
        assert kind is OutcomeKind.MISSED
        recurrence.missed += count
        store.counters.missed += count


def withdraw(store: Store, execution: Execution) -> None:
    """Remove an occurrence that is not yet due, as if it had never been created."""
    store.will_change(execution)
    job = execution.job
    recurrence = job.recurrence
    executions = job.executions
    assert recurrence is not None
    assert isinstance(executions, Runs)
    counts = store.queues[job.queue]
    _leave(store, execution, counts)
    store.durable.discard_pinned(execution)
    store.durable.discard_paused(execution)
    move(execution, TransitionEvent.WITHDRAW, _SKIPPED)
    store.deadlines.discard(execution)
    counts.total_skipped += 1
    store.counters.withdrawn += 1
    recurrence.made -= 1
    recurrence.fired -= 1
    remove_live(recurrence, execution)
    recurrence.forget_definition(execution.nominal_ms)
    executions.remove(execution)
    store.touched.append(execution)
    store.events.moved(execution, TransitionEvent.WITHDRAW, "")
    if store.level >= feature_levels.WAIT_RULES:
        _wake_waiters(store, execution)
    else:
        waiters.execution_ended(store, execution)


def _leave(store: Store, execution: Execution, counts: QueueCounts) -> None:
    """Take an execution out of the index of the state that it is about to leave."""
    state = execution.state
    if state is _SCHEDULED:
        store.discard_pending(execution)
        store.retrying.pop(execution, None)
        counts.scheduled -= 1
        if execution.table is not None:  # it may be suspended, or keep its key
            tables.end_suspension(store, execution)
            store.durable.keys.discard(execution)
    elif state is _LEASED or state is _RUNNING:
        if execution.table is not None:  # its lease may be idle
            # An idle lease is not counted under its limits, and the lines below subtract it from
            # them.
            idle.set_activity(store, execution, Activity.ACTIVE)
        del store.leased[execution.token]
        if store.limits.size:
            store.limits.set_share(execution.token, None, True)
        counts.leased -= 1
        if execution.job.options is not NO_OPTIONS:
            count_key(counts, execution.job, -1)
            store.durable.keys.discard_lease(execution)
    else:
        assert state is _DEAD, "only a dead execution leaves a terminal state"
        del store.dead[execution]
        store.durable.keys.discard_dead((execution.job.id, execution.nominal_ms))
        store.dead_bytes -= kept_bytes(execution)
        store.memory.dead -= execution.size
        counts.dead_size -= execution.size
        counts.dead -= 1
        execution.finished_ms = 0
        return
    counts.size -= execution.size
    store.memory.jobs -= execution.size
    if store.key_costs.kinds:
        store.key_costs.discard(execution)


def complete_if_idle(store: Store, job: Job) -> None:
    """Complete an active job that has no current or future execution."""
    if is_idle(job):
        job.state = _COMPLETED
        if job.recurrence is not None:
            store.events.of_job(job, EventKind.JOB_COMPLETED)
            if store.level >= feature_levels.SCHEDULE_RECORDS:
                store.ended_schedules.add_last_success(job)
        if job.idempotency_key:
            store.keys.release(job.id)


def free_key_if_idle(store: Store, job: Job) -> None:
    """Release a cancelled job's held idempotency key once its last execution has ended."""
    if job.idempotency_key and is_idle(job):
        store.keys.release(job.id)


def skip_expired(store: Store, operation: SkipExpired) -> list[ItemResult]:
    """Skip each execution that is still scheduled and has expired by log time."""
    return [_skip_if_expired(store, *name) for name in operation.executions]


def _skip_if_expired(store: Store, job_id: int, nominal_ms: int) -> ItemResult:
    execution = store.execution(job_id, nominal_ms)
    if execution is None:
        return ItemResult.UNKNOWN
    if execution.state is not ExecutionState.SCHEDULED or not expires_by(
        execution, store.log_time_ms
    ):
        return ItemResult.STALE
    # No clean-up can run in a paused cluster, so its time is given back when the pause ends.
    if store.holds_cleanup(execution):
        return ItemResult.STALE
    skip_as_expired(store, execution, TransitionEvent.SKIP)
    return ItemResult.ACCEPTED
