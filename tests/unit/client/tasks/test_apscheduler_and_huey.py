"""Each silent difference that the guide lists, on the real libraries and on Timeball."""

import os
import re
import subprocess
import sys
from datetime import UTC, datetime, timedelta
from queue import Queue

import pytest
from apscheduler import events
from apscheduler.schedulers.background import BackgroundScheduler
from apscheduler.triggers.cron import CronTrigger
from huey import MemoryHuey, SqliteHuey, crontab

from support.building import ROOT
from timeball import App, Cron, current_execution
from timeball.client import At
from timeball.testing import SyncVirtualCluster

START = datetime(2026, 1, 1, tzinfo=UTC)  # a Thursday
WEEK = timedelta(days=7)


def of_apscheduler(trigger):
    found, time = [], START
    while (time := trigger.get_next_fire_time(None, time + timedelta(seconds=1))) < START + WEEK:
        found.append(f"{time:%a %H:%M}")
    return found


def of_huey(**fields):
    minutes = (START + timedelta(minutes=number) for number in range(7 * 24 * 60))
    return [f"{time:%a %H:%M}" for time in filter(crontab(**fields), minutes)]


def shop(schedule, ran, **options):
    app = App("shop", **options)

    @app.task(schedule=schedule)
    async def report() -> None:
        ran.append(f"{current_execution().scheduled_at:%a %H:%M}")

    return app


def of_timeball(expression, **options):
    with SyncVirtualCluster(tasks=shop(Cron(expression), ran := [], **options)) as cluster:
        cluster.advance(WEEK)
    return ran


def outcome_in_apscheduler(function, **options):
    scheduler, seen = BackgroundScheduler(timezone=UTC), Queue()
    ends = events.EVENT_JOB_EXECUTED | events.EVENT_JOB_ERROR | events.EVENT_JOB_MISSED
    scheduler.add_listener(lambda event: seen.put(event.code), ends | events.EVENT_JOB_REMOVED)
    scheduler.add_job(
        function, "date", run_date=datetime.now(UTC) - timedelta(seconds=2), **options
    )
    scheduler.start()
    (code,) = {seen.get(), seen.get()} - {events.EVENT_JOB_REMOVED}
    assert scheduler.get_jobs() == []
    scheduler.shutdown()
    return code


def test_every_row_of_the_table_has_a_test():
    page = (ROOT / "docs/guides/coming-from-apscheduler-or-huey.md").read_text("utf-8")
    _, *subjects = re.findall(r"^\| (.+?) \|", page.split("\n## ")[1], re.MULTILINE)
    assert subjects
    assert {f"test_{each.replace(' ', '_')}" for each in subjects} <= globals().keys()


def test_weekday_0():
    monday = of_timeball("0 3 * * mon")
    assert of_apscheduler(CronTrigger(day_of_week=0, hour=3, timezone=UTC)) == monday
    assert of_apscheduler(CronTrigger.from_crontab("0 3 * * 0", UTC)) == monday == ["Mon 03:00"]
    assert of_huey(minute=0, hour=3, day_of_week=0) == of_timeball("0 3 * * 0") == ["Sun 03:00"]


def test_time_zone():
    source = "from apscheduler.triggers.cron import *; print(CronTrigger(hour=3).timezone)"
    in_tokyo = os.environ | {"TZ": "Asia/Tokyo"}
    assert subprocess.check_output([sys.executable, "-Pc", source], env=in_tokyo) == b"Asia/Tokyo\n"
    assert MemoryHuey().utc
    assert of_timeball("0 12 * * mon") == ["Mon 12:00"]
    assert of_timeball("0 12 * * mon", time_zone="Asia/Tokyo") == ["Mon 03:00"]


@pytest.mark.filterwarnings("ignore:.*either day field")
def test_two_day_fields():
    assert of_apscheduler(CronTrigger.from_crontab("0 3 1-7 * mon", UTC)) == ["Mon 03:00"]
    assert of_huey(minute=0, hour=3, day="1-7", day_of_week=1) == ["Mon 03:00"]
    assert len(of_timeball("0 3 1-7 * mon")) == 7
    assert of_timeball("0 3 * * mon#1") == ["Mon 03:00"]


def test_omitted_minute():
    assert of_apscheduler(CronTrigger(hour=3, timezone=UTC)) == of_timeball("0 3 * * *")
    every_minute = [f"Mon 03:{minute:02}" for minute in range(60)]
    assert of_huey(hour=3, day_of_week=1) == of_timeball("* 3 * * mon") == every_minute


def test_late_runs():
    def runs_an_hour_late(schedule, **options):
        app = shop(schedule, ran := [], **options)
        with SyncVirtualCluster() as cluster:
            app.running().start().stop()
            cluster.advance(hours=4)
            with app.running():
                cluster.advance(minutes=1)
        return bool(ran)

    assert outcome_in_apscheduler(lambda: None) == events.EVENT_JOB_MISSED
    assert runs_an_hour_late(Cron("0 3 * * *"))
    assert runs_an_hour_late(Cron("0 3 * * *", catch_up_window=timedelta(minutes=1)))
    assert not runs_an_hour_late(Cron("0 3 * * *"), expires_after=timedelta(minutes=1))


def test_retries():
    calls = []

    def fail(where: str) -> None:
        calls.append(where)
        raise OSError

    outcome_in_apscheduler(fail, args=["apscheduler"], misfire_grace_time=None)
    huey = MemoryHuey()
    huey.task()(fail)("huey")
    huey.execute(huey.dequeue())
    assert huey.pending() == huey.scheduled() == []
    for where, options in (("default", {}), ("kept", {"retry_on": ()})):
        task = App("shop", **options).task(fail)
        with SyncVirtualCluster(tasks=[task]) as cluster:
            task.enqueue(where)
            cluster.run_until_idle()
    assert calls == ["apscheduler", "huey", *["default"] * 5, "kept"]


def test_deleted_schedules(tmp_path):
    BackgroundScheduler(timezone=UTC).add_job(lambda: None, "cron", hour=3)
    assert BackgroundScheduler(timezone=UTC).get_jobs() == []
    before, after = (SqliteHuey(filename=str(tmp_path / "huey.db")) for _ in range(2))
    before.periodic_task(crontab())(lambda: None)
    assert [len(huey.read_periodic(START)) for huey in (before, after)] == [1, 0]
    before.storage.close()
    after.storage.close()

    with SyncVirtualCluster() as cluster:
        shop(Cron("0 3 * * *"), ran := []).running().start().stop()
        for prune in (False, True):
            with shop(None, ran).running(prune=prune):
                cluster.advance(days=1)
            assert len(list(cluster.client().schedules())) == (0 if prune else 1)
    assert ran == []


def test_calling_a_task(timeball_recording):
    def double(number: int) -> int:
        return 2 * number

    huey, task = MemoryHuey(), App("shop").task(double)
    assert (huey.task()(double)(2).get(), len(huey.pending())) == (None, 1)
    assert (task(2), timeball_recording.enqueued()) == (4, [])


def test_form_for_the_trigger_date_runs_once_in_a_script_that_starts_three_times():
    page = (ROOT / "docs/guides/coming-from-apscheduler-or-huey.md").read_text("utf-8")
    assert '| the trigger `"date"` | | [`task.put_schedule(name, At(…))`]' in page
    app = shop(None, ran := [])
    (report,) = app.tasks.values()
    with SyncVirtualCluster(tasks=app, start=START) as cluster:
        for _ in range(3):  # twice before the time, and once after it
            report.put_schedule("launch", At(START + timedelta(days=3)))
            cluster.advance(days=2)
    assert ran == ["Sun 00:00"]
