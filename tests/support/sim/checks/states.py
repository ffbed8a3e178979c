"""Checks timetables, debounced jobs, held keys and clean-ups after each entry, on every node."""

from collections import defaultdict
from collections.abc import Iterator
from typing import Any

from support.sim.checks.entries import unwrapped
from support.sim.clients.base import DEBOUNCED, DURABLE
from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.model.records import Execution, ExecutionState, Job, Origin
from timeball.cluster.state.model.run_facts import is_backfilled, origin_of, time_of
from timeball.cluster.state.schema.defaults import NO_OPTIONS
from timeball.cluster.state.schema.durable import FOREVER_MS
from timeball.cluster.state.schema.operations import (
    NUMBERED_PER_ENTRY,
    BackfillJob,
    PutJob,
    decode_entry,
)

MAY_WAIT = {"skip": 0, "buffer_one": 1, "cancel_running": 1}
"""How many occurrences of a job may wait for one that is active, by its overlap rule."""


def find_violations(
    state: StateMachine,
    index: int,
    entry: bytes,
    touched: list[Any],
    owed_cleanups: dict[tuple[int, int], bool],
) -> Iterator[str]:
    """Return the violations. `touched` are the records changed by the entry at `index`.

    `owed_cleanups` records whether an execution's job had a clean-up when it was asked to stop. A
    later edit of its schedule does not add one.
    """
    yield from _leased_at_a_time(state, index, entry, touched)
    for execution in (one for one in touched if isinstance(one, Execution)):
        identity = execution.job.id, execution.nominal_ms
        if execution.cancel_requested:
            owed_cleanups.setdefault(identity, execution.job.options.cleanup_timeout_ms > 0)
        has_missed = owed_cleanups.get(identity, True) and _has_missed_its_cleanup(execution)
        if has_missed and not _may_get_cleanup_later(execution.job, entry):
            yield f"cleanup: {execution.job.id} was cancelled without one, and without a warning"
        if execution.token // NUMBERED_PER_ENTRY == index and _takes_a_held_key(state, execution):
            yield f"held_key: {execution.job.id} is leased while another execution holds its key"
        if state.execution(execution.job.id, execution.nominal_ms) or execution.finished_ms:
            yield from _ignores_pause_or_deadline(state, index, execution)
    keys = [x.job.options.debounce.key for x in state.leased.values() if x.job.queue == DEBOUNCED]
    if len(keys) > len(set(keys)):
        yield f"debounce_overlap: jobs with the keys {keys} are leased"
    for job in dict.fromkeys(one.job if isinstance(one, Execution) else one for one in touched):
        if job.timetable is not None and job.timetable.after_end and not job.timetable_ended:
            yield from _breaks_after_end(state, job)
        if job.recurrence is not None and job.recurrence.backfills is not None:
            yield from _breaks_backfills(job, index)
        if job.recurrence is not None and job.recurrence.skips:
            own = [e for e in job.recurrence.live.values() if origin_of(e) is Origin.TIMETABLE]
            if any(not e.token and e.due_ms > state.log_time_ms for e in own):
                yield f"skip: {job.id} has planned a run, though it skips its next time"
    for record in touched:
        if isinstance(record, Execution) and _made_in_a_pause(state, record):
            yield (
                f"pause: {record.job.id}-{record.nominal_ms}: due at {record.due_ms}, though its"
                f" timetable is paused at {state.log_time_ms}"
            )
        elif isinstance(record, Job):
            waiting = _waiting(state, record)
            if waiting:
                yield f"overlap: {record.id}: {waiting} wait under {record.timetable.overlap}"


