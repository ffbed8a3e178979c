"""Says where an edit of a schedule has another effect than its definition suggests.

An edit keeps the schedule's record, so an old count of runs, immediate run or skip may keep
the new definition from running as written. Every put and update gets its warnings here.
"""

from contextlib import suppress
from typing import Final

from msgspec.structs import replace

from timeball.client import messages
from timeball.client.messages.schedule_list import TASK_OWNER_PREFIX
from timeball.cluster.schedule.calendar_intervals import DAY_MS
from timeball.cluster.schedule.edits import CLOCK_ERROR_MS
from timeball.cluster.schedule.errors import TimetableError
from timeball.cluster.schedule.timetable import first_after, time_after
from timeball.cluster.schedule.zones import zone
from timeball.cluster.state.model.records import Job, Recurrence
from timeball.cluster.state.model.schedule_migration import runs_of
from timeball.cluster.state.model.schedule_records import has_ended
from timeball.cluster.state.model.timetables import is_planned
from timeball.cluster.state.schema.definitions import Every, Timetable, zone_of
from timeball.cluster.wire.timestamps import render_timestamp

_SKIPS_SHOWN: Final = 3
_RECENT_MS = 3_600_000
"""A start within this time is taken for a reading of the clock, perhaps at a program's start."""


def edit_warnings(job: Job | None, new: Timetable | None, now_ms: int) -> list[str]:
    """Return the warnings of giving a job this timetable. The job may be a finished one's copy."""
    if job is None or job.recurrence is None or new is None:
        return []
    record = job.recurrence
    # Programs repeat their puts at every start, and one that changes no time is no edit.
    if new == record.timetable and not record.ended:
        return []
    obstacles = (
        _used_runs(job, record, new, now_ms) or _spent_immediate_run(job, record, new, now_ms),
        _moved_skips(record, new, now_ms),
    )
    name = repr(record.name) if record.name else f"job {job.id}"
    return [f"schedule: {name} {text}" for text in obstacles if text]


def _used_runs(job: Job, record: Recurrence, new: Timetable, now_ms: int) -> str:
    runs = runs_of(record) if record.ended else record.made
    planned = record.live.get(record.planned_ms)
    if planned is not None and is_planned(planned, now_ms):  # the edit withdraws it
        runs -= 1
    if not (new.max_runs and runs > 0):
        return ""
    if new.max_runs <= runs:
        effect = "will not run again"
    elif record.ended and has_ended(job, now_ms):  # the put looks like a create
        effect = f"has only {new.max_runs - runs} of its runs left"
    else:
        return ""
    return (
        f"{effect}, because its earlier runs ({runs}) count towards `max_runs` "
        f"({new.max_runs}). {_new_round(job)}"
    )


def _spent_immediate_run(job: Job, record: Recurrence, new: Timetable, now_ms: int) -> str:
    """A finished schedule is not listed, so a put that takes it up looks like a create."""
    if not (record.ended and new.immediately):
        return ""
    why = "has the same `start`" if has_ended(job, now_ms) else "comes before its `until`"
    return (
        f"continues its earlier round, because this put {why}, so `immediately` starts no run. "
        f"{_new_round(job)}. To continue without this warning, leave `immediately` out"
    )


def _new_round(job: Job) -> str:
    owner = messages.owner_of(job.options.tags)
    if owner and not owner.startswith(TASK_OWNER_PREFIX):  # a file or code cannot delete and put
        return "To begin a new round, give the schedule another name"
    return "To begin a new round, call `delete_schedule` or cancel its job, and put it again"


def _moved_skips(record: Recurrence, new: Timetable, now_ms: int) -> str:
    """Skips are a count. They keep their meaning if they, and the run after, keep their days."""
    if not record.skips:
        return ""
    # Jitter delays every run by this offset, so this is the nominal time that is due now.
    present_ms = now_ms - record.offset_ms
    former = replace(record.timetable, until_ms=0)
    from_ms = record.passed_ms if record.after_end else min(record.planned_ms, present_ms)
    before = _times_from(former, from_ms, record.skips + 1)
    keeps_last_end = record.after_end and new.after_end
    if (record.ended or record.after_end) and not keeps_last_end:  # it has missed no time
        from_ms = present_ms
    after = _times_from(new, from_ms, record.skips + 1)
    skipped = [time_ms for time_ms in after[: record.skips] if time_ms > present_ms]
    pairs = zip(before, after, strict=False)
    if not skipped or all(_day(former, old_ms) == _day(new, new_ms) for old_ms, new_ms in pairs):
        return ""
    times = ", ".join(map(render_timestamp, skipped[:_SKIPS_SHOWN]))
    if len(skipped) > _SKIPS_SHOWN:
        times += f" and {len(skipped) - _SKIPS_SHOWN} more"
    return (
        f"keeps its skips, which now leave out {times}. To undo them, call `unskip`, or run "
        "`timeball schedule unskip`"
    )


def _times_from(timetable: Timetable, after_ms: int, count: int) -> list[int]:
    times: list[int] = []
    with suppress(TimetableError):  # a parked schedule must be editable
        while len(times) < count and (next_ms := time_after(timetable, after_ms)) is not None:
            times.append(next_ms)
            after_ms = next_ms
    return times


def _day(timetable: Timetable, time_ms: int) -> int:
    """Return the number of a time's day in the timetable's zone."""
    offset_s = zone(timetable.time_zone or "UTC").offset(time_ms // 1_000)
    return (time_ms + offset_s * 1_000) // DAY_MS


def zone_warnings(former: Timetable | None, new: Timetable | None) -> list[str]:
    """Warn if a put, which states the whole definition, lets a schedule fall back to UTC."""
    if former is None or new is None:
        return []
    zones = _zones(former)
    if not zones or "UTC" in zones or _zones(new) != {"UTC"}:
        return []
    return [
        f"schedule.time_zone: this moves the schedule from {', '.join(sorted(zones))} to UTC, "
        "the default. To keep the time zone, set the schedule again with it"
    ]


def _zones(timetable: Timetable) -> set[str]:
    return set(filter(None, map(zone_of, timetable.rules)))


def start_warning(former: Timetable, new: Timetable, now_ms: int) -> str:
    """Warn of a new `start`, or return "". The first rule of `new` is an unanchored interval."""
    rule = new.rules[0]
    start_ms = new.start_ms
    assert isinstance(rule, Every)
    if start_ms in (0, former.start_ms) or start_ms > now_ms + CLOCK_ERROR_MS or new.after_end:
        return ""
    is_recent = start_ms >= now_ms - _RECENT_MS
    # An interval in a time zone counts from its start, so a `start` of "now" may move its runs by
    # accident. Any other keeps its anchor, so a past `start` does not move them.
    if zone_of(rule):
        before = _next_time(former, now_ms)
        after = _next_time(new, now_ms)
        if is_recent and new.immediately and before and after and before != after:
            return (
                f"this moves the next run from {before} to {after}, and `immediately` does not run"
                " again. To keep the date, leave `start` out or repeat the first one"
            )
    elif not is_recent and (start_ms - rule.anchor_ms) % rule.interval_ms:
        return (
            "a past start does not move an existing interval, which still counts from "
            f"{render_timestamp(rule.anchor_ms)}. To move it, give this time as `anchor`"
        )
    return ""


def _next_time(timetable: Timetable, now_ms: int) -> str:
    # A parked schedule must stay editable, so a failure only costs the warning.
    with suppress(TimetableError):
        next_ms = first_after(replace(timetable, until_ms=0), now_ms)
        if next_ms is not None and not timetable.after_end:
            return render_timestamp(next_ms)
    return ""
