"""Sets log time back to the present, after wrong clocks have moved it ahead.

A timestamp later than the present was written by a wrong clock, and the event happened at the
present or before. So every such timestamp becomes the present. That keeps their order, and it
ends no delay, backoff, key window or retention period early: these start again. Absolute times that
a user gave are unchanged, and so is the identity of every execution.

Every log time that is stored in the state must be handled here, in its feature's `rewind`, or in
the `rewind` method of its record, which the archive uses too.
"""

# Compiled with mypyc.

from typing import Any

from msgspec.structs import replace

from timeball.cluster.state.apply import waits
from timeball.cluster.state.apply.durable.tables import start_deadline
from timeball.cluster.state.apply.rewind_timetables import (
    forget_skipped,
    restore_pause,
    rewind_timetable,
)
from timeball.cluster.state.indexes.deadlines import counts_from_ms
from timeball.cluster.state.indexes.dedup import DedupCache
from timeball.cluster.state.model.long_lines import forget_order
from timeball.cluster.state.model.records import AT_INSTANT, Execution, ExecutionState, Job
from timeball.cluster.state.schema.bounds import MAX_TIME_MS
from timeball.cluster.state.schema.operations import RewindLogTime
from timeball.cluster.state.store import Store


def rewind_log_time(store: Store, operation: RewindLogTime) -> int:
    """Apply the operation. Returns the milliseconds by which log time went back."""
    from_ms = store.log_time_ms
    now_ms = operation.to_ms
    if not 0 < now_ms < from_ms:
        return 0
    if store.dump is not None:
        # Any record may change below, so a snapshot in progress first reads all that it still
        # needs.
        store.dump.read_ahead()
    store.log_time_ms = now_ms
    # Keys come first, because a schedule that is reopened below looks its key up.
    store.keys.rewind(now_ms)
    forgotten: list[Execution] = []
    reopened: list[Job] = []
    for job in list(store.jobs.newest_first()):
        if job.recurrence is not None and rewind_timetable(store, job, from_ms, forgotten):
            reopened.append(job)
        for execution in store.executions_of(job):
            _rewind_execution(store, execution, from_ms)
        # This follows the steps above, which need the wrong creation time to recognise delays.
        job.rewind(now_ms)
        restore_pause(store, job)
        # It may no longer be due.
        store.count_for_tenant(job, -1)
        store.count_for_tenant(job, 1)
    forget_skipped(store, forgotten, reopened)
    for ended in store.finished:
        ended.finished_ms = min(ended.finished_ms, now_ms)
    _rewind_workflows(store)
    _rewind_the_rest(store, from_ms)
    return from_ms - now_ms


def rewind_one_shot(store: Store, job: Job, from_ms: int) -> None:
    """Repair a job that was packed. Doing so twice changes nothing more."""
    for execution in store.executions_of(job):
        _rewind_execution(store, execution, from_ms)
    job.rewind(store.log_time_ms)


def _rewind_execution(store: Store, execution: Execution, from_ms: int) -> None:
    now_ms = store.log_time_ms
    job = execution.job
    delay_ms = _delay_while_ahead(execution, now_ms, from_ms)
    table = execution.table
    turn_ms = 0 if table is None else table.expiry_from_ms
    is_delayed = turn_ms > now_ms and turn_ms == execution.due_ms and not execution.token
    if execution.due_ms > now_ms:
        due_ms = min(execution.due_ms, _due_ms(execution, now_ms, delay_ms))
        if execution.table is not None and execution.table.cleanup is not None:
            due_ms = min(due_ms, now_ms + execution.table.cleanup.timeout_ms)
        if execution.state is ExecutionState.SCHEDULED and due_ms != execution.due_ms:
            store.discard_pending(execution)
            execution.due_ms = due_ms
            store.add_pending(execution)
            store.touched.append(execution)
        execution.due_ms = due_ms
        forget_order(job)
    options = job.options
    next_ms = max(execution.due_ms, now_ms)
    if delay_ms >= 0 and execution.suspended and not execution.token:
        next_ms = now_ms + delay_ms  # it has no due time while it waits for its predecessor
    has_turn = turn_ms > 0 or waits.delays_expiry(store, execution)
    if delay_ms >= 0 and options.expires_after_ms and not has_turn:  # the nominal time stays
        by_ms = min(next_ms + options.expires_after_ms, MAX_TIME_MS)
        job.options = replace(options, expires_ms=min(options.expires_ms or by_ms, by_ms))
    # The deadline's start is read first, because `rewind` would cut one that rightly lies ahead.
    began_ms = counts_from_ms(execution)
    execution.rewind(now_ms)
    if table is not None and is_delayed:  # its expiry still counts from its due time
        table.expiry_from_ms = next_ms
    start_deadline(store, execution, min(began_ms, now_ms if execution.token else next_ms))