def _breaks_after_end(state: StateMachine, job: Job) -> Iterator[str]:
    """Such a schedule waits only for a run that exists, plans one at a time, and never too soon."""
    recurrence, timetable = job.recurrence, job.timetable
    planned = recurrence.live.get(recurrence.planned_ms)
    if recurrence.moves and not job.timetable_advances and planned is None:
        yield f"after_end: {job.id} waits for the run at {recurrence.planned_ms}, which has ended"
    own = [one for one in recurrence.live.values() if origin_of(one) is Origin.TIMETABLE]
    unbegun = [one for one in own if not one.token]
    if job.version > 1 or not unbegun:  # an edit keeps the runs that are due (reference/cron.md)
        return
    if len(unbegun) > 1:
        yield f"after_end: {job.id} has planned {[one.nominal_ms for one in unbegun]}"
    ended_ms = max((one.finished_ms for one in state.executions_of(job) if one.token), default=0)
    is_early = unbegun[0].due_ms < ended_ms + timetable.rules[0].interval_ms
    if is_early and not timetable.start_ms:  # a `start` times the first run (reference/cron.md)
        yield f"after_end: {job.id} is due at {unbegun[0].due_ms}, after an end at {ended_ms}"


def _breaks_backfills(job: Job, index: int) -> Iterator[str]:
    """The derived lines have exactly the unfinished runs, and a new run's time is not active."""
    backfills, live = job.recurrence.backfills, list(job.recurrence.live.values())
    lined_up = [*backfills.others.values(), *backfills.begun.values(), *backfills.waiting]
    if sorted(x.nominal_ms for x in lined_up) != sorted(x.nominal_ms for x in live):
        yield f"backfill: the lines of {job.id} do not have its unfinished runs"
    times = [time_of(run) for run in live]
    for run in backfills.waiting:
        if run.sequence // NUMBERED_PER_ENTRY == index and times.count(time_of(run)) > 1:
            yield f"backfill: {job.id} has got a second active run for {time_of(run)}"


def _leased_at_a_time(
    state: StateMachine, index: int, entry: bytes, touched: list[Any]
) -> Iterator[str]:
    """Find lines with too many leased executions, the last of them leased by this entry.

    A backfill with `at_once` has a line of its own. Neither an edit nor a new `at_once` ends a run
    that has begun (reference/cron.md), so an entry with one of them is skipped.
    """
    held: dict[tuple[int, int], list[Execution]] = defaultdict(list)
    for execution in state.leased.values():
        recurrence = execution.job.recurrence
        at_once = recurrence.backfills.at_once if is_backfilled(execution) else 0
        if recurrence is not None and (at_once or recurrence.timetable.overlap != "allow"):
            held[execution.job.id, at_once].append(execution)
    for (job_id, at_once), leased in held.items():
        newest = max(execution.token for execution in leased)
        job = leased[0].job
        edited = job.version > 1 and job in touched
        if len(leased) > (at_once or 1) and newest // NUMBERED_PER_ENTRY == index and not edited:
            operations = map(unwrapped, decode_entry(entry).operations)
            if any(isinstance(one, BackfillJob) and one.at_once for one in operations):
                continue
            nominals = sorted(execution.nominal_ms for execution in leased)
            yield f"overlap: {job_id}: {nominals} are leased under {job.timetable.overlap}"


def _ignores_pause_or_deadline(state: StateMachine, index: int, run: Execution) -> Iterator[str]:
    table, now_ms, duration_ms = run.table, state.log_time_ms, run.job.options.deadline_ms
    is_new_lease = run.token // NUMBERED_PER_ENTRY == index
    if is_new_lease and table and table.pause and table.pause.since_ms < now_ms:
        yield f"paused_run: {run.job.id} is leased although it is paused"
    at_ms = ((table and table.deadline_from_ms) or run.nominal_ms) + duration_ms
    # A clean-up may begin after the deadline, and a job's wait for its turn does not count
    # (reference/protocol/jobs.md).
    is_limited = duration_ms > 0 and not (run.cancel_requested or run.finished_ms)
    is_limited = is_limited and at_ms < FOREVER_MS
    if is_limited and is_new_lease and at_ms <= now_ms:
        yield f"job_deadline: {run.job.id} is leased {now_ms - at_ms} ms after its deadline"
    if state.deadlines.times.get(run) != (at_ms if is_limited else None):
        yield f"job_deadline: the index does not have the deadline of {run.job.id}"


