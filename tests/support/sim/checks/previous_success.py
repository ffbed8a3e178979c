"""Checks the previous success of each run of a schedule against all successes in the log."""

from collections import Counter, defaultdict
from collections.abc import Iterator

from timeball.cluster.state.machine import ApplyResult, StateMachine
from timeball.cluster.state.model.events import EventKind
from timeball.cluster.state.model.previous_success import previous_success_of
from timeball.cluster.state.model.records import Execution, Job, JobState
from timeball.cluster.state.model.run_facts import time_of


class PreviousSuccesses:
    """The value is exact, except that a run which is created behind a success may get an older one.

    That is a backfill (reference/edge-cases/schedules.md). A job may also go on from the last
    success of a finished one with its name (reference/cron.md); see `_may_go_on`.
    """

    def __init__(self, counts: Counter[str]) -> None:
        self._counts = counts
        self._index = 0
        self._successes: defaultdict[int, dict[int, bool]] = defaultdict(dict)
        """By job and time: whether the cluster must know it."""
        self._named: dict[str, Job] = {}
        """The latest job of each name."""
        self._behind: dict[tuple[int, int], set[int]] = {}
        """The successes that a run may not know: all that preceded it, if one of them is later."""
        self._allowed: dict[tuple[int, int], set[int | None]] = {}

    def find_violations(
        self, index: int, state: StateMachine, applied: ApplyResult
    ) -> Iterator[str]:
        """Judge an entry when the first node has applied it."""
        if index <= self._index:
            return
        self._index = index
        for one in applied.touched:
            if isinstance(one, Job) and one.recurrence is not None and one.recurrence.name:
                self._follow_name(one)
        runs = {
            (one.job.id, one.nominal_ms): one
            for one in applied.touched
            if isinstance(one, Execution) and one.job.recurrence is not None
        }
        for kind, _, _, job, nominal_ms, *_ in applied.events if runs else ():
            if (name := (job, nominal_ms)) not in runs:
                continue
            successes = self._successes[job]
            if kind == EventKind.CREATED:
                self._allowed.pop(name, None)
                is_behind = max(successes, default=-1) >= time_of(runs[name])
                self._behind[name] = set(successes) if is_behind else set()
            elif kind == EventKind.SUCCEEDED:
                successes[time_of(runs[name])] = True
            elif kind == EventKind.LEASED:
                if name not in self._allowed:
                    self._allowed[name] = self._expected(name, time_of(runs[name]))
                if not runs[name].finished_ms:
                    yield from self._judge(name, previous_success_of(runs[name]))

    def _follow_name(self, job: Job) -> None:
        earlier = self._named.get(job.recurrence.name, job)
        if earlier.id < job.id and self._successes[earlier.id] and _may_go_on(earlier, job):
            self._successes[job.id][max(self._successes[earlier.id])] = False
        if earlier.id <= job.id:
            self._named[job.recurrence.name] = job

    def _expected(self, name: tuple[int, int], run_ms: int) -> set[int | None]:
        successes, expected = self._successes[name[0]], set[int | None]()
        for time_ms in sorted((one for one in successes if one < run_ms), reverse=True):
            expected.add(time_ms)
            if successes[time_ms] and time_ms not in self._behind.get(name, ()):
                return expected
        return expected | {None}

    def _judge(self, name: tuple[int, int], found: int | None) -> Iterator[str]:
        if found not in self._allowed[name]:
            yield f"previous success: run {name} has {found}, not {self._allowed[name]}"
        self._allowed[name] = {found}
        self._counts["previous successes"] += found is not None


def _may_go_on(earlier: Job, job: Job) -> bool:
    """A put keeps the record if it precedes the end or has the same `start`, unless deleted."""
    record, former = earlier.recurrence, earlier.recurrence.timetable
    if not record.ended or record.deleted or earlier.state is JobState.CANCELLED:
        return False
    is_used_up = 0 < former.max_runs <= record.made
    if job.created_ms <= former.until_ms and not is_used_up:
        return True
    start_ms = job.recurrence.timetable.start_ms
    return start_ms > 0 and former.start_ms == start_ms
