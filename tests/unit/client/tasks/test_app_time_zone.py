"""`App(time_zone=…)`, and Django's zone."""

import subprocess
import sys
from datetime import datetime, timedelta, timezone
from zoneinfo import ZoneInfo

import pytest

from timeball.client import App, Cron, CronRule, Every, Union, WindowExcluded
from timeball.client.messages.schedules import time_zone_of
from timeball.client.runtime import django_project
from timeball.client.tasks.periodic import PeriodicTasks
from timeball.client.testing import RecordingCluster

NINE = "0 9 * * *"
NEW_YEAR = datetime(2030, 1, 1, tzinfo=ZoneInfo("Europe/Paris"))


def remind(user: str = "") -> None: ...


def declared(app, schedule):
    task = app.task(schedule=schedule)(remind)
    task.declare_schedule("eu", schedule, "eu")
    return PeriodicTasks([task]).request.jobs


@pytest.mark.parametrize("zone", ["Europe/Berlin", ZoneInfo("Europe/Berlin")])
def test_cron_rules_that_name_no_zone_have_that_of_their_app(zone):
    app = App("shop", time_zone=zone)
    union = Union([CronRule(NINE), CronRule(NINE, "UTC")])
    for job in declared(app, union):
        assert [rule.time_zone for rule in job.job.schedule.schedules] == ["Europe/Berlin", "UTC"]
    (task,) = app.tasks.values()
    with RecordingCluster(start="2026-01-01T00:00Z"):
        task.put_schedule("ann", Cron(NINE))
        task.put_schedule("bob", Cron(NINE, "UTC"))
        assert [each.next_at.hour for each in task.list_schedules()] == [8, 9]


@pytest.mark.parametrize(("own_zone", "hour"), [(None, 5), ("UTC", 6)])
def test_exclusions_of_a_schedule_without_a_zone_have_that_of_the_app(own_zone, hour):
    task = App("shop", time_zone="Europe/Berlin").task(remind)
    night = WindowExcluded("* 0-5 * * *", own_zone)
    with RecordingCluster(start="2026-01-01T00:00Z"):
        task.put_schedule("ann", Every(timedelta(hours=1), exclude=[night]))
        assert task.get_schedule("ann").next_at.hour == hour


def test_fingerprint_depends_on_the_zone_but_not_on_where_it_is_named():
    def fingerprints(schedule, **options):
        return [job.fingerprint for job in declared(App("shop", **options), schedule)]

    in_utc = fingerprints(Cron(NINE))
    assert in_utc == fingerprints(Cron(NINE, "UTC")) == fingerprints(Cron(NINE), time_zone="UTC")
    in_tokyo = fingerprints(Cron(NINE), time_zone="Asia/Tokyo")
    assert in_utc != in_tokyo == fingerprints(Cron(NINE, "Asia/Tokyo"))


@pytest.mark.parametrize("zone", ["Europe/Berln", "", 1, timezone(timedelta(minutes=7))])
def test_invalid_zone_is_refused_where_the_app_is_made(zone):
    with pytest.raises(ValueError, match="app 'shop': time_zone takes a name"):
        App("shop", time_zone=zone)


@pytest.mark.parametrize(
    ("of_app", "schedule", "zone"),
    [
        (None, Cron(NINE), "America/New_York"),
        (None, Every(months=1), "America/New_York"),
        (None, Every(timedelta(days=1), start="2030-01-01T09:00-05:00"), "America/New_York"),
        (None, Every(timedelta(hours=1), start="2030-01-01T09:00-05:00"), ""),
        (None, Cron(NINE, "UTC"), "UTC"),
        ("UTC", Cron(NINE), "UTC"),
        ("UTC", Every(timedelta(days=1), start="2030-01-01T09:00-05:00"), ""),
        ("Asia/Tokyo", Cron(NINE), "Asia/Tokyo"),
        ("Asia/Tokyo", Cron(NINE, start=NEW_YEAR), "Europe/Paris"),
        ("Asia/Tokyo", Cron(NINE, "Asia/Seoul", start=NEW_YEAR), "Asia/Seoul"),
        ("Asia/Tokyo", Cron(NINE, start=NEW_YEAR.astimezone(ZoneInfo("UTC"))), "Asia/Tokyo"),
    ],
)
def test_zone_is_the_schedules_or_else_that_of_its_start_its_app_or_django(
    monkeypatch, of_app, schedule, zone
):
    monkeypatch.setattr(django_project, "time_zone", lambda: "America/New_York")
    jobs = declared(App("shop", time_zone=of_app), schedule)
    assert [time_zone_of(each.job.schedule) for each in jobs] == [zone, zone]


DJANGO_PROJECT = """
import django
from django.conf import settings
from timeball import App, Cron
from timeball.client.tasks.periodic import PeriodicTasks

app = App("shop")
early = app.task(name="before_settings", schedule=Cron("0 9 * * *"))(lambda: None)
settings.configure(TIME_ZONE="Europe/Berlin")
django.setup()
task = app.task(name="remind", schedule=Cron("0 9 * * *"))(lambda: None)
task.declare_schedule("early", Cron("0 8 * * *"))
print(*(each.job.schedule.time_zone for each in PeriodicTasks([early, task]).request.jobs))
"""


def test_real_django_project_gives_its_zone_also_to_tasks_that_precede_its_settings():
    pytest.importorskip("django")
    done = subprocess.run(
        [sys.executable, "-c", DJANGO_PROJECT], capture_output=True, text=True, check=True
    )
    assert (done.stdout.split(), done.stderr) == (["Europe/Berlin"] * 3, "")
