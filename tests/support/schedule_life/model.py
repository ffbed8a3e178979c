"""The six rules of a schedule's life (docs/reference/cron.md), without any code of the product."""

from copy import copy
from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta
from itertools import count, islice
from zoneinfo import ZoneInfo

from dateutil.relativedelta import relativedelta

DAY = timedelta(days=1)
CLOCK_ERROR = timedelta(seconds=10)
STEPS = {"monthly": relativedelta(months=1), "weekly": 7 * DAY, "ten days": 10 * DAY}
CRON = "0 4 1,15 * *"
TIMER = "timer"
ZONE = ZoneInfo("Europe/Berlin")
NIGHTLY = ("30 2 * * *", "15 0 * * *")
"""For `backfill_model`. The clocks skip and repeat the first; the second is another day in UTC."""


@dataclass(frozen=True)
class Definition:
    plan: str
    """A key of `STEPS`, or `CRON` or `TIMER`."""
    start: datetime | None = None
    until: datetime | None = None
    max_runs: int | None = None
    immediately: bool = False
    catch_up: str = "one"
    overlap: str = "skip"
    card: int = 0
    """The task's argument."""
    at: datetime | None = None
    """The time of a timer."""


@dataclass(eq=False)
class Run:
    time: datetime
    keeps_place: bool = False
    """Whether it is a catch-up run, or a scheduled run that one waits behind."""
    is_triggered: bool = False
    card: int | None = None
    """Rule 1: its own argument, if the schedule has got other times while it was due."""
    began_with: tuple | None = None
    """The run's time, argument and previous success."""
    is_running: bool = False
    retries_at: datetime | None = None
    is_stopping: bool = False
    """Whether its attempt is asked to stop. It may still succeed, but gets no retry."""
    is_deleted: bool = False
    """Whether its schedule has been deleted, perhaps by this run."""

    @property
    def may_put(self):
        return not (self.is_deleted and self.is_stopping)


