"""Deletes finished records: by age, count and total size, or on request.

Retention runs as part of every entry, by log time and in small steps. Every node therefore
removes the same records at the same entry, and no entry stalls.

While the state takes more than half of its memory budget, each kind of record is also cut down to
its part of the budget. The parts add up to about that half, so they cannot keep new work out.

A directory gives retention a smaller budget, so that only a backlog makes it large.

What recognises a repeat does not give way, or a job would run twice. An idempotency key lasts for
its window, and a request id at least while its client may retry. The queue's new work is refused
instead. An operator can then shorten the window of the keys that exist.
"""

# Compiled with mypyc.

from typing import Final

from timeball.cluster.state.apply import notification_counts
from timeball.cluster.state.indexes.memory import AUDIT_PART, REQUESTS_PART
from timeball.cluster.state.model.backfills import trim_ended
from timeball.cluster.state.model.events import EventKind
from timeball.cluster.state.model.records import (
    NO_EXECUTIONS,
    Execution,
    ExecutionState,
    Job,
    JobState,
    Runs,
)
from timeball.cluster.state.model.run_facts import run_details
from timeball.cluster.state.model.schedule_history import record_outcome
from timeball.cluster.state.model.sizes import kept_bytes
from timeball.cluster.state.model.timetables import outcome_of
from timeball.cluster.state.model.workflows import RESET, Workflow, workflow_id_of
from timeball.cluster.state.schema.bounds import (
    INSTRUCTION_KEPT_MS,
    MAX_SETTING,
    MAX_TIME_MS,
    RETRIED_MS,
    TRIM_STEP,
)
from timeball.cluster.state.schema.defaults import NO_OPTIONS
from timeball.cluster.state.schema.feature_levels import (
    CANCELLED_STEPS,
    ENDED_GO_FIRST,
    FORGOTTEN_KEYS,
    KEPT_DEAD_LETTERS,
    LASTING_KEYS,
    QUEUE_SHARES,
    RESUMED_OVERDUE,
    SEPARATE_DEAD_RUNS,
    WAITING_RUNS,
)
from timeball.cluster.state.schema.named_limits import MAX_USES
from timeball.cluster.state.store import EndedJob, Store

RETENTION: Final = "retention"
"""The event reason for a dead execution that retention removed."""
_FINISHED_PART: Final = 16
_CLAIMS_PART: Final = 32
_ENDED_SCHEDULES_PART: Final = 32
_RECEIPTS_PART: Final = 32
_KEYS_PART: Final = 8
_DEAD_PART: Final = 8
"""Each kind may always keep the budget divided by this."""
_SUCCEEDED: Final = ExecutionState.SUCCEEDED
_DEAD: Final = ExecutionState.DEAD
_ACTIVE: Final = JobState.ACTIVE


