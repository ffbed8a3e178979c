"""Decides the timetable that a definition stands for, given the one that it replaces.

Two facts of a timetable belong to the schedule's record and not to its definition: the anchor of
each interval, and whether its `start` only meant the present.

An interval runs at its *anchor* and at each multiple after it. A program may put its definition
again at every deploy, with the present as `start`. That must not add or lose a run.
"""

from collections.abc import Collection
from contextlib import suppress
from typing import Final

from msgspec.structs import replace

from timeball.cluster.schedule.errors import TimetableError
from timeball.cluster.schedule.timetable import first_after
from timeball.cluster.state.model.schedule_migration import from_level_18, to_level_18
from timeball.cluster.state.schema.definitions import Every, Interval, Timetable, zone_of

CLOCK_ERROR_MS: Final = 10_000
"""How far a caller's clock may differ from the leader's."""
_MIN_LONG_INTERVAL_MS: Final = 60_000
"""From this interval on, two runs within `CLOCK_ERROR_MS` are not what the caller means."""


def edited(
    stored: Timetable | None, new: Timetable, unanchored: Collection[int], now_ms: int
) -> Timetable:
    """Return the timetable to store in place of `stored`, which is None for a new schedule.

    `new` is the valid definition, and `unanchored` has the places of its intervals that state no
    anchor. An edit that changes nothing returns an equal timetable.
    """
    rule = new.rules[0]
    # Only an `Interval` can have `immediately`, and it is always its timetable's only rule.
    if not isinstance(rule, Interval):
        return _anchored(
            former=stored, new=new, unanchored=unanchored, now_ms=now_ms, past_ms=now_ms
        )
    start_ms = new.start_ms or rule.anchor_ms
    # Feature level 18 cannot store `begins_ms`, so it has moved the start itself by 1 ms.
    former = stored and from_level_18(stored, start_ms)
    is_kept = former is not None and start_ms == _start_of(former)
    # A start on one of the former times is taken as meant, however close it is to the present.
    is_now = _may_mean_now(rule, start_ms, now_ms) and not _has_time(former, start_ms)
    new = _anchored(former, new, unanchored, now_ms, past_ms=max(now_ms, start_ms if is_now else 0))
    begins_ms = new.start_ms
    if is_now and not is_kept and (former is not None or start_ms > now_ms):
        if _has_time(new, start_ms):
            # `begins_ms` is the lower bound of the times. This drops the run at the start, and
            # leaves `start_ms` as it was given, so that the next put compares equal.
            begins_ms = start_ms + 1
        elif former is not None:
            # The caller's clock may lead, which must not cost a run that was about to come.
            begins_ms = min(start_ms, max(now_ms, former.begins_ms))
    # A later edit must not bring back the run that an earlier one has dropped.
    if former is not None and former.begins_ms != former.start_ms:
        if is_kept:
            begins_ms = former.begins_ms
        elif former.begins_ms > now_ms - new.jitter_ms:  # the former start is not due yet
            begins_ms = max(begins_ms, former.begins_ms)
    new = new.beginning_at(begins_ms)
    # A definition that level 18 has stored in its own form must not count as changed.
    return stored if stored is not None and to_level_18(new) == stored else new


def _start_of(timetable: Timetable) -> int:
    rule = timetable.rules[0]
    return timetable.start_ms or (rule.anchor_ms if isinstance(rule, Every) else 0)


def _may_mean_now(rule: Interval, start_ms: int, now_ms: int) -> bool:
    """A start that may mean "now" gets no run: the record's one immediate run stands for it."""
    is_long = not 0 < rule.interval_ms < _MIN_LONG_INTERVAL_MS
    return rule.immediately and is_long and abs(start_ms - now_ms) <= CLOCK_ERROR_MS


def _has_time(timetable: Timetable | None, time_ms: int) -> bool:
    if timetable is not None and not timetable.after_end:
        with suppress(TimetableError):  # a parked schedule must be editable
            return first_after(replace(timetable, until_ms=time_ms), time_ms - 1) == time_ms
    return False


def _anchored(
    former: Timetable | None, new: Timetable, unanchored: Collection[int], now_ms: int, past_ms: int
) -> Timetable:
    """The n-th interval replaces the former n-th. A start up to `past_ms` is not in the future."""
    # An interval that counts from the end of each run has no anchor.
    if new.after_end or not unanchored:
        return new
    former_rules = former.rules if former and not former.after_end else ()
    intervals = (rule for rule in former_rules if isinstance(rule, Every))
    rules = list(new.rules)
    for place, rule in enumerate(new.rules):
        if isinstance(rule, Every):
            replaced = next(intervals, None)
            if place in unanchored:
                anchor_ms = _default_anchor(
                    rule, new.start_ms, former=replaced, now_ms=now_ms, past_ms=past_ms
                )
                rules[place] = replace(rule, anchor_ms=anchor_ms)
    return replace(new, rules=tuple(rules))


def _default_anchor(
    rule: Every, start_ms: int, former: Every | None, now_ms: int, past_ms: int
) -> int:
    """Return the anchor with which an interval counts from the schedule's start, or else from now.

    An edit keeps the former anchor, so that frequent edits do not postpone a long interval, unless
    the job would then not run at a future start. By the calendar, a start always gives the day and
    the time of day.
    """
    if start_ms and zone_of(rule):
        return start_ms
    interval_ms = rule.interval_ms
    if former is not None and not (zone_of(former) and former.anchor_ms > now_ms):
        is_kept = start_ms <= past_ms or (start_ms - former.anchor_ms) % interval_ms == 0
        if is_kept:
            return former.anchor_ms
    if start_ms <= now_ms:
        return start_ms or now_ms
    # Nothing runs before its anchor. A future one would outlast an edit that removes the start.
    return max(now_ms - (now_ms - start_ms) % interval_ms, start_ms % interval_ms)
