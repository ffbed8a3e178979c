"""A schedule's record: what an edit keeps, and which put takes it up after its job has finished.

The record is the job's `Recurrence`, and the anchor in its timetable (see `schedule.edits`). A job
finishes when no run lies ahead, which may be before its schedule ends. `EndedSchedules` then keeps
the record. The reference states the rules, under "The life of a schedule".
"""

from typing import Final

from timeball.cluster.state.model import schedule_migration as migration
from timeball.cluster.state.model.records import NO_IMMEDIATE_RUN, Job, Recurrence
from timeball.cluster.state.schema import bounds
from timeball.cluster.state.schema.defaults import NO_OPTIONS
from timeball.cluster.state.schema.definitions import At, NewJob, Options, Timetable
from timeball.cluster.state.schema.feature_levels import ENDED_PAUSES
from timeball.cluster.state.schema.operations import CarriedRecord

_OWNER_TAG: Final = "managed-by:"


def owner_tag(options: Options) -> str:
    """Return the tag that names a job's owner; "" if it has none."""
    return next((tag for tag in options.tags if tag.startswith(_OWNER_TAG)), "")


def has_ended(finished: Job, now_ms: int) -> bool:
    """Return whether the schedule of a finished job has ended, or only waits for its `until`."""
    record = finished.recurrence
    assert record is not None
    timetable = record.timetable
    # Without an `until` (0), a job finishes only when its schedule ends. With one, an edit may have
    # left no run before it, and a put until then is still an edit.
    return (
        timetable.until_ms < now_ms
        or 0 < timetable.max_runs <= record.made
        or all(type(x) is At and x.times_ms[-1] <= timetable.until_ms for x in timetable.rules)
    )


def ends_at_put(job: Job, new: NewJob, now_ms: int, level: int) -> bool:
    """Return whether a put finds a schedule that only its pause has kept from ending.

    Such a job stays until then, so that a resume can still catch up on its times.
    """
    record = job.recurrence
    if record is None or not record.paused_ms or level < ENDED_PAUSES:
        return False
    options = new.options or NO_OPTIONS
    if options.put is None and owner_tag(options):
        return False  # it comes from code or a file, and a deploy never undoes a pause
    timetable = record.timetable
    return 0 < timetable.until_ms < now_ms or all(
        type(rule) is At and rule.times_ms[-1] < now_ms for rule in timetable.rules
    )


def needs_delete(finished: Job, now_ms: int) -> bool:
    """Return whether an identical put, which does nothing, may be meant as another round."""
    timetable = finished.timetable
    assert timetable is not None
    # A definition with a start or fixed times names one round, so its repeat is only a retry.
    is_dated = timetable.start_ms or all(type(rule) is At for rule in timetable.rules)
    return not is_dated and has_ended(finished, now_ms)


def takes_up(new: NewJob, finished: Job, now_ms: int, own_job: int) -> bool:
    """Return whether a put edits the schedule of a finished job, or else begins a new round.

    `own_job` is as in `PutJob`.
    """
    options = new.options or NO_OPTIONS
    former = finished.timetable
    assert former is not None
    assert new.timetable is not None
    owners = {owner_tag(options), owner_tag(finished.options)} - {""}
    # Another owner, or a put in another queue, must not inherit this record's runs and pause. A
    # task's own job is exempt, because the task's name or queue may have changed.
    if finished.id != own_job and (len(owners) > 1 or new.queue != finished.queue):
        return False
    if not has_ended(finished, now_ms):
        return True
    start_ms = new.timetable.start_ms
    # After the end, only a `put_schedule` with the same start is the same schedule, so that its
    # earlier runs still count. Level 18 may have stored that start 1 ms later.
    starts = former.start_ms, migration.from_level_18(former, start_ms).start_ms
    return options.put is not None and start_ms > 0 and start_ms in starts


def copy_record(source: Recurrence, target: Recurrence) -> None:
    """Copy what outlives a job. The source has no planned run, and owes no immediate one."""
    target.planned_ms = source.planned_ms
    if source.after_end and source.planned_ms:  # the end of the last run, less the job's jitter
        target.planned_ms += source.offset_ms - target.offset_ms
    target.passed_ms = target.planned_ms
    if source.ran_early:
        target.ran_early = list(source.ran_early)
    target.made = migration.runs_of(source)
    target.immediate_ms = NO_IMMEDIATE_RUN
    target.paused_ms = source.paused_ms
    target.pause_reason = source.pause_reason
    target.resume_ms = source.resume_ms
    target.skips = source.skips
    # No earlier run follows, so only the latest success can be a run's previous one.
    target.successes = source.successes[-1:]


def from_carried(carried: CarriedRecord, timetable: Timetable, now_ms: int) -> Recurrence | None:
    """Return the record that a new job takes up; None if it exceeds the limits."""
    is_valid = (
        0 <= carried.runs <= bounds.MAX_SETTING
        and 0 <= carried.skips <= bounds.MAX_SKIPS
        and 0 <= carried.succeeded_ms <= bounds.MAX_TIME_MS
        and 0 <= carried.resume_ms <= bounds.MAX_TIME_MS
    )
    if not is_valid:
        return None
    record = Recurrence(timetable, now_ms, carried.runs)
    record.skips = carried.skips
    if carried.succeeded_ms:
        record.successes = [min(carried.succeeded_ms, now_ms)]
    if carried.is_paused:
        record.paused_ms = max(now_ms, 1)
        record.pause_reason = carried.pause_reason[: bounds.MAX_REASON_CHARS]
        record.resume_ms = carried.resume_ms
    return record


def rewind_record(record: Recurrence, now_ms: int) -> None:
    """Bring a finished job's record back to the present. Its last success does not run again."""
    record.planned_ms = record.passed_ms = min(record.planned_ms, now_ms)
    if record.successes and (ran_ms := record.successes[-1]) > now_ms:
        record.ran_early = sorted([*record.ran_early, (ran_ms, ran_ms)])
        record.successes = []


def go_on_from(record: Recurrence, now_ms: int, *, keeps_last_end: bool) -> None:
    """Move a record that is taken up to the present: it has missed no time while it had none."""
    # A schedule with `after_end` counts its interval from the last run's end, so it keeps that.
    if not (keeps_last_end and record.planned_ms):
        record.planned_ms = max(record.planned_ms, now_ms - record.offset_ms)
    record.passed_ms = record.planned_ms
