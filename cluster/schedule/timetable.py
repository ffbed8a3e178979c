"""Computes the nominal times of a recurring schedule (timetable), as pure functions.

The nominal times are the union of the times of all rules, from start to end inclusive, minus those
that an exclusion covers. All times are epoch milliseconds. A timetable with `after_end` has no such
times: only `first_time`, `time_after` and `next_after_end` apply to it.

Every result is checked to be strictly later than the time asked about; otherwise the leader would
loop forever. Excluded periods are skipped in one step, and the work of a walk is bounded: a
timetable that excludes almost everything raises an error.

A timetable that raises is rejected at creation, or parked if that happens later. A walk that has
found some times reports how far it got instead: catch-up continues in its next step, a preview
shows fewer fires, and a backfill reports how far it can reach.
"""

import heapq
from collections.abc import Iterator, Sequence
from datetime import date
from itertools import groupby, islice
from typing import Final, NamedTuple

from msgspec.structs import replace

from timeball.cluster.schedule import rules
from timeball.cluster.schedule.cron.expression import HORIZON_YEARS
from timeball.cluster.schedule.errors import TimetableError
from timeball.cluster.schedule.exclusions import Coverage, coverage_at
from timeball.cluster.schedule.rules import LAST_INSTANT_MS
from timeball.cluster.schedule.zones import zone
from timeball.cluster.state.schema.definitions import At, Cron, Dates, Every, Timetable, Window

MAX_WALK_COST: Final = 2_000
"""Work limit of one walk: excluded times read, exclusion lookups, and rule restarts (four each)."""

HORIZON_MS: Final = HORIZON_YEARS * 366 * 86_400_000
"""Exclusions that cover every time for longer than this are treated as covering all."""

_FOREVER_MS: Final = 1 << 62
_RULE_START_COST: Final = 4
_MAX_EXCLUDED_STEPS: Final = 8
"""After this many excluded times in a row, restarting the rules beyond them is cheaper."""


def is_simple(timetable: Timetable) -> bool:
    """Whether the timetable has one rule and no exclusion, so that its times can be counted."""
    return len(timetable.rules) == 1 and not timetable.exclusions


def first_after(timetable: Timetable, after_ms: int) -> int | None:
    """Return the first nominal time strictly after `after_ms`, or None if there is none.

    Raises `TimetableError` if the timetable is invalid, excludes too much, or yields a time that is
    not after `after_ms`.
    """
    after_ms, last_ms = bounds(timetable, after_ms, LAST_INSTANT_MS)
    if after_ms >= last_ms:
        return None
    if not is_simple(timetable):
        return next(_times(timetable, after_ms, last_ms, _WalkCost()), None)
    found = rules.first_after(timetable.rules[0], after_ms)
    if found is None or found > last_ms:
        return None
    if found <= after_ms:
        raise _not_later(found, after_ms)
    return found


def first_time(timetable: Timetable, now_ms: int) -> int | None:
    """Return the first nominal time of a job that is created now. Raises as `first_after` does."""
    # The immediate run does not wait for `start`, but does obey `until` and the exclusions.
    if timetable.immediately and _first_allowed(replace(timetable, start_ms=0), now_ms) == now_ms:
        return now_ms
    return time_after(timetable, now_ms)


def time_after(timetable: Timetable, after_ms: int) -> int | None:
    """Like `first_after`. With `after_end`, it is the time after a run that ends at `after_ms`."""
    if timetable.after_end:
        return next_after_end(timetable, after_ms, after_ms)
    return first_after(timetable, after_ms)


def next_after_end(timetable: Timetable, ended_ms: int, now_ms: int) -> int | None:
    """Return the time of the run that follows one that ended at `ended_ms`, or None if none does.

    It is one interval later, or at a `start` that has yet to come, but neither past nor excluded.
    Raises as `first_after` does.
    """
    rule = timetable.rules[0]
    assert isinstance(rule, Every)
    begins_ms = timetable.begins_ms
    next_ms = begins_ms if begins_ms > ended_ms else ended_ms + rule.interval_ms
    return _first_allowed(timetable, max(next_ms, now_ms))