def _has_missed_its_cleanup(execution: Execution) -> bool:
    """A clean-up that is skipped leaves a warning (reference/protocol/durable-tasks.md)."""
    table = execution.table
    if execution.state is not ExecutionState.CANCELLED or table is None or not table.checkpoints:
        return False
    if not execution.token:  # a successor or a continuation has a table before it has run
        return False
    is_warned_of = any("clean-up" in text for text in table.warnings)
    return execution.job.options.cleanup_timeout_ms > 0 and not (
        execution.cleans_up or is_warned_of
    )


def _may_get_cleanup_later(job: Job, entry: bytes) -> bool:
    """Whether an entry puts a job with a clean-up, after an operation that may cancel its run."""
    name = job.recurrence and job.recurrence.name
    return any(
        isinstance(put, PutJob)
        and put.name == name
        and (put.job.options or NO_OPTIONS).cleanup_timeout_ms > 0
        for put in map(unwrapped, decode_entry(entry).operations[1:])
    )


def _takes_a_held_key(state: StateMachine, leased: Execution) -> bool:
    """The limit is 1, and only a run at the top holds the key, which its descendants inherit.

    In a full queue, a job without `hold_key` that has begun may pass a holder
    (reference/protocol/durable-tasks.md).
    """
    job, table = leased.job, leased.table
    may_pass = table and table.overdraws and leased.latest.number > 1 and not job.options.hold_key
    if not job.options.concurrency_key or job.queue != DURABLE or may_pass:
        return False
    waiting = state.list_executions(
        queue=DURABLE, state=ExecutionState.SCHEDULED, limit=1_000
    ).items
    holders = [one for one in waiting if one.job.options.hold_key and one.suspended]
    lender = table and table.key_lender
    return any((one.job.id, one.nominal_ms) != lender for one in holders)


def _made_in_a_pause(state: StateMachine, execution: Execution) -> bool:
    """Whether a paused timetable has a future occurrence that no trigger or backfill made."""
    recurrence = execution.job.recurrence
    return (
        recurrence is not None
        and recurrence.paused_ms > 0
        and execution.state is ExecutionState.SCHEDULED
        and not execution.token
        and execution.due_ms > state.log_time_ms
        and origin_of(execution) is Origin.TIMETABLE
        and execution.nominal_ms in recurrence.live
    )


def _waiting(state: StateMachine, job: Job) -> list[int]:
    """Return the nominal times that wait behind another of their job, if there are too many.

    Catch-up runs, and runs that a backfill has delayed, keep their places in line
    (reference/cron.md). The state does not show what waited under an earlier rule, behind a
    backfilled run or before a replay, so such a job is not checked.
    """
    recurrence = job.recurrence
    if recurrence is None or job.version > 1 or recurrence.timetable.overlap not in MAY_WAIT:
        return []
    backfills = recurrence.backfills
    may_delay = backfills is not None and (backfills.begun or backfills.ended)
    if may_delay and recurrence.timetable.overlap != "cancel_running":
        return []
    live = [e for e in recurrence.live.values() if e.due_ms <= state.log_time_ms or e.token]
    live = [e for e in live if not is_backfilled(e)]
    if any(len(e.attempts or ()) != e.attempts_used for e in live):
        return []
    begun = [e for e in live if e.token]
    unbegun = sorted((e for e in live if not e.token), key=lambda e: (e.due_ms, e.sequence))
    triggered = [e for e in unbegun if origin_of(e) is Origin.TRIGGER]
    planned = [e for e in unbegun if origin_of(e) is Origin.TIMETABLE]
    new = [e.nominal_ms for e in triggered] + [
        e.nominal_ms
        for e in planned
        if recurrence.caught_up_ms < e.nominal_ms < recurrence.planned_ms
    ]
    goes_first = not begun and unbegun[:1] and unbegun[0].nominal_ms in new
    waiting = len(new) - bool(goes_first)
    return new if waiting > MAY_WAIT[recurrence.timetable.overlap] else []
