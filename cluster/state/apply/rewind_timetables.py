"""The part of `rewind` that brings a recurring job back to the present.

While log time was ahead, the job's timetable passed nominal times that had not come. Those that
were skipped or only planned are taken back, so they run at their time. Those that ran are listed
in `Recurrence.ran_early`, and the timetable makes no second run for them. To the planner the
result looks like the end of an outage, so the job's catch-up rule covers what was really missed.
"""

# Compiled with mypyc.

from typing import Final

from msgspec.structs import replace

from timeball.cluster.state.apply.executions import withdraw
from timeball.cluster.state.apply.timetables import REQUESTED, pause_job
from timeball.cluster.state.indexes.fifo import Fifo
from timeball.cluster.state.model.previous_success import recall_successes
from timeball.cluster.state.model.records import (
    Execution,
    ExecutionState,
    Job,
    JobState,
    Origin,
    OutcomeKind,
    Recurrence,
    Runs,
)
from timeball.cluster.state.model.run_facts import origin_of, time_of
from timeball.cluster.state.model.sizes import kept_bytes
from timeball.cluster.state.model.timetables import outcome_of
from timeball.cluster.state.schema.bounds import HISTORY_KEPT
from timeball.cluster.state.schema.definitions import At, Cron, Every
from timeball.cluster.state.schema.operations import OccurrenceOutcome, PauseJob
from timeball.cluster.state.store import EndedJob, Store

_ANCHOR_SLACK_MS: Final = 10_000
"""A default anchor is read from the leader's clock at most this long before its entry."""


def rewind_timetable(store: Store, job: Job, from_ms: int, forgotten: list[Execution]) -> bool:
    """Rewind one timetable to the store's log time. Returns whether it had ended and goes on.

    Records of skipped occurrences that are taken back are added to `forgotten`.
    """
    recurrence = job.recurrence
    now_ms = store.log_time_ms
    assert recurrence is not None
    present_ms = now_ms - recurrence.offset_ms
    recurrence.skip_to_ms = min(recurrence.skip_to_ms, max(present_ms, 0))
    if recurrence.known_ms:  # the times of its edits may be wrong, and entries are taken back
        recurrence.known_ms = max(now_ms, 1)
        recurrence.former = []
        store.recharge_schedule(job)
    if job.is_deleted or not _went_ahead(recurrence, present_ms):
        return False
    reopened = recurrence.ended
    if reopened and not _reopen(store, job, recurrence):
        return False
    store.unplan(job)
    _move_default_anchors(job, recurrence, now_ms, from_ms)
    resume_ms = _resume_point(store, job, recurrence, present_ms)
    ran = _runs_in_history(store, job, recurrence, resume_ms)
    for execution in store.executions_of(job):
        time_ms = time_of(execution)
        origin = origin_of(execution)
        # A triggered run does not stand for a time of the timetable.
        if time_ms <= resume_ms or origin is Origin.TRIGGER:
            continue
        if execution.token or origin is Origin.BACKFILL:
            ran.append((time_ms, time_ms))
        elif execution.state is ExecutionState.SCHEDULED:
            withdraw(store, execution)
        else:
            # Its record would keep the timetable from creating a run for that time.
            forgotten.append(execution)
    _rewind_history(recurrence, resume_ms)
    recurrence.ran_early = _merged(recurrence.ran_early + ran)
    recurrence.planned_ms = recurrence.passed_ms = resume_ms
    recurrence.skipping_ms = 0
    if recurrence.successes:
        recall_successes(job)
    store.recharge_job(job)
    store.plan(job)
    store.touched.append(job)
    return reopened


def _rewind_history(recurrence: Recurrence, resume_ms: int) -> None:
    """Take back the outcomes after `resume_ms`, except for the times that have fired."""
    for outcome in recurrence.history:
        if outcome.last_ms > resume_ms and outcome.kind != OutcomeKind.FIRED:
            _uncount(recurrence, outcome)
            if outcome.reason == REQUESTED:  # the entry may also cover skips of the past
                recurrence.skips += outcome.count if outcome.first_ms > resume_ms else 1
    recurrence.history = [
        outcome
        for outcome in recurrence.history
        if outcome.last_ms <= resume_ms or outcome.kind == OutcomeKind.FIRED
    ]


def restore_pause(store: Store, job: Job) -> None:
    """Pause a rewound timetable again, if only the wrong time has ended its pause."""
    recurrence = job.recurrence
    if recurrence is not None and recurrence.resumed_ms > store.log_time_ms:
        pause_job(store, PauseJob(job.id, "", recurrence.resumed_ms))


def _went_ahead(recurrence: Recurrence, present_ms: int) -> bool:
    """Return whether the schedule has advanced past its next occurrence after the present."""
    # Every schedule plans one time ahead, so a future `planned_ms` alone shows nothing.
    if recurrence.passed_ms > present_ms:
        return True
    planned = recurrence.live.get(recurrence.planned_ms)
    waits = planned is not None and not planned.token and not recurrence.ended
    return recurrence.planned_ms > present_ms and not (waits or recurrence.skipping_ms)


def _reopen(store: Store, job: Job, recurrence: Recurrence) -> bool:
    """Undo the end of a timetable, unless another job has taken its name or its key since."""
    if recurrence.name in store.names or not store.keys.acquire_again(job.id, store.log_time_ms):
        return False
    job.state = JobState.ACTIVE
    store.reopen_timetable(job, recurrence)
    return True