def _first_allowed(timetable: Timetable, from_ms: int) -> int | None:
    """Return the first millisecond from `from_ms` on that is within the bounds and not excluded."""
    # A rule that names every millisecond leaves only the bounds and the exclusions to decide.
    return first_after(replace(timetable, rules=(Every(1, 0),)), from_ms - 1)


def next_fires(timetable: Timetable, after_ms: int, count: int) -> list[int]:
    """The first `count` nominal times later than `after_ms`; fewer when it ends before.

    Raises as `first_after` does.
    """
    return walk(timetable, after_ms, LAST_INSTANT_MS, count)


class Walk(NamedTuple):
    """All nominal times after a timestamp, up to `reached_ms`."""

    times: list[int]
    reached_ms: int


def walk(timetable: Timetable, after_ms: int, to_ms: int, limit: int) -> list[int]:
    """Return the first `limit` nominal times in `after_ms` < t <= `to_ms` (1-2 µs each).

    Returns fewer if exclusions exhaust the work limit; `walk_far` reports how far it got. Raises as
    `first_after` does.
    """
    return walk_far(timetable, after_ms, to_ms, limit).times


def has_time(timetable: Timetable, time_ms: int) -> bool:
    """Return whether a time is a nominal time. Raises as `first_after` does."""
    return not timetable.after_end and bool(walk(timetable, time_ms - 1, time_ms, 1))


def walk_far(timetable: Timetable, after_ms: int, to_ms: int, limit: int) -> Walk:
    """The first `limit` nominal times in `after_ms` < t <= `to_ms`, and how far they reach.

    Looks as far as its bounded work allows, and at least to the first of them. Raises as
    `first_after` does.
    """
    from_ms, last_ms = bounds(timetable, after_ms, to_ms)
    cost = _WalkCost()
    times = list(islice(_times(timetable, from_ms, last_ms, cost), limit))
    if cost.spent_at_ms is not None:
        return Walk(times, cost.spent_at_ms)
    # A full list may have left out later times, so it is complete only up to its last.
    return Walk(times, times[-1] if times and len(times) == limit else to_ms)


def last_times(timetable: Timetable, after_ms: int, to_ms: int, count: int) -> list[int]:
    """The last `count` nominal times in `after_ms` < t <= `to_ms`, in order.

    Costs some forty walks of `count` times at most, however many there are in between.
    Raises as `first_after` does.
    """
    # A binary search: there are at least `count` times after `low_ms`, and fewer after `high_ms`.
    low_ms = after_ms
    high_ms = to_ms
    found = walk(timetable, low_ms, to_ms, count)
    if len(found) < count or not found:
        return found
    while high_ms - low_ms > 1:
        middle_ms = (low_ms + high_ms) // 2
        times = walk(timetable, middle_ms, to_ms, count)
        if len(times) == count:
            found = times
            # No time lies between the middle and the first that was found, so the search skips
            # ahead.
            low_ms = max(middle_ms, times[0] - 1)
        else:
            high_ms = middle_ms
    return found


def count_between(timetable: Timetable, after_ms: int, to_ms: int) -> int:
    """How many nominal times of a timetable that `is_simple` lie in `after_ms` < t <= `to_ms`.

    Without walking them. Raises as `first_after` does.
    """
    assert is_simple(timetable), "only a simple timetable can be counted directly"
    after_ms, to_ms = bounds(timetable, after_ms, to_ms)
    return rules.count_between(timetable.rules[0], after_ms, to_ms)


def day_bounds(timetable: Timetable, day: date) -> tuple[int, int]:
    """Return a day's first and last millisecond in a timetable's zone. Raises `TimetableError`."""
    first_s, last_s = zone(timetable.time_zone or "UTC").day_bounds(day)
    return first_s * 1_000, last_s * 1_000 + 999


