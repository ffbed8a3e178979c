"""The days of a nightly schedule (docs/reference/cron.md), without any code of the product."""

from dataclasses import dataclass
from datetime import UTC, datetime, time

from support.schedule_life.model import DAY, ZONE, Run


@dataclass(eq=False)
class DayRun(Run):
    is_backfilled: bool = False
    is_repeat: bool = False
    is_delayed: bool = False
    """Whether it has had to wait only because of a backfill."""
    began_at: datetime | None = None
    id: str = ""
    may_forget: frozenset = frozenset()


def time_on(plan, day):
    """A time that the clocks skip runs when they jump. One that they repeat runs the first time."""
    minute, hour = map(int, plan.split()[:2])
    at = datetime.combine(day, time(hour, minute), ZONE).astimezone(UTC)
    return at if at.astimezone(ZONE).hour == hour else at.replace(minute=0)


class Days:
    """One schedule. `line` has its unfinished runs, in the order of their creation."""

    def __init__(self, definition, now):
        self.definition, self.now = definition, now
        self.line, self.is_paused, self.at_once = [], False, 0
        self.ended = {}
        """How the latest run of each time has ended."""
        self.successes, self.backfilled = set(), set()
        self.failures, self._failed_time, self._triggered = 0, None, []
        self._latest_backfilled = self._delayed_time = None
        self._backfill_has_turn = False
        self._former_plans = []

    def _times(self, first_day, last_day):
        days = (first_day + n * DAY for n in range((last_day - first_day).days + 1))
        return [at for day in days if (at := time_on(self.definition.plan, day)) <= self.now]

    def define(self, new):
        for run in self.line:
            if run.card is None and new.plan != self.definition.plan:
                run.card = self.definition.card
        if new.plan != self.definition.plan:
            self._former_plans.insert(0, self.definition.plan)
        self.definition = new

    def pass_time(self, length):
        before, self.now = self.now, self.now + length
        for at in self._times(before.date(), self.now.date() + DAY):
            if at > before and not self.is_paused:
                self._latest_backfilled = None
                self._add(DayRun(at))

    def trigger(self):
        self._triggered.append(self.now)
        self._add(DayRun(self.now, is_triggered=True))

    def _add(self, run):
        """`overlap` sees no backfilled run, and skips none that a backfill has delayed."""
        overlap = self.definition.overlap
        others = [x for x in self.line if not x.is_backfilled]
        if overlap in ("skip", "buffer_one"):
            if not run.is_triggered:
                run.is_delayed = self._is_delayed(run)
                self._delayed_time = run.time if run.is_delayed else None
            if len(others) > (overlap == "buffer_one") and not run.is_delayed:
                return
            if others and others[0].began_with and not (run.is_delayed or run.is_triggered):
                waits = any(x.is_backfilled and not x.began_with for x in self.line)
                self._backfill_has_turn = waits and not self.at_once
        elif overlap == "cancel_running":
            for other in others:
                if other.began_with:
                    self.cancel(other)
                else:
                    self.line.remove(other)
        self.line.append(run)

    def _is_delayed(self, run):
        first = next(iter(self._in_order(self._shared_line())), None)
        if first is None or not first.began_with:
            return False
        if first.is_backfilled:
            return True
        was_delayed = self._delayed_time and first.time <= self._delayed_time
        return bool(was_delayed) and first.began_at > self._delayed_time

    def _times_to_backfill(self, first_day, last_day):
        """A day that has had its run before an edit keeps the time of that run."""
        have_run = {run.time for run in self.line} | self.ended.keys()
        for number in range((last_day - first_day).days + 1):
            day = first_day + number * DAY
            times = [time_on(plan, day) for plan in (self.definition.plan, *self._former_plans)]
            at = next((at for at in times if at in have_run), times[0])
            if at <= self.now:
                yield at

    def backfill(self, first_day, last_day, again, at_once):
        """Return the new runs."""
        if at_once or not any(run.is_backfilled for run in self.line):
            self.at_once = at_once or 0
        active = {run.time for run in self.line}
        gone = frozenset(at for at in self._triggered if self.now - at >= 7 * DAY)
        new = [
            DayRun(at, is_backfilled=True, may_forget=gone)
            for at in self._times_to_backfill(first_day, last_day)
            if at not in active and (again or self.ended.get(at, "cancelled") == "cancelled")
        ]
        today = self.now.astimezone(ZONE).date()
        latest_day = self._times(today - DAY, today)[-1].astimezone(ZONE).date()
        if new and new[-1].time.astimezone(ZONE).date() == latest_day:
            self._latest_backfilled = new[-1].time
        self.line += new
        return new

    def cancel(self, run):
        run.is_stopping = True
        if not run.is_running:
            self._end(run, "cancelled")

    def _shared_line(self):
        return [run for run in self.line if not (run.is_backfilled and self.at_once)]

    def _in_order(self, runs, started_times=()):
        """No rule orders runs that have failed together, so the node's choice decides that."""

        def place(run):
            if run.is_running or run.retries_at:
                return (
                    1 - run.is_running,
                    run.retries_at or self.now,
                    run.time not in started_times,
                )
            return (2 + (run.is_backfilled != self._backfill_has_turn),)

        return sorted(runs, key=place)

    def _previous_success(self, run, found):
        """A backfill may pass over the triggered runs that had left memory when it was made."""
        for at in sorted((at for at in self.successes if at < run.time), reverse=True):
            if at == found or at not in run.may_forget:
                return at
        return None

    def claim(self, started):
        """Start the runs that may start, and return the time, card and previous success of each.

        `started` has the previous success of each time that the node has started.
        """
        shared = self._in_order(self._shared_line(), started)
        own = self._in_order([run for run in self.line if run not in shared], started)
        leading = shared if self.definition.overlap == "allow" else shared[:1]
        starting = [run for run in leading + own[: self.at_once] if not run.is_running]
        for run in starting:
            self._stop_waiting(run)
            previous = self._previous_success(run, started.get(run.time))
            card = self.definition.card if run.card is None else run.card
            run.began_with = run.began_with or (run.time, card, previous)
            run.began_at = run.began_at or self.now
            run.is_running = True
        return sorted(run.began_with for run in starting)

    def report(self, outcome):
        """End the running attempts with "succeed", "retry" or "die"."""
        for run in sorted((x for x in self.line if x.is_running), key=lambda x: x.time):
            run.is_running, run.retries_at = False, self.now
            if outcome == "succeed":
                self._end(run, "succeeded")
            elif run.is_stopping:
                self._end(run, "cancelled")
            elif outcome == "die":
                self._end(run, "dead")

    def _stop_waiting(self, run):
        if run.is_backfilled and not run.began_with:
            self._backfill_has_turn = False

    def _end(self, run, state):
        self._stop_waiting(run)
        self.line.remove(run)
        if run.began_with or not run.is_repeat:  # a repeat that never began changes nothing
            self.ended[run.time] = state
            if run.is_backfilled:
                self.backfilled.add(run.time)
        if state == "succeeded":
            self.successes.add(run.time)
        if run.is_backfilled and run.time != self._latest_backfilled:
            return
        is_scheduled = not (run.is_backfilled or run.is_triggered)
        if state == "dead":
            self.failures += 1
            if not run.is_triggered:
                self._failed_time = max(run.time, self._failed_time or run.time)
        elif state == "succeeded" and not (
            is_scheduled and run.time < (self._failed_time or run.time)
        ):
            self.failures, self._failed_time = 0, None
