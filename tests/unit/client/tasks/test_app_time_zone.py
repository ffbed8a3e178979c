"""`App(time_zone=…)`, and the warning of Django's zone."""

import subprocess
import sys
import warnings
from datetime import timedelta, timezone
from zoneinfo import ZoneInfo

import pytest

from timeball.client import App, Cron, CronRule, Every, Union, WindowExcluded
from timeball.client.runtime import django_project
from timeball.client.tasks import time_zones
from timeball.client.tasks.periodic import PeriodicTasks
from timeball.client.testing import RecordingCluster

NINE = "0 9 * * *"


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
    ("of_django", "of_app", "schedule", "count"),
    [
        ("Europe/London", None, Cron(NINE), 1),
        ("Europe/London", None, Cron("@daily"), 1),
        ("Europe/London", "UTC", Cron(NINE), 0),
        ("Europe/London", None, Cron(NINE, "UTC"), 0),
        ("Europe/London", None, Cron("*/5 * * * *"), 0),
        ("Europe/London", None, Every(timedelta(days=1)), 0),
        ("Etc/UTC", None, Cron(NINE), 0),
        (None, None, Cron(NINE), 0),
    ],
)
def test_django_project_hears_once_that_its_zone_does_not_apply(
    monkeypatch, of_django, of_app, schedule, count
):
    monkeypatch.setattr(django_project, "time_zone", lambda: of_django)
    monkeypatch.setattr(time_zones, "_reported_zones", set())
    with warnings.catch_warnings(record=True, action="always") as caught:
        declared(App("shop", time_zone=of_app), schedule)
    assert ["time_zone=settings.TIME_ZONE" in str(x.message) for x in caught] == [True] * count


DJANGO_PROJECT = """
import django
from django.conf import settings
from timeball import App, Cron

settings.configure(TIME_ZONE="Europe/Berlin")
django.setup()
task = App("shop").task(name="remind", schedule=Cron("0 9 * * *"))(lambda: None)
task.declare_schedule("early", Cron("0 8 * * *"))
"""


def test_real_django_project_gets_its_warning_once():
    pytest.importorskip("django")
    done = subprocess.run(
        [sys.executable, "-c", DJANGO_PROJECT], capture_output=True, text=True, check=True
    )
    [zone] = [line for line in done.stderr.splitlines() if "UsageWarning" in line]
    assert "TIME_ZONE, 'Europe/Berlin'" in zone
