"""Times and decorators that do not do what their author means."""

import time
from datetime import UTC, datetime, timedelta, timezone
from zoneinfo import ZoneInfo

import pytest

from timeball import App, Cron
from timeball.client import At, Conflict, InvalidRequest
from timeball.client.definitions import times
from timeball.testing import SyncVirtualCluster

START = datetime(2026, 1, 1, tzinfo=UTC)
NOON = START + timedelta(hours=12)


@pytest.mark.parametrize(
    ("options", "function", "remedy"),
    [
        ({"schedule": At(NOON)}, lambda: None, "put_schedule"),
        ({"schedule": At(NOON)}, lambda user: None, "put_schedule"),
        ({"schedule": Cron("@daily")}, lambda user: None, "declare_schedule"),
        ({"schedule": Cron("@daily")}, lambda *, user: None, "declare_schedule"),
        ({"schedule": Cron("@daily"), "idempotency_key": "k"}, lambda: None, "with_options"),
    ],
)
def test_schedule_that_workers_would_never_run_is_refused(options, function, remedy):
    app = App("shop")
    with pytest.raises(TypeError, match=remedy):
        app.task(name="invite", **options)(function)
    assert app.tasks == {}


def test_scheduled_task_may_have_defaults():
    app, ran = App("shop"), []

    @app.task(schedule=Cron("@daily"))
    async def invite(user: str = "all") -> None:
        ran.append(user)

    with SyncVirtualCluster(tasks=app, start=NOON) as cluster:
        invite.with_options(run_at=NOON).enqueue(user="ann")
        cluster.advance(days=1)
    assert ran == ["ann", "all"]


def test_delete_of_a_schedule_that_is_in_another_queue_is_refused():
    remind = App("shop").task(name="remind")(lambda: None)
    in_europe = remind.with_options(queue="eu")
    with SyncVirtualCluster(start=START):
        in_europe.put_schedule("ann", Cron("@daily"))
        with pytest.raises(Conflict, match=r"with_options\(queue='eu'\).delete_schedule"):
            remind.delete_schedule("ann")
        assert remind.with_options(queue="default").delete_schedule("ann") is False
        assert in_europe.delete_schedule("ann") is True
        assert remind.delete_schedule("ann") is False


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
    yield set_zone
    monkeypatch.undo()
    time.tzset()


@pytest.mark.parametrize("machine", ["Europe/Berlin", "Europe/London"])
def test_present_offset_of_the_machine_is_refused_with_its_zone(machine_zone, machine):
    machine_zone(machine)
    with pytest.raises(InvalidRequest, match=f"present offset.*{machine}"):
        times.normalized(Cron("0 9 * * *", START.astimezone().tzinfo))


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


def test_local_mean_time_of_pytz_is_refused():
    pytz = pytest.importorskip("pytz")
    berlin, nine = pytz.timezone("Europe/Berlin"), datetime(2030, 1, 1, 9)
    assert times.normalized(At(berlin.localize(nine))).time == "2030-01-01T08:00:00+00:00"
    assert times.normalized(Cron("0 9 * * *", berlin)).time_zone == "Europe/Berlin"
    for wrong in (
        At(nine.replace(tzinfo=berlin)),
        Cron("@daily", start=nine.replace(tzinfo=berlin)),
    ):
        with pytest.raises(InvalidRequest, match=r"local mean time.*localize"):
            times.normalized(wrong)
    assert times.normalized(At(nine.replace(tzinfo=pytz.utc))).time == "2030-01-01T09:00:00+00:00"
