"""Operations on recurring jobs: advance, pause, resume, skip, park and trigger.

The overlap rule is applied to each occurrence once, in the step at its due time. A step's entry
therefore never has a log time earlier than the time at which the leader planned it, even if the
clock is set back in between.

An edit increases the job's version, and executions that have been leased keep their definition.
Executions that retention removes are added to the job's history, so `explain` does not depend on
how long they are kept. See decision 0018.
"""

# Compiled with mypyc.

from typing import Final

from msgspec.structs import astuple
from mypy_extensions import mypyc_attr

from timeball.cluster.state.apply import budget
from timeball.cluster.state.apply.durable import waiters
from timeball.cluster.state.apply.executions import (
    add_execution,
    complete_if_idle,
    count_outcomes,
    skip_occurrence,
    withdraw,
)
from timeball.cluster.state.apply.overlap import apply_overlap_rule, line_up
from timeball.cluster.state.indexes.dedup import RememberedRequest
from timeball.cluster.state.model.backfills import affects_health
from timeball.cluster.state.model.events import EventKind
from timeball.cluster.state.model.records import (
    Backfills,
    Execution,
    ExecutionState,
    Job,
    JobState,
    Origin,
    OutcomeKind,
    Recurrence,
    Runs,
)
from timeball.cluster.state.model.run_facts import origin_of
from timeball.cluster.state.model.schedule_history import record_outcome, record_return
from timeball.cluster.state.model.sizes import EXECUTION_BYTES
from timeball.cluster.state.model.task_schedules import FAILURE
from timeball.cluster.state.model.timetables import is_planned
from timeball.cluster.state.schema import bounds, feature_levels
from timeball.cluster.state.schema.create_result import Created, CreateStatus
from timeball.cluster.state.schema.operations import (
    Adjustment,
    AdjustTimetables,
    Advance,
    AdvanceTimetables,
    OccurrenceOutcome,
    ParkTimetables,
    PauseJob,
    ResumeJob,
    SkipNext,
    TriggerJob,
    Unskip,
)
from timeball.cluster.state.schema.results import (
    AdvanceResult,
    Changed,
    ChangeStatus,
    Triggered,
    TriggerStatus,
)
from timeball.cluster.state.store import Store

REQUESTED: Final = "requested"
"""Why `SkipNext` skipped a time."""
QUEUE_FULL: Final = "queue_full"
"""Why an occurrence was skipped when earlier ones of its job were waiting in a full queue."""
_WAITING_IN_FULL_QUEUE: Final = 100
_SCHEDULED: Final = ExecutionState.SCHEDULED
_MOVED: Final = AdvanceResult.MOVED
_KINDS: Final = frozenset({OutcomeKind.COALESCED, OutcomeKind.SKIPPED, OutcomeKind.MISSED})
"""The outcomes that a planner may record."""

BURST_S: Final = 10
"""The budget of catch-up runs holds this many seconds' worth of runs."""


@mypyc_attr(acyclic=True)
class _Step:
    """The fields of an `Advance`, which compiled code reads much faster here."""

    def __init__(self, advance: Advance) -> None:
        job, version, after_ms, nominals, planned_ms, outcomes, pending, caught_up, ended = astuple(
            advance
        )
        self.job: int = job
        self.version: int = version
        self.after_ms: int = after_ms
        self.nominals: list[int] = list(nominals)
        self.planned_ms: int = planned_ms
        self.outcomes: list[OccurrenceOutcome] = list(outcomes)
        self.pending: OccurrenceOutcome | None = pending
        self.caught_up: int = caught_up
        self.ended: bool = ended


def advance_timetables(store: Store, operation: AdvanceTimetables) -> list[AdvanceResult]:
    """Advance each timetable that is still at the version and time that the planner saw."""
    return [_advance(store, _Step(item)) for item in operation.items]


