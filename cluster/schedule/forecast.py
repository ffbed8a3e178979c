"""Counts the runs of many recurring jobs by the minute in which they come due.

The work grows with the number of jobs, not with their runs. Equal rules share one list of times,
and a job's start, end, pause, skips and `max_runs` select a part of that list. Jitter shifts the
part, and so does the anchor of a fixed interval. The shift is rounded down as far as no run changes
its minute: with `*/5 * * * *`, a jitter of 70 s counts as 60 s. Many jobs then have the same
`_Series`, which is added to the minutes only once.

The methods are generators that yield the approximate microseconds of each step, so that the caller
can let other work run in between.
"""

from array import array
from bisect import bisect_left, bisect_right
from collections import Counter, defaultdict
from collections.abc import Generator, Iterator, Sequence
from dataclasses import dataclass
from math import gcd
from typing import Final, NamedTuple

from timeball.cluster.schedule.coming_runs import LaterRuns, later_runs, planned_due_ms
from timeball.cluster.schedule.errors import TimetableError
from timeball.cluster.schedule.timetable import bounds, walk_far
from timeball.cluster.state.model.records import Recurrence
from timeball.cluster.state.schema.definitions import Every, Interval, Timetable

MINUTE_MS: Final = 60_000
MAX_WORK = 4_000_000
"""How many times one forecast may list or add up. Jobs that need more are omitted."""
_MAX_SHARED: Final = 10_000
"""Beyond this many lists, a short one is computed again rather than kept."""
_SHORT: Final = 8
_STEP: Final = 100


class _TooMuchWork(Exception):
    """The forecast has reached `MAX_WORK`."""


# It is compared by identity, so that hashing a `_Series` does not read all its times.
@dataclass(eq=False, slots=True)
class _Times:
    """Sorted nominal times. Each is a multiple of `grain_ms`, and so is a minute."""

    values: Sequence[int]
    grain_ms: int


class _Series(NamedTuple):
    """The due times `times.values[low:high]`, each plus `shift_ms`."""

    times: _Times
    low: int
    high: int
    shift_ms: int

    def place_of(self, due_ms: int) -> int:
        return bisect_left(self.times.values, due_ms - self.shift_ms, self.low, self.high)