@dataclass(eq=False)
class Record:
    definition: Definition
    handled: datetime
    anchor: datetime | None = None
    start_was_now: bool = False
    """Rule 4: such a start has no run of its own."""
    runs: int = 0
    skips: int = 0
    is_paused: bool = False
    resumes_at: datetime | None = None
    successes: list[datetime] = field(default_factory=list)
    line: list[Run] = field(default_factory=list)
    is_deleted: bool = False

    def times(self):
        """Yield the times that have not been handled, regardless of `max_runs`."""
        plan, start, until = self.definition.plan, self.definition.start, self.definition.until
        for n in range(1) if plan == TIMER else count():
            if plan == TIMER:
                time = self.definition.at
            elif plan == CRON:
                time = self.handled.replace(day=1, hour=4, minute=0, second=0, microsecond=0)
                time += relativedelta(months=n // 2, days=n % 2 * 14)
            else:
                time = self.anchor + n * STEPS[plan]
            if until and time > until:
                return
            has_begun = time > start if self.start_was_now else time >= (start or time)
            if time > self.handled and has_begun:
                yield time

    def skipped_and_next(self):
        """Return the times that the skips fall on, and the one after them."""
        return list(islice(self.times(), self.skips + 1))

    @property
    def is_used_up(self):
        return self.runs >= (self.definition.max_runs or self.runs + 1)

    @property
    def has_job(self):
        return self.is_paused or (not self.is_used_up and any(self.times()))

    def has_ended(self, now):
        return not self.has_job and (self.is_used_up or self.is_over(now))

    def is_over(self, now):
        last = self.definition.at or self.definition.until
        return last is not None and last < now

    @property
    def may_overlap(self):
        return self.definition.overlap == "allow"

    @property
    def is_in_series(self):
        has_begun = any(run.began_with for run in self.line)
        return self.definition.plan == TIMER and not (self.is_deleted or has_begun)

    def runs_before(self, other):
        """Rule 6: return those of its runs that a record's runs may have to wait for."""
        if self.may_overlap or other.may_overlap:
            return []
        if self is other or (self.is_in_series and other.is_in_series):
            return self.line
        return [run for run in self.line if run.is_running]

    def define(self, new, now):
        """Rule 1: only the definition changes. An interval keeps its anchor, unless it must."""
        start, was_monthly = new.start, self.definition.plan == "monthly"
        old, old_anchor = self.definition, self.anchor
        is_now = start and new.immediately and abs(start - now) <= CLOCK_ERROR
        if was_monthly and self.anchor and self.anchor > now:
            self.anchor = None
        if new.plan in (CRON, TIMER):
            self.anchor = None
        elif start and new.plan == "monthly":
            self.anchor = start
        elif start and start > now and not (is_now and self.anchor):
            if not self.anchor or (start - self.anchor) % STEPS[new.plan]:
                self.anchor = now - (now - start) % STEPS[new.plan]
        else:
            self.anchor = self.anchor or start or now
        if is_now or start != self.definition.start:
            self.start_was_now = bool(is_now)
        self.definition = new
        has_other_times = (old.plan, old.at, old_anchor) != (new.plan, new.at, self.anchor)
        for run in self.line:
            is_before = start != old.start and start and run.time < start
            if run.card is None and (has_other_times or is_before):
                run.card = old.card

    def stop(self, runs):
        for run in runs:
            run.is_stopping = True
        self.line = [x for x in self.line if x.is_running or not x.is_stopping]

    def supersede(self, runs, run):
        spared = [x for x in runs if x.keeps_place and (run.keeps_place or not x.began_with)]
        self.stop([x for x in runs if x not in spared])

    def add(self, run):
        """Apply `overlap` to a run that is due."""
        overlap = self.definition.overlap
        if overlap == "cancel_running":
            self.supersede(self.line, run)
        elif not run.keeps_place:  # rule 5
            is_buffer_full = any(not x.keeps_place for x in self.line[1:])
            if (overlap == "skip" and self.line) or (overlap == "buffer_one" and is_buffer_full):
                return
        for ahead in self.line if run.keeps_place else ():
            ahead.keeps_place = not ahead.is_triggered
        self.line.append(run)


def _obstacles(before, after, now):
    """Return the parts of a record that keep an edit's definition from running as written."""
    old, new = before.definition, after.definition
    if old == new or (before.has_job and replace(old, card=new.card) == new):
        return set()
    found = set()
    if after.is_used_up or (new.max_runs and after.runs and before.has_ended(now)):
        found.add("runs")
    elif new.immediately and not before.has_job:
        found.add("immediate run")
    meant = replace(before, definition=replace(old, until=None)).skipped_and_next()
    times = after.skipped_and_next()
    has_moved = any(x.date() != y.date() for x, y in zip(meant, times, strict=False))
    if has_moved and any(time > now for time in times[: after.skips]):
        found.add("skips")
    return found


class Model:
    """One name's schedules. `kind` is "task", "declared", "file" or "plain".

    `decided_by` lists the rules from 2 on, each time that one has decided something. `warnings`
    has the parts of the record that the latest put has to warn of.
    """

    def __init__(self, kind, now):
        self.kind, self.now = kind, now
        self.record, self.rounds, self.decided_by = None, [], []
        self.warnings = set()

    @property
    def has_job(self):
        return self.record is not None and self.record.has_job

    @property
    def has_earlier_runs(self):
        """Whether an earlier round that has not been deleted has unfinished runs."""
        return any(x.line and not x.is_deleted and x is not self.record for x in self.rounds)

    @property
    def running(self):
        """The runs that workers have, oldest first."""
        runs = [run for record in self.rounds for run in record.line if run.is_running]
        return sorted(runs, key=lambda run: run.time)

    def put(self, new, caller=None, *, is_update=False):
        """Return whether it must be accepted. `caller` is the run that puts it."""
        record, now = self.record, self.now
        self.warnings = set()
        if caller and not caller.may_put:
            self.decided_by.append(6)
            return False
        is_deploy = self.kind in ("declared", "file")
        if record and record.is_paused and record.is_over(now) and not (is_update or is_deploy):
            return self._put_after_pause(new, caller)
        if record and record.has_ended(now):
            if new == record.definition and self.kind != "plain":
                return True
            if not (self.kind == "task" and new.start and new.start == record.definition.start):
                record = None
        if new.until and new.until < now:
            return False
        if record is None:
            return self._begin(new)
        rule = None if record.has_job else 3 if record.has_ended(now) else 2
        before = copy(record)
        if rule:
            record.handled = now
        record.define(new, now)
        self.warnings = _obstacles(before, record, now)
        if rule or not any(time > now for time in record.times()):
            self.decided_by.append(rule or 2)
        elif new.immediately and new.start and abs(new.start - now) <= CLOCK_ERROR:
            self.decided_by.append(4)
        return True

    def _put_after_pause(self, new, caller):
        """Rule 2: a put ends a paused schedule whose last time has passed, unless it is refused."""
        record, before = self.record, copy(self.record)
        self.decided_by.append(2)
        record.is_paused, record.resumes_at, record.skips = False, None, 0
        record.handled = self.now
        is_accepted = self.put(new, caller)
        if not is_accepted:
            vars(record).update(vars(before))
        return is_accepted

    def _begin(self, new):
        record = Record(new, handled=self.now)
        record.define(new, self.now)
        ends_before_start = new.start and new.until and new.until < new.start
        if ends_before_start or not (new.immediately or record.has_job):
            return False
        if new.immediately:
            record.runs = 1
            self._add(record, Run(self.now))
        self.record = record
        self.rounds.append(record)
        return True

    def _add(self, record, run):
        """Rule 6: the run of an earlier round never makes it skip, but can be superseded."""
        if record.definition.overlap == "cancel_running":
            for earlier in self.rounds:
                if earlier is not record and (runs := earlier.runs_before(record)):
                    self.decided_by.append(6)
                    earlier.supersede(runs, run)
        record.add(run)

    def delete(self, caller=None):
        """Rule 6: it stops the runs of all rounds, except the one that calls it."""
        for record in self.rounds:
            runs = [run for run in record.line if run is not caller]
            if runs and record is not self.record:
                self.decided_by.append(6)
            self._cancel(record, runs)

    def cancel(self):
        """Rule 6: a cancel of the latest job leaves the runs of earlier rounds."""
        self._cancel(self.record, self.record.line)

    def _cancel(self, record, runs):
        record.is_deleted = True
        for run in record.line:
            run.is_deleted = True
        record.stop(runs)
        if record is self.record:
            self.record = None

    def trigger(self):
        self._add(self.record, Run(self.now, is_triggered=True))

    def skip_next(self):
        self.record.skips += 1

    def skip(self, at):
        """Return the status, or None if it must be refused."""
        if at in self.skipped:
            return "unchanged"
        if at != self.next_at:
            return None
        self.skip_next()
        return "changed"

    def unskip(self):
        self.record.skips = 0

    @property
    def skipped(self):
        times = self.record.skipped_and_next()[: self.record.skips]
        return [time for time in times if time > self.now]

    @property
    def next_at(self):
        times = self.record.skipped_and_next()[self.record.skips :]
        return times[0] if times and not self.record.is_paused else None

    def pause(self, until):
        self.record.is_paused, self.record.resumes_at = True, until

    def resume(self, at):
        self._take_times(at)
        self.record.is_paused, self.record.resumes_at = False, None

    def pass_time(self, length, *, is_outage=False):
        self.now += length
        record = self.record
        if record and record.resumes_at and record.resumes_at <= self.now:
            self.resume(record.resumes_at)
        if not self.has_job or record.is_paused:
            return
        times = self._take_times(self.now)
        if is_outage:
            times = {"none": [], "one": times[-1:], "all": times}[record.definition.catch_up]
            if times and record.definition.overlap != "allow":
                self.decided_by.append(5)
        for time in times:
            if not record.is_used_up:
                record.runs += 1
                self._add(record, Run(time, is_outage and not record.may_overlap))

    def _take_times(self, end):
        record, times = self.record, []
        for time in record.times():
            if time > end:
                break
            times.append(time)
        skips = min(record.skips, len(times))
        record.handled, record.skips = max(record.handled, end), record.skips - skips
        return times[skips:]

    def _first_in_line(self, record):
        line = [run for other in self.rounds for run in other.runs_before(record)]
        return min(line, key=lambda x: (not x.is_running, not x.retries_at, x.retries_at or x.time))

    def claim(self, started_times):
        """Start the runs that may start, and return what each gets.

        Only one of the runs that are first in their lines starts. No rule says which, so the times
        of the runs that the node has started decide that.
        """
        waiting = {run: record for record in self.rounds for run in record.line}
        free = [run for run, record in waiting.items() if record.may_overlap]
        lined_up = [record for record in self.rounds if record.line and not record.may_overlap]
        if len(lined_up) > 1:  # rule 6: the rounds wait for each other
            self.decided_by.append(6)
        firsts = sorted(
            map(self._first_in_line, lined_up), key=lambda x: x.time not in started_times
        )
        starting = [run for run in free + firsts[:1] if not run.is_running]
        for run in starting:
            record = waiting[run]
            previous = max((x for x in record.successes if x < run.time), default=None)
            card = record.definition.card if run.card is None else run.card
            run.began_with = run.began_with or (run.time, card, previous)
            run.is_running = True
        return [run.began_with for run in self.running if run in starting]

    def report(self, outcome):
        """End the running attempts with "succeed", "retry" or "die"."""
        for record in self.rounds:
            for run in [x for x in record.line if x.is_running]:
                run.is_running = False
                run.retries_at = self.now
                if outcome != "retry" or run.is_stopping:
                    record.line.remove(run)
                if outcome == "succeed":
                    record.successes.append(run.time)