def _advance(store: Store, item: _Step) -> AdvanceResult:
    job = store.job_to_change(item.job)
    recurrence = None if job is None else job.recurrence
    if job is None or recurrence is None or not recurrence.moves or recurrence.awaits_end:
        return AdvanceResult.STALE
    if (item.version, item.after_ms) != (job.version, recurrence.planned_ms):
        return AdvanceResult.STALE
    if not _is_valid_advance(item):
        return AdvanceResult.INVALID
    if item.caught_up:
        if item.caught_up > catch_up_available(store, store.log_time_ms):
            return AdvanceResult.NO_BUDGET
        _spend_catch_up(store, item.caught_up)
        store.counters.caught_up += item.caught_up
    store.unplan(job)
    # The last nominal time is normally the planned one, which has yet to come.
    passed_ms = item.nominals[-2] if len(item.nominals) > 1 else item.after_ms
    for outcome in item.outcomes:
        passed_ms = max(passed_ms, outcome.last_ms)
    recurrence.passed_ms = min(passed_ms, item.planned_ms)
    recurrence.planned_ms = item.planned_ms
    if recurrence.skips:
        _use_skips(recurrence, item)
    store.plan(job)
    came_due = _create_occurrences(store, job, item)
    if item.outcomes:
        _record_outcomes(store, job, recurrence, item)
    if recurrence.backfills is not None and store.level >= feature_levels.YIELDING_BACKFILLS:
        _pass_backfills(store, job, recurrence.backfills, item.after_ms, came_due=came_due)
    if item.caught_up and store.level >= feature_levels.WAITING_CATCH_UP:
        line_up(store, recurrence, came_due)
    else:
        for execution in came_due:
            apply_overlap_rule(store, execution)
    if recurrence.failures and budget.is_full_of_failures(store, job.queue):
        _skip_failing(store, recurrence, came_due)
    elif len(recurrence.live) > 2:  # more than the one that is due, and the next
        _skip_if_full(store, recurrence, came_due)
    store.touched.append(job)
    if item.ended:
        _end(store, job)
    return _MOVED


def _pass_backfills(
    store: Store, job: Job, backfills: Backfills, passed_ms: int, came_due: list[Execution]
) -> None:
    """Put the runs of a step ahead of a backfill, whose last time is then not the latest."""
    # A waiting worker gets the planned run before the step, which then does not list it as due.
    has_run = store.execution(job.id, passed_ms) is not None
    if came_due or (has_run and passed_ms > backfills.latest_ms):
        backfills.latest_ms = 0
    if backfills.waiting:
        store.touched.extend(came_due)


def _end(store: Store, job: Job) -> None:
    store.end_timetable(job)
    waiters.review_times(store, job)
    if store.level >= feature_levels.ENDED_SCHEDULES:
        store.ended_schedules.remember(job, store.level, store.log_time_ms)
    complete_if_idle(store, job)


def _record_outcomes(store: Store, job: Job, recurrence: Recurrence, item: _Step) -> None:
    for outcome in item.outcomes:
        kind = OutcomeKind(outcome.kind)
        count_outcomes(store, recurrence, kind, outcome.count)
        store.events.of_outcome(
            job, kind, outcome.count, outcome.first_ms, outcome.last_ms, outcome.reason
        )
        record_outcome(job, outcome, store.level, store.log_time_ms)
    store.recharge_schedule(job)


def _use_skips(recurrence: Recurrence, item: _Step) -> None:
    """Take the first times out of a step. A time that has no run anyway uses up a skip too."""
    if recurrence.skipping_ms:
        item.outcomes.insert(0, _skipped_on_request(recurrence.skipping_ms))
        recurrence.skipping_ms = 0
    recurrence.skips = max(recurrence.skips - sum([one.count for one in item.outcomes]), 0)
    while recurrence.skips and item.nominals:
        nominal_ms = item.nominals.pop(0)
        if nominal_ms == item.planned_ms:
            recurrence.skipping_ms = nominal_ms
        else:
            item.outcomes.append(_skipped_on_request(nominal_ms))
            recurrence.skips -= 1


def _skipped_on_request(nominal_ms: int) -> OccurrenceOutcome:
    return OccurrenceOutcome(nominal_ms, nominal_ms, 1, OutcomeKind.SKIPPED, REQUESTED)