def _delay_while_ahead(execution: Execution, now_ms: int, from_ms: int) -> int:
    """The delay of a one-shot job, if it was counted from a log time after the present; else -1."""
    job = execution.job
    if job.recurrence is not None or job.delay_ms == AT_INSTANT:
        return -1
    if job.delay_ms >= 0:
        return job.delay_ms if execution.nominal_ms - job.delay_ms > now_ms else -1
    if job.options.debounce is not None:  # its last submit was no later than the present
        return job.options.debounce.delay_ms
    # Feature level 1 did not record whether a delay or a timestamp was given. A time counts as a
    # delay if it is closer to the wrong log time than that log time is to the present.
    since_ms = from_ms if job.version > 1 and execution.nominal_ms >= from_ms else job.created_ms
    delay_ms = execution.nominal_ms - since_ms
    return delay_ms if since_ms > now_ms and 0 <= delay_ms < from_ms - now_ms else -1


def _due_ms(execution: Execution, now_ms: int, delay_ms: int) -> int:
    """When an execution is due by the corrected time; its attempts are not corrected yet."""
    job = execution.job
    recurrence = execution.job.recurrence
    if execution.suspended and not execution.token:
        return execution.due_ms  # it waits for the job that had its key
    if not execution.token:
        if recurrence is not None and execution.nominal_ms in recurrence.asked:
            return now_ms  # a trigger or a backfill
        return now_ms + delay_ms if delay_ms >= 0 else execution.due_ms
    if execution.state is not ExecutionState.SCHEDULED:
        return now_ms  # a lease, a release and a replay all wait for the due time
    table = execution.table
    if table is not None and execution.resumes:
        if table.waiting_for:
            table.rewind(now_ms)
            return table.resumes_ms(table.waiting_for, now_ms)
        ahead_ms = max(execution.latest.finished_ms - now_ms, 0)
        return execution.due_ms - ahead_ms if table.suspended else now_ms
    # A job that was delivered early and then returned waits for its original time.
    first_ms = execution.nominal_ms if job.recurrence is None and delay_ms < 0 else now_ms
    failed_ms = execution.latest.finished_ms
    if not execution.attempts_used:  # released or replayed: no backoff
        return max(first_ms, now_ms)
    return max(first_ms, execution.due_ms - max(failed_ms - now_ms, 0))


def _rewind_workflows(store: Store) -> None:
    now_ms = store.log_time_ms
    drafts = store.workflows.drafts
    for graph_id, since_ms in drafts.items():
        drafts[graph_id] = min(since_ms, now_ms)
    for workflow in store.workflows.by_id.values():
        workflow.rewind(now_ms)


def _rewind_the_rest(store: Store, from_ms: int) -> None:
    now_ms = store.log_time_ms
    caches: tuple[DedupCache[Any], ...] = (store.requests, store.claims, store.receipts)
    # A record with a future time would block eviction, which stops at the first young one.
    for cache in caches:
        for remembered in cache:
            remembered.since_ms = min(remembered.since_ms, now_ms)
    for queue in store.configured.values():
        queue.paused_ms = min(queue.paused_ms, now_ms)
        if queue.meter is not None:
            queue.meter.rewind(now_ms)
    # The budget of catch-up runs keeps what it owed, but not the wrong time at which it is full.
    owed_us = max(store.catch_up_us - from_ms * 1_000, 0)
    store.catch_up_us = min(store.catch_up_us, now_ms * 1_000 + owed_us)
