"""Defines the recurring jobs of the trial, and computes their nominal times arithmetically.

Every job fires on each full second or each full minute. That holds in any time zone, because all
UTC offsets are whole minutes. Its nominal times are thus the multiples of its period, and no cron
expression has to be parsed.

A time between the create request and its response is expected only if it ran.
"""

from collections.abc import Iterator

import msgspec

from timeball.bench.verify.history import JobAcknowledged
from timeball.bench.verify.run import Run, grouped, instant_ms
from timeball.client.messages import Cron, Every, ExecutionView, JobView, Schedule, TimetableView

PERIODS_MS = {"each-second": 1_000, "each-minute": 60_000}
"""The period of each kind of schedule, by label."""
# Several have offsets that are no whole hours, or unusual rules for daylight saving.
ZONES = (
    "UTC",
    "Europe/Berlin",
    "America/New_York",
    "Asia/Kathmandu",
    "Australia/Lord_Howe",
    "America/St_Johns",
    "Pacific/Chatham",
    "Asia/Tokyo",
    "Africa/Casablanca",
    "Pacific/Apia",
)
NOT_RUN = frozenset(("skipped", "cancelled"))
"""States of executions that stand for a nominal time and did not run."""
# The general checkers must know these expressions too: see `CRON_PERIODS_MS`.
_CRON = {"each-second": ("* * * * * *",), "each-minute": ("* * * * *", "0 * * * * *")}


def timetables(label: str, count: int, until_ms: int) -> list[Schedule]:
    """Build equivalent schedules: cron in many zones, and every third one an interval."""
    period_ms = PERIODS_MS[label]
    crons = _CRON[label]
    return [
        # An anchor on a full minute in the past gives an interval the same times as cron.
        Every(
            interval_ms=period_ms, anchor=until_ms // 60_000 * 60_000 - 86_400_000, until=until_ms
        )
        if place % 3 == 2
        else Cron(crons[place % len(crons)], ZONES[place % len(ZONES)], until=until_ms)
        for place in range(count)
    ]


def fire_times(label: str, after_ms: int, until_ms: int) -> range:
    """The nominal times (epoch ms) of such a timetable in `after_ms` < t <= `until_ms`."""
    period_ms = PERIODS_MS[label]
    return range((after_ms // period_ms + 1) * period_ms, until_ms + 1, period_ms)


class TimetableRecord(msgspec.Struct, frozen=True):
    """A recurring job as it was requested, and its final state in the cluster."""

    creation: JobAcknowledged
    view: JobView
    timetable: TimetableView
    ran: dict[int, list[ExecutionView]]
    """The executions that ran or should have, by nominal time (epoch ms)."""
    expected: range
    """Its nominal times, from its creation to its end."""


def timetable_records(run: Run) -> Iterator[TimetableRecord]:
    """Return a record for every recurring job of a run that the cluster still has.

    A schedule starts when its create reaches the leader, some time between the request and the
    response. A nominal time in that interval belongs to the schedule if it ran.
    """
    for creation in run.creations.values():
        schedule = creation.schedule
        view = run.jobs.get(creation.job_id)
        # The rule `lost` reports a job that the cluster no longer has.
        if view is None or view.timetable is None or not isinstance(schedule, Every | Cron):
            continue
        runs = [e for e in run.executions_by_job.get(view.job_id, []) if e.state not in NOT_RUN]
        ran = grouped(runs, lambda one: instant_ms(one.nominal_at))
        until_ms = schedule.until
        assert isinstance(until_ms, int)
        # The client's times are used, so that a wrong `created_at` cannot hide a missing run.
        sent_ms = creation.sent_us // 1000
        acked_ms = creation.at_us // 1000
        after_ms = next(
            (ms - 1 for ms in fire_times(creation.label, sent_ms, acked_ms) if ms in ran), acked_ms
        )
        expected = fire_times(creation.label, after_ms, until_ms)
        yield TimetableRecord(creation, view, view.timetable, ran=dict(ran), expected=expected)