def _skip_failing(store: Store, recurrence: Recurrence, came_due: list[Execution]) -> None:
    """Stop a schedule that keeps failing from filling the cluster with dead letters."""
    # The planned run is skipped now, because a waiting worker gets it before the next step.
    planned = recurrence.live.get(recurrence.planned_ms)
    for execution in came_due if planned is None else [*came_due, planned]:
        is_new = execution.state is _SCHEDULED and not execution.token
        if is_new and origin_of(execution) is Origin.TIMETABLE:
            skip_occurrence(store, execution, OutcomeKind.SKIPPED, QUEUE_FULL)


def _skip_if_full(store: Store, recurrence: Recurrence, came_due: list[Execution]) -> None:
    """Stop a schedule whose occurrences are not being run from filling the cluster."""
    for execution in reversed(came_due):
        # Beyond the whole budget, a schedule keeps only a due run and its next one.
        allowed = _WAITING_IN_FULL_QUEUE if store.memory.fits(0) else 2
        if _own_run_count(store, recurrence) <= allowed:
            return
        if budget.refusal(store, execution.job.queue, 1, EXECUTION_BYTES) is None:
            return
        if execution.state is _SCHEDULED:
            skip_occurrence(store, execution, OutcomeKind.SKIPPED, QUEUE_FULL)


def _own_run_count(store: Store, recurrence: Recurrence) -> int:
    """Count the unfinished runs, except the backfilled ones, which must cause no skip."""
    if recurrence.backfills is None or store.level < feature_levels.YIELDING_BACKFILLS:
        return len(recurrence.live)
    return len(recurrence.backfills.others)


def _create_occurrences(store: Store, job: Job, item: _Step) -> list[Execution]:
    """Create a step's occurrences. Returns those that are due, including the planned one."""
    recurrence = job.recurrence
    executions = job.executions
    assert recurrence is not None
    assert isinstance(executions, Runs)
    made: list[Execution] = []
    pending = executions.get(item.after_ms)
    is_backfill = bool(recurrence.asked) and recurrence.asked.get(item.after_ms) is Origin.BACKFILL
    if is_backfill and store.level >= feature_levels.PROTECTED_BACKFILLS:
        pending = None  # a backfill made it before the timetable did: no rule may skip it
    if pending is not None and pending.state is _SCHEDULED and not pending.token:
        if item.pending is not None:
            # The catch-up rule has dropped it, so it does not count toward `max_runs`.
            skip_occurrence(store, pending, OutcomeKind(item.pending.kind), item.pending.reason)
            recurrence.made -= 1
        else:
            made.append(pending)
            if item.outcomes or item.caught_up:
                store.touched.append(pending)  # it may have been blocked until now
    for nominal_ms in item.nominals:
        if recurrence.ran_early and _ran_early(recurrence, nominal_ms):
            continue
        recurrence.made += 1
        recurrence.fired += 1
        # A backfill in a pause may have run the time, and that run may have left memory.
        if recurrence.backfills is not None and nominal_ms in recurrence.backfills.ended:
            continue
        present = executions.get(nominal_ms)
        if present is None:
            due_ms = min(nominal_ms + recurrence.offset_ms, bounds.MAX_TIME_MS)
            sequence = store.number_occurrence()
            made.append(add_execution(store, job, nominal_ms, due_ms, sequence))
        elif origin_of(present) is Origin.TRIGGER:  # triggered in the same millisecond
            # A job has one execution per nominal time, so the triggered run becomes the
            # timetable's.
            del recurrence.asked[nominal_ms]
            is_skipped = present.state is ExecutionState.SKIPPED
            if is_skipped and store.level >= feature_levels.OVERLAP_WITH_TRIGGERS:
                recurrence.fired -= 1
                count_outcomes(store, recurrence, OutcomeKind.SKIPPED, 1)
    return [execution for execution in made if execution.due_ms <= store.log_time_ms]


