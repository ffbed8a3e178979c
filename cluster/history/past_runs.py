"""Finds out which past times of a schedule have run, once their executions have been deleted.

The job's history has ranges, each with an outcome and a count. A range of runs may enclose times
that were missed, or that an edit has added to the schedule. So a range proves that a time has run
only if it and the ranges that overlap it account for all of the schedule's times in their period.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from timeball.cluster.schedule.errors import TimetableError
from timeball.cluster.schedule.timetable import count_between, is_simple, walk_far
from timeball.cluster.state.model.records import Job, OutcomeKind, Runs
from timeball.cluster.state.schema.bounds import HISTORY_KEPT
from timeball.cluster.state.schema.definitions import Timetable
from timeball.cluster.state.schema.operations import OccurrenceOutcome

_MAX_WALKED: Final = 10_000
"""The most times that are counted one by one in a period."""


class PastRuns(NamedTuple):
    """The times that have run, and those of which the history cannot tell."""

    certain: set[int]
    possible: set[int]


def past_runs(job: Job, nominals: Sequence[int]) -> PastRuns:
    """Look up sorted nominal times of the current schedule in a recurring job's history."""
    # A backfill skips the certain times. It runs the possible ones, and warns of them.
    recurrence = job.recurrence
    found = PastRuns(set(), set())
    assert recurrence is not None
    assert isinstance(job.executions, Runs)
    timetable = recurrence.timetable
    history = recurrence.history
    # Kept executions are not in the history yet. Those of a trigger or a backfill are left out,
    # because they are not among the times that the schedule has fired.
    in_memory = sorted(set(job.executions) - recurrence.asked.keys())
    for group, first_ms, last_ms in _overlapping(history):
        fired = [entry for entry in group if entry.kind == OutcomeKind.FIRED]
        times = {one for entry in fired for one in _within(nominals, entry.first_ms, entry.last_ms)}
        if not times:
            continue
        known = sum(entry.count for entry in group) + len(_within(in_memory, first_ms, last_ms))
        # The first and the last time of a range have certainly run. If the schedule lacks one of
        # them, it was edited since, and equal counts prove nothing.
        ends = {end_ms for entry in fired for end_ms in (entry.first_ms, entry.last_ms)}
        is_immediate = timetable.immediately and first_ms <= job.created_ms
        if is_immediate and _has_at_most(timetable, first_ms, first_ms, 0):  # no rule names it
            known = known - 1
            ends = ends - {first_ms}
        is_accounted_for = _has_at_most(timetable, first_ms, last_ms, known) and not any(
            _has_at_most(timetable, end_ms, end_ms, 0) for end_ms in ends
        )
        certain = times.copy() if is_accounted_for else set()
        for entry in group:
            enclosed = _within(nominals, entry.first_ms, entry.last_ms)
            # These may be the missed ones. They all are, if the entry counts every time in it.
            if enclosed and entry.kind != OutcomeKind.FIRED:
                certain.difference_update(enclosed)
                if _has_at_most(timetable, entry.first_ms, entry.last_ms, entry.count):
                    times.difference_update(enclosed)
        found.certain.update(certain, ends.intersection(nominals))
        found.possible.update(times - found.certain)
    if len(history) >= HISTORY_KEPT:  # it has dropped its oldest entries
        oldest_ms = min(entry.first_ms for entry in history)
        found.possible.update(_within(nominals, job.created_ms, oldest_ms - 1))
    return found


def _overlapping(
    history: Sequence[OccurrenceOutcome],
) -> Iterator[tuple[list[OccurrenceOutcome], int, int]]:
    """Yield each group of entries that overlap, with its first and its last time."""
    group: list[OccurrenceOutcome] = []
    last_ms = 0
    for entry in sorted(history, key=lambda one: one.first_ms):
        if group and entry.first_ms > last_ms:
            yield group, group[0].first_ms, last_ms
            group = []
        group.append(entry)
        last_ms = max(last_ms, entry.last_ms)
    if group:
        yield group, group[0].first_ms, last_ms


def _within(times: Sequence[int], first_ms: int, last_ms: int) -> Sequence[int]:
    return times[bisect_left(times, first_ms) : bisect_right(times, last_ms)]


def _has_at_most(timetable: Timetable, first_ms: int, last_ms: int, count: int) -> bool:
    """Whether the schedule is known to have at most `count` times in a period."""
    if is_simple(timetable):
        return count_between(timetable, first_ms - 1, last_ms) <= count
    try:
        times, reached_ms = walk_far(timetable, first_ms - 1, last_ms, min(count, _MAX_WALKED) + 1)
    except TimetableError:  # its exclusions cover too much of the period
        return False
    return len(times) <= count and reached_ms >= last_ms
