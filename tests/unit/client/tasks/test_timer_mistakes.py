"""Times and decorators that do not do what their author means."""

import time
from datetime import UTC, datetime, timedelta, timezone
from zoneinfo import ZoneInfo

import pytest

from timeball import App, Cron
from timeball.client import At
from timeball.client.definitions import times
from timeball.testing import SyncVirtualCluster

START = datetime(2026, 1, 1, tzinfo=UTC)
NOON = START + timedelta(hours=12)


def test_at_in_a_decorator_is_reported_and_stays_the_default_of_enqueue(caplog):
    app, ran = App("shop"), []

    @app.task(schedule=At(NOON))
    async def launch() -> None:
        ran.append(cluster.now)

    @app.task(schedule=At(NOON))
    async def invite(user: str) -> None: ...

    with SyncVirtualCluster(tasks=app, start=START) as cluster:
        launch.enqueue()
        cluster.advance(days=1)
    assert ran == [NOON]
    (warning,) = [text for text in caplog.messages if "put_schedule" in text]
    assert "launch" in warning


def test_second_decorator_names_declare_schedule():
    app = App("shop")
    with pytest.raises(TypeError, match="declare_schedule"):

        @app.task(schedule=Cron("@daily"))
        @app.task(schedule=Cron("@hourly"))
        def report() -> None: ...


@pytest.fixture
def machine_zone(monkeypatch):
    def set_zone(name):
        monkeypatch.setenv("TZ", name)
        time.tzset()

    if not hasattr(time, "tzset"):
        pytest.skip("this system cannot change a process's zone")
    times._log_once.cache_clear()
    yield set_zone
    monkeypatch.undo()
    time.tzset()


@pytest.mark.parametrize(
    ("machine", "sent"), [("Europe/Berlin", "Etc/GMT-1"), ("Europe/London", "UTC")]
)
def test_present_offset_of_the_machine_is_reported_once(machine_zone, caplog, machine, sent):
    machine_zone(machine)
    schedule = Cron("0 9 * * *", START.astimezone().tzinfo)
    assert times.normalized(schedule).time_zone == times.normalized(schedule).time_zone == sent
    (warning,) = caplog.messages
    assert machine in warning


@pytest.mark.parametrize("machine", ["Europe/Berlin", "Europe/London", "Asia/Tokyo", "UTC"])
def test_utc_and_an_offset_that_is_meant_are_quiet(machine_zone, caplog, machine):
    machine_zone(machine)
    zones = [UTC, timezone(timedelta(hours=1)), ZoneInfo("Europe/Berlin")]
    if not time.daylight:
        zones.append(START.astimezone().tzinfo)
    for zone in zones:
        times.normalized(Cron("0 9 * * *", zone))
    times.normalized(At(START.astimezone()))
    assert caplog.messages == []


def test_local_mean_time_of_pytz_is_reported(caplog):
    pytz = pytest.importorskip("pytz")
    times._log_once.cache_clear()
    berlin, nine = pytz.timezone("Europe/Berlin"), datetime(2030, 1, 1, 9)
    assert times.normalized(At(berlin.localize(nine))).time == "2030-01-01T08:00:00+00:00"
    assert times.normalized(Cron("0 9 * * *", berlin)).time_zone == "Europe/Berlin"
    assert caplog.messages == []
    assert times.normalized(At(nine.replace(tzinfo=berlin))).time == "2030-01-01T08:07:00+00:00"
    (warning,) = caplog.messages
    assert "localize" in warning