def _ran_early(recurrence: Recurrence, nominal_ms: int) -> bool:
    """Whether a nominal time has had its run already. Earlier ranges are dropped."""
    if recurrence.after_end:  # no time of it comes twice
        return False
    ranges = recurrence.ran_early
    while ranges and ranges[0][1] < nominal_ms:
        del ranges[0]
    return bool(ranges) and ranges[0][0] <= nominal_ms


def _is_valid_advance(item: _Step) -> bool:
    if len(item.nominals) > bounds.MAX_OCCURRENCES_PER_ADVANCE or len(item.outcomes) > 8:
        return False
    latest_ms = item.after_ms
    for nominal_ms in item.nominals:
        if nominal_ms <= latest_ms:
            return False
        latest_ms = nominal_ms
    outcomes = item.outcomes if item.pending is None else [*item.outcomes, item.pending]
    # A step that does not advance could be applied twice, because its condition would still hold.
    moves = item.planned_ms > item.after_ms or item.ended
    return (
        moves
        and latest_ms <= item.planned_ms <= bounds.MAX_TIME_MS
        and 0 <= item.caught_up <= len(item.nominals) + 1
        and all(_is_valid_outcome(outcome) for outcome in outcomes)
    )


def _is_valid_outcome(outcome: OccurrenceOutcome) -> bool:
    return (
        outcome.kind in _KINDS
        and 0 < outcome.count <= bounds.MAX_SETTING
        and 0 <= outcome.first_ms <= outcome.last_ms <= bounds.MAX_TIME_MS
        and len(outcome.reason) <= bounds.MAX_REASON_CHARS
    )


def reset_to_present(store: Store, recurrence: Recurrence, offset_ms: int) -> None:
    """Withdraw the occurrence that is not yet due, and move the planned time back to log time.

    `offset_ms` is the jitter offset from now on. No nominal time that has been due is planned
    again, but the withdrawn one may be. With `after_end`, it moves back to the previous run's end.
    """
    if _withdraw_planned(store, recurrence):
        recurrence.skipping_ms = 0
        before_ms = min(recurrence.planned_ms - 1, store.log_time_ms - offset_ms)
        if recurrence.after_end:
            before_ms = 0
        recurrence.planned_ms = max(recurrence.passed_ms, before_ms)


def _withdraw_planned(store: Store, recurrence: Recurrence) -> bool:
    """Return whether the planned time has yet to come, and if so withdraw its occurrence."""
    pending = recurrence.live.get(recurrence.planned_ms)
    if pending is not None and is_planned(pending, store.log_time_ms):
        withdraw(store, pending)
        return True
    return recurrence.skipping_ms > max(store.log_time_ms - recurrence.offset_ms, 0)


def skip_next(store: Store, operation: SkipNext) -> Changed:
    """Give a timetable's next time no run, or the one after those that are skipped already."""
    job = store.job_to_change(operation.job)
    found = find_timetable(job)
    if isinstance(found, ChangeStatus):
        return Changed(found)
    assert job is not None
    # A past time that the planner has yet to handle would use up the skip.
    if _is_behind(store, job) or not found.moves or found.skips >= bounds.MAX_SKIPS:
        return Changed(ChangeStatus.OUTDATED, job.id, job.version)
    if operation.seen is not None and not _is_as_seen(store, job, found, operation.seen):
        return Changed(ChangeStatus.OUTDATED, job.id, job.version)
    store.unplan(job)
    if _withdraw_planned(store, found):
        found.skipping_ms = found.planned_ms
    found.skips += 1
    store.plan(job)
    store.touched.append(job)
    store.events.of_job(job, EventKind.JOB_UPDATED)
    return Changed(ChangeStatus.CHANGED, job.id, job.version)


def _is_behind(store: Store, job: Job) -> bool:
    return job.timetable_advances and job.next_advance_ms <= store.log_time_ms


def _is_as_seen(store: Store, job: Job, recurrence: Recurrence, seen: tuple[int, int, int]) -> bool:
    """Return whether a skip would still leave out the time that the leader saw as the next."""
    if seen != (job.version, recurrence.planned_ms, recurrence.skips):
        return False
    planned = recurrence.live.get(recurrence.planned_ms)
    # Once the planned run is leased, a first skip would fall on the time after it.
    return recurrence.skips > 0 or (planned is not None and is_planned(planned, store.log_time_ms))