class Forecast:
    """The runs that come due in `now_ms` < t <= `end_ms`. `add` each job, then `finish`."""

    def __init__(self, now_ms: int, end_ms: int) -> None:
        self._now_ms = now_ms
        self._end_ms = end_ms
        self.start_ms = now_ms - now_ms % MINUTE_MS
        self.per_minute = [0] * (self._minute_of(end_ms) + 1)
        """The runs of each minute from `start_ms` on."""
        self.estimated = 0
        """The jobs whose times depend on how long their runs take."""
        self.omitted = 0
        """The jobs whose runs after the planned one are not counted."""
        self.busiest = 0
        """The first of the minutes with the most runs."""
        self.busiest_tasks = Counter[str]()
        self._work = 0
        self._times: dict[object, _Times] = {}
        self._series: dict[_Series, Counter[str]] = {}
        self._single_runs = defaultdict[int, Counter[str]](Counter)

    def _minute_of(self, due_ms: int) -> int:
        return (due_ms - self.start_ms) // MINUTE_MS

    def add(self, recurrence: Recurrence, task: str) -> Iterator[int]:
        """Count a job's runs. The job is read before the first yield."""
        # The planned run exists already, and no later one comes due before it.
        if (due_ms := planned_due_ms(recurrence)) > self._end_ms:
            return
        if due_ms > self._now_ms:
            self._add_run(due_ms, task)
        try:
            if (later := later_runs(recurrence, self._now_ms)) is None:
                return
            series = yield from self._series_of(later, recurrence.offset_ms)
            self._add_series(series, task)
        except TimetableError, _TooMuchWork:
            self.omitted += 1
        else:
            self.estimated += recurrence.after_end and series.low < series.high
        yield 8

    def _add_run(self, due_ms: int, task: str) -> None:
        minute = self._minute_of(due_ms)
        self.per_minute[minute] += 1
        self._single_runs[minute][task] += 1

    def _add_series(self, series: _Series, task: str) -> None:
        times, low, high, shift_ms = series
        # Adding a few runs directly costs less than keeping a series for them.
        if high - low <= _SHORT:
            for nominal_ms in times.values[low:high]:
                self._add_run(nominal_ms + shift_ms, task)
            return
        if series not in self._series:
            # `finish` takes one step for each minute of a series, however many runs that minute
            # has.
            self._spend(min(high - low, len(self.per_minute)))
            self._series[series] = Counter()
        self._series[series][task] += 1

    def _spend(self, work: int) -> None:
        self._work += work
        if self._work > MAX_WORK:
            raise _TooMuchWork

    def _series_of(self, later: LaterRuns, offset_ms: int) -> Generator[int, None, _Series]:
        timetable, after_ms, limit = later
        after_ms, to_ms = bounds(timetable, after_ms, self._end_ms - offset_ms)
        rules = timetable.rules
        exclusions = timetable.exclusions
        phase_ms = 0
        if (every := _fixed_interval(timetable)) is not None:
            # An exclusion covers whole seconds, so with one the times must stay in their seconds.
            step_ms = every.interval_ms
            anchor_ms = every.anchor_ms
            phase_ms = anchor_ms % (gcd(step_ms, 1_000) if exclusions else step_ms)
            rules = (Every(step_ms, anchor_ms % step_ms - phase_ms),)
            # The shared rule begins in 1970, but this job has no time before its own anchor.
            after_ms = max(after_ms, anchor_ms - 1)
        key = (rules, exclusions, timetable.jitter_ms)
        if (times := self._times.get(key)) is None:
            if every is not None and not exclusions:
                times = _Times(range(0, self._end_ms + 1, step_ms), gcd(step_ms, MINUTE_MS))
            else:
                # A past time may still come due, delayed by jitter and by a phase of less than a
                # second. That is why the key includes the jitter.
                from_ms = self._now_ms - timetable.jitter_ms - 1_000
                times = yield from self._list(Timetable(rules, exclusions=exclusions), from_ms)
            if len(self._times) < _MAX_SHARED or len(times.values) > _SHORT:
                self._times[key] = times
        low = bisect_right(times.values, after_ms - phase_ms)
        high = bisect_right(times.values, to_ms - phase_ms, low)
        shift_ms = (offset_ms + phase_ms) // times.grain_ms * times.grain_ms
        return _Series(times, low, high if limit is None else min(high, low + limit), shift_ms)

    def _list(self, timetable: Timetable, after_ms: int) -> Generator[int, None, _Times]:
        values = array("q")
        grain_ms = MINUTE_MS
        while after_ms < self._end_ms:
            found, after_ms = walk_far(timetable, after_ms, self._end_ms, _STEP)
            values.extend(found)
            grain_ms = gcd(grain_ms, *found)
            yield 20 * (len(timetable.rules) + len(timetable.exclusions)) + len(found)
            # Short lists are free, so that many rare schedules do not use up `MAX_WORK`.
            if len(values) > _SHORT:
                self._spend(len(found))
        return _Times(values, grain_ms)

    def finish(self) -> Iterator[int]:
        """Add up the series, and find the busiest minute and its tasks."""
        for series, tasks in self._series.items():
            jobs = tasks.total()
            place = series.low
            while place < series.high:
                minute = self._minute_of(series.times.values[place] + series.shift_ms)
                following = series.place_of(self.start_ms + (minute + 1) * MINUTE_MS)
                self.per_minute[minute] += jobs * (following - place)
                place = following
                yield 2
        self.busiest = self.per_minute.index(max(self.per_minute))
        self.busiest_tasks = self._single_runs[self.busiest]
        from_ms = self.start_ms + self.busiest * MINUTE_MS
        for series, tasks in self._series.items():
            if runs := series.place_of(from_ms + MINUTE_MS) - series.place_of(from_ms):
                self.busiest_tasks.update({task: jobs * runs for task, jobs in tasks.items()})
            yield 4


def _fixed_interval(timetable: Timetable) -> Every | None:
    rule = timetable.rules[0]
    if len(timetable.rules) > 1 or (isinstance(rule, Interval) and rule.time_zone):
        return None
    return rule if isinstance(rule, Every) else None