def _move_default_anchors(job: Job, recurrence: Recurrence, now_ms: int, from_ms: int) -> None:
    """An interval without an anchor counts from the create or edit, which was now or earlier."""
    # The state does not record whether an anchor was given, nor when a job was edited. An anchor
    # close to the create, or to the wrong present, is taken for a default.
    stamps = [job.created_ms, from_ms] if job.version > 1 else [job.created_ms]
    rules: list[Every | Cron | At] = []
    for rule in recurrence.timetable.rules:
        if isinstance(rule, Every) and rule.anchor_ms > now_ms:
            anchor_ms = rule.anchor_ms
            if any(0 <= stamp_ms - anchor_ms <= _ANCHOR_SLACK_MS for stamp_ms in stamps):
                rules.append(replace(rule, anchor_ms=now_ms))
                continue
        rules.append(rule)
    recurrence.follow(replace(recurrence.timetable, rules=tuple(rules)), job.id)


def _resume_point(store: Store, job: Job, recurrence: Recurrence, present_ms: int) -> int:
    """The nominal time after which the timetable goes on.

    It is just before the first time that catch-up dropped because of the jump, but never before a
    past time that has a run.
    """
    resume_ms = present_ms
    last_run_ms = 0
    for outcome in recurrence.history:
        if outcome.kind == OutcomeKind.FIRED and outcome.first_ms <= present_ms:
            last_run_ms = max(last_run_ms, min(outcome.last_ms, present_ms))
        elif outcome.kind != OutcomeKind.FIRED and outcome.last_ms > present_ms:
            resume_ms = min(resume_ms, outcome.first_ms - 1)
    for execution in store.executions_of(job):
        if execution.nominal_ms > present_ms or origin_of(execution) is not Origin.TIMETABLE:
            continue
        if _dropped_by_catch_up(execution) and execution.finished_ms > store.log_time_ms:
            resume_ms = min(resume_ms, execution.nominal_ms - 1)
        else:
            last_run_ms = max(last_run_ms, execution.nominal_ms)
    return max(resume_ms, last_run_ms)


def _dropped_by_catch_up(execution: Execution) -> bool:
    skipped = execution.state is ExecutionState.SKIPPED
    return skipped and outcome_of(execution).kind != OutcomeKind.SKIPPED


def _runs_in_history(
    store: Store, job: Job, recurrence: Recurrence, resume_ms: int
) -> list[tuple[int, int]]:
    """Ranges after `resume_ms` in which every nominal time ran, though no record is kept.

    A history entry joins all runs that were dropped in a row, so it can span times without a run.
    It counts only if it is a single run, or if the job has no such times that it could span.
    """
    # An edit, a truncated history or an earlier repair may each have left gaps that are not known.
    complete = job.version == 1 and len(recurrence.history) < HISTORY_KEPT
    complete = complete and not recurrence.ran_early
    gaps = [(f.first_ms, f.last_ms) for f in recurrence.history if f.kind != OutcomeKind.FIRED]
    gaps += [(one.nominal_ms, one.nominal_ms) for one in store.executions_of(job) if not one.token]
    ranges: list[tuple[int, int]] = []
    for outcome in recurrence.history:
        if outcome.kind == OutcomeKind.FIRED and outcome.last_ms > resume_ms:
            first_ms = max(outcome.first_ms, resume_ms + 1)
            spans = any(first <= outcome.last_ms and first_ms <= last for first, last in gaps)
            ranges.append(
                (first_ms if complete and not spans else outcome.last_ms, outcome.last_ms)
            )
    return ranges


def _merged(ranges: list[tuple[int, int]]) -> list[tuple[int, int]]:
    """The same times as sorted ranges that do not overlap."""
    merged: list[tuple[int, int]] = []
    for first_ms, last_ms in sorted(ranges):
        if merged and first_ms <= merged[-1][1]:
            merged[-1] = (merged[-1][0], max(merged[-1][1], last_ms))
        else:
            merged.append((first_ms, last_ms))
    return merged


def _uncount(recurrence: Recurrence, outcome: OccurrenceOutcome) -> None:
    """Subtract nominal times from the job's totals. The cluster's counters never decrease."""
    if outcome.kind == OutcomeKind.COALESCED:
        recurrence.coalesced -= outcome.count
    elif outcome.kind == OutcomeKind.SKIPPED:
        recurrence.skipped -= outcome.count
    else:
        recurrence.missed -= outcome.count


def forget_skipped(store: Store, forgotten: list[Execution], reopened: list[Job]) -> None:
    """Drop the records that `rewind_timetable` took back, and keep reopened jobs from retention."""
    if not forgotten and not reopened:
        return
    executions = set(forgotten)
    jobs = set(reopened)
    # `finished` has no removal from its middle, so it is rebuilt once for all schedules.
    kept: Fifo[Execution | EndedJob] = Fifo()
    for ended in store.finished:
        if isinstance(ended, EndedJob) and ended.job in jobs:
            store.finished_bytes -= kept_bytes(ended.job)
            store.memory.finished -= ended.job.size
        elif isinstance(ended, Execution) and ended in executions:
            store.finished_bytes -= kept_bytes(ended)
            store.refund(ended)
            _forget(store, ended)
        else:
            kept.append(ended)
    store.finished = kept


def _forget(store: Store, execution: Execution) -> None:
    job = execution.job
    recurrence = job.recurrence
    assert recurrence is not None
    assert isinstance(job.executions, Runs)
    _uncount(recurrence, outcome_of(execution))
    if not _dropped_by_catch_up(execution):  # catch-up already refunded these to `max_runs`
        recurrence.made -= 1
    job.executions.remove(execution)
    recurrence.forget_definition(execution.nominal_ms)
    counts = store.queues[job.queue]
    if execution.state is ExecutionState.SKIPPED:
        counts.skipped -= 1
    else:
        counts.cancelled -= 1