def unskip(store: Store, operation: Unskip) -> Changed:
    """Take back a timetable's skips. The planner then plans the first of their times again."""
    job = store.job_to_change(operation.job)
    found = find_timetable(job)
    if isinstance(found, ChangeStatus):
        return Changed(found)
    assert job is not None
    if not found.skips:
        return Changed(ChangeStatus.UNCHANGED, job.id, job.version)
    if _is_behind(store, job):
        return Changed(ChangeStatus.OUTDATED, job.id, job.version)
    store.unplan(job)
    if found.skipping_ms:
        reset_to_present(store, found, found.offset_ms)
    # A skipped time that passed just before a pause has yet to get its outcome.
    found.skips = 1 if found.skipping_ms else 0
    store.plan(job)
    store.touched.append(job)
    store.events.of_job(job, EventKind.JOB_UPDATED)
    return Changed(ChangeStatus.CHANGED, job.id, job.version)


def adjust_timetables(store: Store, operation: AdjustTimetables) -> list[AdvanceResult]:
    """End pauses that have run out, and move planned times whose zone has new rules."""
    return [_adjust(store, item) for item in operation.items]


def _adjust(store: Store, item: Adjustment) -> AdvanceResult:
    job = store.job_to_change(item.job)
    recurrence = None if job is None else job.recurrence
    if job is None or recurrence is None or not job.timetable_advances:
        return AdvanceResult.STALE
    if (item.version, item.after_ms) != (job.version, recurrence.planned_ms):
        return AdvanceResult.STALE
    if 0 < recurrence.resume_ms <= store.log_time_ms:
        recurrence.skip_to_ms = recurrence.resume_ms - 1
        # A repair of log time restores the pause from this, if a wrong clock has ended it.
        recurrence.resumed_ms = recurrence.resume_ms
        _resume(store, job, recurrence)
    elif recurrence.moves and _may_move_planned(store, recurrence, item.to_ms):
        _move_planned(store, job, recurrence, item.to_ms)
    else:
        return AdvanceResult.STALE
    return _MOVED


def _may_move_planned(store: Store, recurrence: Recurrence, to_ms: int) -> bool:
    if to_ms >= recurrence.planned_ms:
        return recurrence.planned_ms < to_ms <= bounds.MAX_TIME_MS
    return store.level >= feature_levels.EARLIER_ZONE_TIMES and to_ms > max(recurrence.passed_ms, 0)


def _move_planned(store: Store, job: Job, recurrence: Recurrence, to_ms: int) -> None:
    """Replace the planned time. If its run has begun, the new time gets none."""
    assert isinstance(job.executions, Runs)
    pending = recurrence.live.get(recurrence.planned_ms)
    store.unplan(job)
    recurrence.planned_ms = to_ms
    store.plan(job)
    store.touched.append(job)
    if recurrence.skipping_ms:
        recurrence.skipping_ms = to_ms
    elif pending is not None and not pending.token and origin_of(pending) is Origin.TIMETABLE:
        withdraw(store, pending)
        _create_occurrences(store, job, _Step(Advance(job.id, job.version, -1, (to_ms,), to_ms)))


def _touch_unstarted(store: Store, recurrence: Recurrence) -> None:
    """Mark never-leased occurrences as touched, because they may now be blocked or unblocked."""
    for execution in recurrence.live.values():
        if execution.state is _SCHEDULED and not execution.token:
            store.touched.append(execution)


def pause_job(store: Store, operation: PauseJob) -> Changed:
    """Pause a timetable, or change when its pause ends."""
    job = store.job_to_change(operation.job)
    found = find_timetable(job)
    if isinstance(found, ChangeStatus):
        return Changed(found)
    assert job is not None
    if not 0 <= operation.until_ms <= bounds.MAX_TIME_MS:
        return Changed(ChangeStatus.INVALID, job.id, job.version)
    if found.paused_ms and found.resume_ms == operation.until_ms:
        return Changed(ChangeStatus.UNCHANGED, job.id, job.version)
    _pause(store, job, found, operation.reason[: bounds.MAX_REASON_CHARS], operation.until_ms)
    return Changed(ChangeStatus.CHANGED, job.id, job.version)


