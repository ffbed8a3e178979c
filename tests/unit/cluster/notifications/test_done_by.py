"""A rule with `by` reports a schedule whose last run has not succeeded by a time of day."""

from contextlib import asynccontextmanager
from datetime import date, time, timedelta
from zoneinfo import ZoneInfo

import pytest

from timeball.client import (
    App,
    Cron,
    Every,
    InvalidRequest,
    NonRetryable,
    Notification,
    NotificationCondition,
    NotificationJob,
    current_execution,
)
from timeball.client.testing import VirtualCluster

BERLIN = "Europe/Berlin"
DAY = timedelta(days=1)
NIGHTLY = Cron("0 2 * * *", BERLIN)


class Watched:
    """A schedule that fails on the days in `broken`, and the changes that its rule reports."""

    def __init__(self):
        self.app = App("etl")
        self.broken = set()
        self.takes = timedelta(minutes=5)
        self.changes = []
        self.messages = []

        @self.app.task(name="load")
        async def load() -> None:
            run = current_execution()
            await run.sleep("work", self.takes)
            if run.scheduled_at_local.day in self.broken:
                raise NonRetryable("no rows")

        @self.app.task(name="tell", queue="notifications")
        async def tell(notification: Notification) -> None:
            local = self.cluster.now.astimezone(ZoneInfo(BERLIN))
            self.changes.append(f"{notification.status} {local:%d %H:%M%z}")
            self.messages += [each.message for each in notification.examples]

    async def put(self, schedule):
        payload = {"task": "load", "args": {}}
        self.id = (await self.client.put_job("nightly", payload=payload, schedule=schedule)).job_id


@asynccontextmanager
async def watching(start="2026-01-01T12:00Z", schedule=NIGHTLY, by="06:00"):
    watched = Watched()
    async with VirtualCluster(tasks=watched.app, start=start) as watched.cluster:
        watched.client = client = watched.cluster.client()
        await watched.put(schedule)
        condition = NotificationCondition("schedule_overdue", schedules=["nightly"])
        await client.put_notification_rule("late", condition, NotificationJob("tell"), by=by)
        yield watched


@pytest.mark.parametrize(
    ("start", "cron", "by", "broken", "changes"),
    [
        ("03-27", "0 2", "06:00", 29, ["firing 29 06:00+0200", "cleared 30 06:00+0200"]),
        ("10-23", "0 2", "06:00", 25, ["firing 25 06:00+0100", "cleared 26 06:00+0100"]),
        # The clocks never show 02:30 on 29 March, and show it twice on 25 October.
        ("03-27", "0 1", "02:30", 29, ["firing 29 03:00+0200", "cleared 30 02:30+0200"]),
        ("10-23", "0 1", "02:30", 25, ["firing 25 02:30+0200", "cleared 26 02:30+0100"]),
        ("03-27", "0 22", time(6), 28, ["firing 29 06:00+0200", "cleared 30 06:00+0200"]),
        ("03-27", "0 2", "02:30", 0, []),
        ("10-23", "0 2", "02:30", 0, []),
        ("03-27", "0 6", "6:00", 0, []),
    ],
)
async def test_a_failed_day_is_reported_at_its_hour_through_changes_of_the_clocks(
    start, cron, by, broken, changes
):
    async with watching(f"2026-{start}T12:00Z", Cron(f"{cron} * * *", BERLIN), by) as watched:
        watched.broken = {broken}
        await watched.cluster.advance(3 * DAY)
    assert watched.changes == changes


async def test_a_slow_run_is_reported_until_it_succeeds():
    async with watching() as watched:
        watched.takes = timedelta(hours=5)
        await watched.cluster.advance(DAY)
        (rule,) = await watched.client.notification_rules()
    assert watched.changes == ["firing 02 06:00+0100", "cleared 02 07:00+0100"]
    assert watched.messages == ["Its run for 2026-01-02T02:00:00+01:00 has not succeeded by 06:00."]
    assert (rule.by, rule.condition.for_ms) == ("06:00", None)
    assert rule.description == "A schedule is not done by 06:00 (schedule nightly)"


async def test_only_a_success_of_that_day_clears_it():
    async with watching() as watched:
        client, cluster = watched.client, watched.cluster
        watched.broken = {2}
        await cluster.advance(DAY)
        watched.broken = set()
        await client.trigger_job(watched.id)
        await client.backfill_job(watched.id, start=date(2025, 12, 30), until=date(2025, 12, 30))
        await watched.put(Cron("0 7 * * *", BERLIN))
        await watched.put(NIGHTLY)
        await cluster.advance(hours=1)
        assert watched.changes == ["firing 02 06:00+0100"]
        assert "has not succeeded by 06:00. Its last run failed" in watched.messages[0]
        day = date(2026, 1, 2)
        await client.backfill_job(watched.id, start=day, until=day, again=True)
        await cluster.advance(hours=1)
    assert watched.changes[1:] == ["cleared 02 14:05+0100"]


@pytest.mark.parametrize("what", ["pause", "skip", "edit", "weekly", "after_end"])
async def test_a_time_that_nobody_expects_is_not_reported(what):
    schedules = {
        "weekly": Cron("0 2 * * sat", BERLIN),
        "after_end": Every(timedelta(hours=50), after_end=True),
    }
    async with watching(schedule=schedules.get(what, NIGHTLY)) as watched:
        client, cluster = watched.client, watched.cluster
        await cluster.advance(DAY)
        if what == "pause":
            await client.pause_job(watched.id)
        elif what == "skip":
            await client.skip_next(watched.id)
        elif what == "edit":
            await watched.put(Cron("0 3 * * *", BERLIN))
        await cluster.advance(2 * DAY)
        await client.resume_job(watched.id)
        await cluster.advance(DAY)
    assert watched.changes == []


async def test_the_days_of_a_pause_after_a_failure_are_reported():
    async with watching(schedule=Cron("0 2 * * *", BERLIN, pause_on_failure=True)) as watched:
        watched.broken = {2}
        await watched.cluster.advance(3 * DAY)
    assert watched.changes == ["firing 02 06:00+0100"]


@pytest.mark.parametrize(
    ("condition", "by"),
    [
        ("schedule_overdue", "24:00"),
        ("schedule_overdue", "6"),
        ("schedule_overdue", "06:00:30"),
        ("schedule_overdue", "06:00+01:00"),
        ("job_died", "06:00"),
        (NotificationCondition("schedule_overdue", for_ms=DAY), "06:00"),
    ],
)
async def test_an_invalid_rule_is_refused(condition, by):
    async with VirtualCluster() as cluster:
        with pytest.raises(InvalidRequest, match="by"):
            await cluster.client().put_notification_rule(
                "late", condition, NotificationJob("tell"), by=by
            )