def union_times(named: Sequence[Every | Cron | At], after_ms: int) -> Iterator[int]:
    """Return the times of all rules after `after_ms`, in order and without duplicates."""
    if len(named) == 1:
        return rules.times_after(named[0], after_ms)
    merged = heapq.merge(*(rules.times_after(rule, after_ms) for rule in named))
    return (at_ms for at_ms, _ in groupby(merged))


def bounds(timetable: Timetable, after_ms: int, to_ms: int) -> tuple[int, int]:
    """The part of `after_ms` < t <= `to_ms` that lies from the timetable's start to its end."""
    last_ms = min(timetable.until_ms or LAST_INSTANT_MS, LAST_INSTANT_MS)
    # The lower bound is exclusive, and a time at the start counts. `begins_ms` is the start, unless
    # an edit has moved it (see `edits`).
    return max(after_ms, timetable.begins_ms - 1, -1), min(to_ms, last_ms)


class _WalkCost:
    """The work done by a walk, and the time at which it gave up, if it did."""

    def __init__(self) -> None:
        self.count = 0
        self.spent_at_ms: int | None = None


def _times(timetable: Timetable, after_ms: int, to_ms: int, cost: _WalkCost) -> Iterator[int]:
    """Yield the nominal times in `after_ms` < t <= `to_ms`, which is within the bounds.

    Stops early, at an excluded time, if the work limit is reached after at least one result.
    """
    exclusions = _Exclusions(timetable.exclusions)
    covered = False
    until_ms = after_ms
    found = False
    read_on = 0
    latest_ms = after_ms
    first_covered_ms: int | None = None
    while True:
        for at_ms in union_times(timetable.rules, after_ms):
            if at_ms <= latest_ms:
                raise _not_later(at_ms, latest_ms)
            if at_ms > to_ms:
                return
            if at_ms >= until_ms:
                cost.count += len(timetable.exclusions)
                covered, until_ms = exclusions.ask(at_ms)
            latest_ms = at_ms
            if not covered:
                yield at_ms
                first_covered_ms = None
                read_on = 0
                found = True
                continue
            if first_covered_ms is None:
                first_covered_ms = at_ms
            cost.count += 1
            read_on += 1
            # With a result the caller has made progress, and can continue from here. Without one it
            # would repeat the same walk for ever.
            if cost.count > MAX_WALK_COST and found:
                cost.spent_at_ms = at_ms
                return
            if cost.count > MAX_WALK_COST or at_ms - first_covered_ms > HORIZON_MS:
                raise TimetableError("exclusions", _TOO_MUCH)
            if read_on > _MAX_EXCLUDED_STEPS:
                break
        else:
            return  # the rules have no more times
        # The exclusion covers many times in a row. Start the rules again at its end.
        cost.count += _RULE_START_COST * len(timetable.rules)
        read_on = 0
        after_ms = until_ms - 1


_TOO_MUCH: Final = (
    f"excludes everything for {HORIZON_YEARS} years, or too many separate periods in a row; "
    "use fewer or narrower exclusions"
)


class _Exclusions:
    """All exclusions of a timetable, to be queried with increasing times."""

    __slots__ = ("_coverage", "_exclusions")

    def __init__(self, exclusions: Sequence[Dates | Window]) -> None:
        self._exclusions = exclusions
        self._coverage = [Coverage(covers=False, until_s=0)] * len(exclusions)

    def ask(self, at_ms: int) -> tuple[bool, int]:
        """Return whether any exclusion covers a time, and until when that certainly holds."""
        at_s = at_ms // 1000
        for position, known in enumerate(self._coverage):
            if known.until_s <= at_s:
                self._coverage[position] = coverage_at(self._exclusions[position], at_s)
        covering = [known.until_s for known in self._coverage if known.covers]
        # A time is excluded until the last covering exclusion ends, and free until any one begins.
        if covering:
            return True, max(covering) * 1000
        return False, min((known.until_s * 1000 for known in self._coverage), default=_FOREVER_MS)


def _not_later(found_ms: int, after_ms: int) -> TimetableError:
    return TimetableError("rules", f"the next time {found_ms} is not later than {after_ms}")