def _pause(store: Store, job: Job, recurrence: Recurrence, reason: str, until_ms: int = 0) -> None:
    store.unplan(job)
    reset_to_present(store, recurrence, recurrence.offset_ms)
    # The time is at least 1, because 0 means that it is not paused.
    recurrence.paused_ms = recurrence.paused_ms or max(store.log_time_ms, 1)
    recurrence.pause_reason = reason or recurrence.pause_reason
    recurrence.resume_ms = until_ms
    recurrence.resumed_ms = 0
    store.plan(job)
    store.touched.append(job)
    store.events.of_job(job, EventKind.JOB_PAUSED, reason)
    _touch_unstarted(store, recurrence)


def died(store: Store, execution: Execution) -> None:
    """Pause the job of an execution that has died or is overdue, if it has `pause_on_failure`."""
    job = execution.job
    recurrence = job.recurrence
    if recurrence is None or not recurrence.timetable.pause_on_failure:
        return
    if not affects_health(execution, store.level):
        return
    # A timed pause becomes a lasting one. A stopped schedule must not return without the pause.
    if recurrence.moves or job.timetable_advances or (recurrence.stopped and not recurrence.ended):
        _pause(store, job, recurrence, FAILURE)


def resume_job(store: Store, operation: ResumeJob) -> Changed:
    """Resume a paused or parked timetable."""
    job = store.job_to_change(operation.job)
    found = find_timetable(job)
    if isinstance(found, ChangeStatus):
        return Changed(found)
    assert job is not None
    if found.moves:
        return Changed(ChangeStatus.UNCHANGED, job.id, job.version)
    if found.paused_ms and not operation.catch_up:
        # The planner skips the times up to this one. Those that were only parked are left to the
        # catch-up rule.
        found.skip_to_ms = max(store.log_time_ms - found.offset_ms, 0)
    _resume(store, job, found)
    return Changed(ChangeStatus.CHANGED, job.id, job.version)


def _resume(store: Store, job: Job, recurrence: Recurrence) -> None:
    store.unplan(job)
    recurrence.paused_ms = recurrence.resume_ms = 0
    recurrence.pause_reason = recurrence.parked = ""
    store.plan(job)
    store.touched.append(job)
    store.events.of_job(job, EventKind.JOB_RESUMED)


def end_paused(store: Store, job: Job) -> None:
    """End a paused timetable that has no time left. Its pause and its skips end with it."""
    recurrence = job.recurrence
    assert recurrence is not None
    _resume(store, job, recurrence)
    recurrence.skips = 0
    recurrence.skipping_ms = 0
    _end(store, job)


def end_stop(store: Store, job: Job) -> None:
    """Let a schedule go on, if it is stopped; see `schedule_stops`."""
    record = job.recurrence
    if record is None or not record.stopped:
        return
    store.unplan(job)
    record.stopped = ""
    if store.level < feature_levels.PROVEN_STOPS:
        record.skip_to_ms = max(store.log_time_ms - record.offset_ms, 0)
    if store.level >= feature_levels.RECORDED_STOPS:
        record_return(record, store.log_time_ms - record.offset_ms)
        store.recharge_schedule(job)
    store.plan(job)
    store.touched.append(job)
    store.events.of_job(job, EventKind.JOB_UPDATED)


def find_timetable(job: Job | None) -> Recurrence | ChangeStatus:
    """Return a job's timetable state, or the reason why it cannot be changed."""
    if job is None:
        return ChangeStatus.UNKNOWN
    if job.recurrence is None:
        return ChangeStatus.NOT_RECURRING
    return ChangeStatus.ENDED if job.recurrence.ended else job.recurrence


def park_timetables(store: Store, operation: ParkTimetables) -> list[bool]:
    """Park timetables that the leader cannot evaluate."""
    return [_park(store, *item) for item in operation.items]