def trim(store: Store) -> None:
    """Remove a bounded number of records of each kind that exceed a retention limit.

    The bound grows with the records that the entry touched, so retention keeps up at any rate.
    """
    settings = store.settings
    now_ms = store.log_time_ms
    steps = TRIM_STEP + len(store.touched)
    settle_finished(store)
    _trim_finished(store, steps)
    _trim_dead(store, steps)
    max_keys = store.keys.windowed if store.level >= LASTING_KEYS else settings.idempotency_keys
    _count_forgotten_keys(store, store.keys.trim(now_ms, max_keys, steps))
    window_ms = settings.request_memory_ms
    needed_ms = _requests_needed_ms(store, now_ms)
    store.requests.trim(now_ms, window_ms, settings.request_memory, steps, needed_ms)
    store.claims.trim(now_ms, settings.claim_memory_ms, settings.claim_memory, steps)
    store.receipts.trim(now_ms, window_ms, settings.request_memory, steps, needed_ms)
    if store.limits.size:
        store.limits.trim(now_ms, MAX_USES * steps)
    if store.audit.size:
        store.audit.trim(now_ms, store.memory.limit // AUDIT_PART, steps, store.level)
    if store.instructions:
        _trim_instructions(store, steps)
    store.count_other_bytes()
    if store.keys.windowed and _can_cut_keys_short(store, now_ms):
        default_ms = settings.idempotency_window_ms
        store.keys.cut_short(now_ms, default_ms, settings.idempotency_max_window_ms, steps)
        store.count_other_bytes()
    if store.memory.used > store.memory.retention_limit:
        _trim_to_budget(store, steps)


def _are_keys_in_the_way(store: Store) -> bool:
    memory = store.memory
    return memory.used > memory.pressure_limit or memory.are_many_keys(store.keys.size)


def _can_cut_keys_short(store: Store, now_ms: int) -> bool:
    """Whether memory is scarce, and keys are older than a window that was shortened since."""
    if store.level < QUEUE_SHARES or not _are_keys_in_the_way(store):
        return False
    default_ms = store.settings.idempotency_window_ms
    return store.keys.has_overlong(now_ms, default_ms, store.settings.idempotency_max_window_ms)


def key_limits_ms(store: Store) -> tuple[int, int]:
    """Return how long packed keys may stay with the default window, and with their own."""
    if not _are_keys_in_the_way(store):
        return MAX_SETTING, MAX_SETTING
    return store.settings.idempotency_window_ms, store.settings.idempotency_max_window_ms


def _requests_needed_ms(store: Store, now_ms: int) -> int:
    """Return the time after which request ids must stay, because their clients may retry."""
    # Writes such as a cancel are never refused, so only this bounds their receipts.
    if store.level < LASTING_KEYS or not store.memory.fits(0):
        return MAX_TIME_MS
    return now_ms - RETRIED_MS


def frees_needed_room(store: Store, now_ms: int) -> bool:
    """Return whether memory is scarce, and an entry at `now_ms` would free keys or requests."""
    memory = store.memory
    is_short = memory.used > memory.pressure_limit
    if _are_keys_in_the_way(store) and store.keys.has_expired(now_ms):
        return True
    if _can_cut_keys_short(store, now_ms):
        return True
    needed_ms = _requests_needed_ms(store, now_ms)
    return is_short and (
        store.requests.can_shrink(memory.retention_budget // REQUESTS_PART, needed_ms)
        or store.receipts.can_shrink(memory.retention_budget // _RECEIPTS_PART, needed_ms)
    )


def _count_forgotten_keys(store: Store, count: int) -> None:
    """Below `LASTING_KEYS`, keys leave early, and the state records that."""
    store.counters.keys_forgotten += count
    if count and store.level >= FORGOTTEN_KEYS:
        store.keys.forgotten_ms = store.log_time_ms


def settle_finished(store: Store) -> None:
    """Take the executions that this entry has reopened out of `Store.finished`."""
    if store.no_longer_finished:
        store.finished = store.finished.without(store.no_longer_finished)
        store.no_longer_finished = []


def delete_finished(store: Store, records: list[Execution | EndedJob]) -> None:
    """Delete records from anywhere in `Store.finished`. This copies the rest of it."""
    if records:
        store.finished = store.finished.without(records)
        _drop(store, records)


def allowed_bytes(store: Store, size: int, part: int) -> int:
    """Return how far a kind of record that takes `size` bytes must shrink for the budget."""
    memory = store.memory
    return max(memory.retention_budget // part, size - (memory.used - memory.retention_limit))


def _trim_to_budget(store: Store, steps: int) -> None:
    """Remove what is missed least first. The archive keeps the executions."""
    memory = store.memory
    allowed = allowed_bytes(store, memory.finished, _FINISHED_PART)
    for _ in range(min(steps, len(store.finished))):
        if memory.finished <= allowed:
            break
        _drop(store, [store.finished.take()])
    if has_spare_schedules(store) and _trim_ended_schedules(store, steps):
        return  # the next entry sees whether that was enough
    # Each kind is followed by a new count, so that the next gives up only what is still needed.
    store.claims.shrink(allowed_bytes(store, store.claims.size, _CLAIMS_PART), steps)
    store.count_other_bytes()
    needed_ms = _requests_needed_ms(store, store.log_time_ms)
    store.receipts.shrink(
        allowed_bytes(store, store.receipts.size, _RECEIPTS_PART), steps, needed_ms
    )
    store.count_other_bytes()
    store.requests.shrink(
        allowed_bytes(store, store.requests.size, REQUESTS_PART), steps, needed_ms
    )
    store.count_other_bytes()
    allowed = allowed_bytes(store, memory.dead, _DEAD_PART)
    for _ in range(min(steps, len(store.dead))):
        if memory.dead <= allowed or keeps_all_dead(store) or _is_about_to_resume(store):
            break
        _remove_oldest_dead(store)
    if store.level >= LASTING_KEYS:
        return
    excess = memory.used - memory.pressure_limit
    allowed = max(memory.limit // _KEYS_PART, store.keys.size - excess)
    _count_forgotten_keys(store, store.keys.shrink(allowed, steps))
    store.count_other_bytes()
    if store.level < ENDED_GO_FIRST:
        _trim_ended_schedules(store, steps)


def keeps_all_dead(store: Store) -> bool:
    """Return whether memory may have the only copy of dead letters; see `leader_settings`."""
    return store.settings.keep_dead == MAX_SETTING and store.level >= KEPT_DEAD_LETTERS


def has_spare_schedules(store: Store) -> bool:
    """Return whether ended schedules exceed their part. Nothing else limits them."""
    part = store.memory.retention_budget // _ENDED_SCHEDULES_PART
    return store.level >= ENDED_GO_FIRST and store.ended_schedules.size > part


def _trim_ended_schedules(store: Store, steps: int) -> bool:
    """Return whether any was removed, and more can follow."""
    ended = store.ended_schedules
    size = store.ended_schedules.size
    ended.shrink(allowed_bytes(store, size, _ENDED_SCHEDULES_PART), steps, store.log_time_ms)
    store.count_other_bytes()
    return ended.size < size and has_spare_schedules(store)


def _trim_finished(store: Store, steps: int) -> None:
    finished = store.finished
    settings = store.settings
    newest_gone_ms = store.log_time_ms - settings.keep_finished_ms
    too_many = min(max(len(finished) - settings.keep_finished, 0), steps)
    _drop(store, finished.take_many(too_many))
    for _ in range(min(steps - too_many, len(finished))):
        if (
            store.finished_bytes <= settings.keep_finished_bytes
            and finished.oldest.finished_ms > newest_gone_ms
        ):
            return
        _drop(store, [finished.take()])


def _drop(store: Store, records: list[Execution | EndedJob]) -> None:
    for ended in records:
        store.finished_bytes -= kept_bytes(ended if isinstance(ended, Execution) else ended.job)
    for ended in records:
        if isinstance(ended, Execution):
            _drop_execution(store, ended)
        else:
            store.memory.finished -= ended.job.size
            _drop_job(store, ended.job)


def _trim_instructions(store: Store, steps: int) -> None:
    instructions = store.instructions
    newest_gone_ms = store.log_time_ms - INSTRUCTION_KEPT_MS
    for _ in range(min(steps, len(instructions))):
        worker = next(iter(instructions))
        if instructions[worker][1] > newest_gone_ms:
            return
        del instructions[worker]


def _trim_dead(store: Store, steps: int) -> None:
    dead = store.dead
    settings = store.settings
    for _ in range(min(steps, len(dead))):
        if len(dead) <= settings.keep_dead and store.dead_bytes <= settings.keep_dead_bytes:
            return
        if _is_about_to_resume(store):
            return
        _remove_oldest_dead(store)


def _remove_oldest_dead(store: Store) -> None:
    """A durable step that a waiting run will resume becomes the newest dead letter instead."""
    oldest = next(iter(store.dead))
    # Only a step with a table has checkpoints to lose. Any other can run again as a new job.
    step = store.workflows.steps_by_job.get(oldest.job.id) if oldest.has_extra_state else None
    if step is None or not is_awaited_by_run(store, step[0].workflow):
        expire_dead(store, oldest)
        return
    store.will_change(oldest)
    oldest.finished_ms = store.log_time_ms  # dead letters are in this order
    store.dead.move_to_end(oldest)


def expire_dead(store: Store, execution: Execution) -> None:
    """Delete a dead execution for retention. The archive decides for itself."""
    # A child's death may still be uncounted, because its parent might have handled it.
    if store.notification_rules:
        notification_counts.leaves_memory(store, execution)
    delete_dead(store, execution, RETENTION)


def will_resume(store: Store, dead: Execution) -> bool:
    """Return whether a dead letter is a durable step that a retry of its workflow will resume."""
    step = store.workflows.steps_by_job.get(dead.job.id) if dead.has_extra_state else None
    if step is None:
        return False
    return _is_being_reset(step[0].workflow) or is_awaited_by_run(store, step[0].workflow)


def is_awaited_by_run(store: Store, workflow: Workflow) -> bool:
    """Return whether an ended workflow's occurrence was replayed, and waits to resume it."""
    started_by = workflow.started_by
    if started_by is None or store.level < WAITING_RUNS:
        return False
    run = store.execution(started_by[0], started_by[1])
    if run is None or run.state is not ExecutionState.SCHEDULED:
        return False
    return workflow_id_of(run) == workflow.id


def _is_about_to_resume(store: Store) -> bool:
    """Whether the oldest dead letter is a durable step that a retry has not reached yet."""
    oldest = next(iter(store.dead))
    step = store.workflows.steps_by_job.get(oldest.job.id) if oldest.has_extra_state else None
    return step is not None and _is_being_reset(step[0].workflow)


def _is_being_reset(workflow: Workflow) -> bool:
    return RESET in [task[0] for task in workflow.agenda]


def delete_dead(store: Store, execution: Execution, reason: str) -> None:
    """Delete a dead execution. Its concurrency key stays held; see `dead_letters.purge_dead`."""
    store.events.of_execution(execution, EventKind.PURGED, why=reason)
    del store.dead[execution]
    store.dead_bytes -= kept_bytes(execution)
    _drop_execution(store, execution)


def _drop_execution(store: Store, execution: Execution) -> None:
    """Delete a terminal execution that has been removed from `finished` or `dead`.

    An ended job is deleted with its last execution. Job and execution refer to each other and
    are invisible to the garbage collector, so the cycle is broken here.
    """
    if store.dump is not None:
        store.dump.keep_execution(execution)
    job = execution.job
    counts = store.queues[job.queue]
    state = execution.state
    if state is _DEAD:
        store.memory.dead -= execution.size
        counts.dead_size -= execution.size
    else:
        store.memory.finished -= execution.size
    if state is _SUCCEEDED:
        counts.succeeded -= 1
    elif state is _DEAD:
        counts.dead -= 1
    elif state is ExecutionState.SKIPPED:
        counts.skipped -= 1
    else:
        counts.cancelled -= 1
    executions = job.executions
    recurrence = job.recurrence
    if recurrence is None:
        job.executions = executions = NO_EXECUTIONS
    else:
        assert isinstance(executions, Runs)
        executions.remove(execution)
        # The archive reads the entry's results afterwards, and may not have stored this run yet.
        store.deleted_runs[execution] = run_details(execution)
        recurrence.forget_definition(execution.nominal_ms)
        recurrence.forget_previous(execution.nominal_ms)
        # The history has only the timetable's own times, not triggered or backfilled runs.
        if not recurrence.asked or recurrence.asked.pop(execution.nominal_ms, None) is None:
            # A range could not tell whether a replayed run within it is one of those it counts.
            merge = state is not _DEAD or store.level < SEPARATE_DEAD_RUNS
            record_outcome(job, outcome_of(execution), store.level, store.log_time_ms, merge)
            store.recharge_schedule(job)
        if recurrence.backfills is not None:
            trim_ended(recurrence.backfills, execution, executions)
            store.recharge_schedule(job)
    if not executions and job.state is not _ACTIVE:
        is_cancelled_durable = state is ExecutionState.CANCELLED and execution.table is not None
        _drop_job(store, job, is_cancelled_durable)


def _drop_job(store: Store, job: Job, is_cancelled_durable: bool = False) -> None:
    """Delete an ended job that has no execution."""
    assert not job.executions
    assert job.state is not _ACTIVE
    if store.dump is not None:
        store.dump.keep_job(job)
    if job.idempotency_key and (key := store.keys.kept(job.id)) is not None:
        # The archive stores the key with a dead letter, whose replay must hold it again.
        store.keys.of_deleted[job.id] = key
        store.keys.drop(job.id)
    # A retry of its workflow finds its checkpoints in the archive only while it is the step's job.
    stays_linked = is_cancelled_durable and store.level >= CANCELLED_STEPS
    if store.workflows.steps_by_job and not stays_linked:
        store.workflows.job_dropped(job.id, store.level >= RESUMED_OVERDUE)
    store.jobs.remove(job)
    counts = store.queues[job.queue]
    counts.jobs -= 1
    if job.options is not NO_OPTIONS:
        counts.count_options(job.options, -1)
    store.drop_if_empty(counts)