def _park(store: Store, job_id: int, version: int, why: str) -> bool:
    job = store.job_to_change(job_id)
    recurrence = None if job is None else job.recurrence
    # An edit since the leader's attempt may have repaired the timetable.
    if job is None or recurrence is None or job.version != version or not recurrence.moves:
        return False
    store.unplan(job)
    recurrence.parked = why[: bounds.MAX_REASON_CHARS] or "unknown"
    store.plan(job)
    store.touched.append(job)
    store.events.of_job(job, EventKind.JOB_PARKED, recurrence.parked)
    _touch_unstarted(store, recurrence)
    return True


def trigger_job(store: Store, operation: TriggerJob) -> Triggered:
    """Create one extra occurrence, due now."""
    request_id = operation.request_id
    if request_id:
        known = store.requests.find(request_id, store.log_time_ms, store.settings.request_memory_ms)
        if known is not None:
            # Creates and triggers share one cache of request ids.
            first = known.answer()[0] if known.of_trigger else None  # a create may have no jobs
            if first is None or first.job != operation.job:
                return Triggered(TriggerStatus.KEY_REUSED)
            store.counters.duplicates += 1
            return Triggered(TriggerStatus.DUPLICATE, first.nominal_ms)
    job = store.job_to_change(operation.job)
    if job is None or len(request_id) > bounds.MAX_KEY_CHARS:
        return Triggered(TriggerStatus.UNKNOWN)
    recurrence = job.recurrence
    if recurrence is None:
        return Triggered(TriggerStatus.NOT_RECURRING)
    if job.state is not JobState.ACTIVE:
        return Triggered(TriggerStatus.ENDED)
    if store.backlog >= store.settings.max_pending:
        return Triggered(TriggerStatus.FULL)
    refusal = budget.refusal(store, job.queue, 1, EXECUTION_BYTES)
    if refusal is not None:
        return Triggered(TriggerStatus[refusal.name])
    assert isinstance(job.executions, Runs)
    # The nominal time identifies an execution, so each trigger needs one of its own. After a clock
    # was ahead, log time stands still, perhaps until the previous run has left memory.
    nominal_ms = max(store.log_time_ms, recurrence.triggered_ms + 1)
    while nominal_ms in job.executions:
        nominal_ms += 1
    if store.level >= feature_levels.DISTINCT_TRIGGERS:
        recurrence.triggered_ms = nominal_ms
    recurrence.set_origin(nominal_ms, Origin.TRIGGER)
    execution = add_execution(store, job, nominal_ms, nominal_ms, store.number_occurrence())
    apply_overlap_rule(store, execution)
    if request_id:
        answer = [Created(CreateStatus.CREATED, job.id, nominal_ms)]
        store.requests.add(RememberedRequest(request_id, store.log_time_ms, answer, True))
    skipped = execution.state is ExecutionState.SKIPPED
    status = TriggerStatus.SKIPPED if skipped else TriggerStatus.CREATED
    return Triggered(status, nominal_ms)


def catch_up_available(store: Store, now_ms: int) -> int:
    """Return how many catch-up runs are allowed now. A rate of 0 means no limit.

    This cluster-wide limit prevents a flood after a long outage. It is a token bucket that refills
    with log time, stored as one number: the time at which it will be full again (the generic cell
    rate algorithm of ITU-T I.371, in its virtual scheduling form).
    """
    rate = store.settings.catch_up_per_s
    if not rate:
        return store.settings.max_pending
    owed_us = max(store.catch_up_us - now_ms * 1_000, 0)
    return max(BURST_S * rate - -(-owed_us * rate // 1_000_000), 0)


def _spend_catch_up(store: Store, runs: int) -> None:
    """Charge the budget for `runs` catch-up runs."""
    rate = store.settings.catch_up_per_s
    if rate and runs:
        now_us = store.log_time_ms * 1_000
        store.catch_up_us = max(store.catch_up_us, now_us) + -(-runs * 1_000_000 // rate)
