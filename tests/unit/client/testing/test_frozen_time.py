"""The clocks of test clusters, and times as values, under freezegun and time-machine."""

import asyncio
import subprocess
import sys
from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta

import pytest
from freezegun import freeze_time

from timeball.client import App, At, Cron, NotFound, current_execution, task
from timeball.client.testing import ImmediateCluster

pytestmark = pytest.mark.usefixtures("real_start")

DAY = timedelta(days=1)
IMPORTED_WHILE_FROZEN = """
import freezegun
freezegun.freeze_time("2030-01-02 03:04").start()
from datetime import UTC, date, datetime
from timeball.client import task
from timeball.client.testing import ImmediateCluster

@task
def echo(at: datetime, day: date | None, untyped) -> list[datetime | int]:
    return [at, day.day, untyped]

with ImmediateCluster([echo]):
    now = datetime.now(UTC)
    assert echo.enqueue(now, date.today(), now).result() == [now, 2, now]
"""


@dataclass
class Visit:
    day: date
    at: datetime


@task
def typed(at: datetime, day: date, visit: Visit) -> tuple[datetime, date, Visit]:
    return at, day, visit


@task
def untyped(value):
    return [value, date.today()]


@pytest.fixture
def cluster():
    with ImmediateCluster([typed, untyped]) as cluster:
        yield cluster


@freeze_time("2030-01-02 03:04")
def test_frozen_times_arrive_equal(cluster):
    now, today = datetime.now(UTC), date.today()
    sent = (now, today, Visit(today, datetime.now()))
    assert typed.enqueue(*sent).result() == sent
    assert untyped.enqueue({"at": now}).result() == [{"at": now}, today]


@freeze_time("2030-01-02 03:04")
def test_frozen_times_can_be_a_payload_and_a_schedule(cluster):
    client = cluster.client()
    job = client.create(payload=[date.today()], schedule=At(datetime.now(UTC)))
    assert client.job(job.job_id).payload == ["2030-01-02"]


@pytest.mark.slow
def test_timeball_and_its_tasks_can_be_imported_while_time_is_frozen():
    subprocess.run([sys.executable, "-c", IMPORTED_WHILE_FROZEN], check=True, timeout=100)


@task
async def nap() -> None:
    await asyncio.sleep(0.001)


@pytest.fixture(params=["freezegun", "time_machine"])
def freeze(request):
    if request.param == "freezegun":
        return freeze_time
    travel = pytest.importorskip("time_machine").travel
    return lambda to, tick=False: travel(to, tick=tick)


@pytest.mark.timeball(tasks=[nap])
@pytest.mark.parametrize("year", [2012, 2050])
@pytest.mark.parametrize("fixture", ["timeball_recording", "timeball_sync_cluster"])
def test_open_cluster_follows_the_frozen_time(request, fixture, freeze, year):
    cluster, today = request.getfixturevalue(fixture), datetime(year, 1, 14, tzinfo=UTC)
    earlier = nap.with_options(delay=timedelta(seconds=30)).enqueue()
    with freeze(today) as clock:
        cluster.run_due()
        jobs = [nap.with_options(**x).enqueue() for x in ({"run_at": today + DAY}, {"delay": DAY})]
        cluster.advance(minutes=1)
        assert cluster.now.replace(second=0, microsecond=0) == today + timedelta(minutes=1)
        assert [job.state() for job in (earlier, *jobs)] == ["succeeded"] + 2 * ["scheduled"]
        clock.move_to(today + 2 * DAY)
        assert cluster.now == today + 2 * DAY
        cluster.run_due()
        assert [job.state() for job in jobs] == 2 * ["succeeded"]


def test_inline_cluster_follows_a_ticking_clock_and_returns_to_the_present(cluster, freeze):
    present = cluster.now
    with freeze(datetime(2012, 1, 14, tzinfo=UTC), tick=True):
        job = nap.with_options(run_at=datetime.now(UTC) + DAY).enqueue()
        cluster.advance(hours=23)
        assert (job.state(), cluster.now.hour) == ("scheduled", 23)
    assert cluster.now >= present


def test_cluster_with_a_start_ignores_the_frozen_time(freeze):
    start = datetime(2020, 1, 1, tzinfo=UTC)
    with freeze(start - DAY), ImmediateCluster(start=start) as cluster:
        assert cluster.now == start


app = App("reports")


@app.task(schedule=Cron("0 9 * * *"))
async def report() -> None:
    print(current_execution().scheduled_at.date())


@pytest.mark.timeball(app)
@freeze_time("2050-01-14 08:59")
def test_schedule_fires_in_the_time_of_a_decorator(timeball_sync_cluster, capsys, caplog):
    timeball_sync_cluster.advance(minutes=2)
    assert (capsys.readouterr().out, caplog.messages) == ("2050-01-14\n", [])


@pytest.mark.timeball(app)
@pytest.mark.parametrize("day", ["2012-01-14", "2050-01-14"])
async def test_schedule_fires_in_the_frozen_time_of_an_async_test(timeball_cluster, day, capsys):
    with freeze_time(f"{day} 08:59"):
        await timeball_cluster.advance(minutes=2)
    assert capsys.readouterr().out == f"{day}\n"


@pytest.fixture(params=["timeball_recording", "timeball_sync_cluster"])
def any_cluster(request):
    return request.getfixturevalue(request.param)


def states(*jobs) -> list[str]:
    return [job.state() for job in jobs]


@pytest.mark.timeball(tasks=[nap])
@pytest.mark.parametrize("how", ["at once", "after a read", "with a margin", "ticking", "first"])
def test_time_passes_once_if_a_test_moves_both_clocks(any_cluster, freeze, how):
    today, margin = datetime(2030, 1, 14, tzinfo=UTC), timedelta(minutes=how == "with a margin")
    with freeze(today, tick=how == "ticking") as clock:
        jobs = [nap.with_options(delay=days * DAY).enqueue() for days in (2, 3, 5)]
        began = any_cluster.now
        for turn in (1, 2):
            if how == "first":
                any_cluster.advance(2 * DAY)
            clock.move_to(datetime.now(UTC) + 2 * DAY)
            if how == "after a read":
                assert jobs[-1].state() == "scheduled"
            if how != "first":
                any_cluster.advance(2 * DAY + margin)
            any_cluster.run_due()
            assert states(*jobs) == turn * ["succeeded"] + (3 - turn) * ["scheduled"]
        assert timedelta() <= any_cluster.now - began - 4 * DAY - 2 * margin < timedelta(seconds=1)


@pytest.mark.timeball(tasks=[nap])
def test_time_passes_once_if_a_test_freezes_it_ahead_for_an_advance(any_cluster, freeze):
    jobs = [nap.with_options(delay=days * DAY).enqueue() for days in (1, 3)]
    with freeze(any_cluster.now + 2 * DAY):
        any_cluster.advance(2 * DAY)
    assert states(*jobs) == ["succeeded", "scheduled"]


@pytest.mark.timeball(app)
def test_schedule_misses_no_run_if_a_test_moves_both_clocks(timeball_sync_cluster, freeze, capsys):
    with freeze(datetime(2030, 1, 14, tzinfo=UTC)) as clock:
        timeball_sync_cluster.run_due()
        clock.move_to(datetime(2030, 1, 17, tzinfo=UTC))
        timeball_sync_cluster.advance(days=3)
    assert capsys.readouterr().out.split() == ["2030-01-14", "2030-01-15", "2030-01-16"]


@pytest.mark.timeball(tasks=[nap])
@pytest.mark.parametrize("then", ["run_due", "enqueue", "now", "shorter", "longer"])
def test_advance_adds_to_a_move_that_it_does_not_repeat(any_cluster, freeze, then):
    today, by = datetime(2030, 1, 14, tzinfo=UTC), {"shorter": DAY / 2, "longer": 2 * DAY}
    with freeze(today) as clock:
        any_cluster.run_due()
        clock.move_to(today + DAY)
        if then == "run_due":
            any_cluster.run_due()
        elif then == "enqueue":
            nap.with_options(delay=DAY).enqueue()
        elif then == "now":
            assert any_cluster.now == today + DAY
        any_cluster.advance(by.get(then, DAY))
        assert any_cluster.now == today + DAY + by.get(then, DAY)


@pytest.mark.timeball(tasks=[nap])
@pytest.mark.parametrize("year", [2012, 2050])
def test_finished_jobs_do_not_age_by_a_freeze_around_run_due(any_cluster, freeze, year):
    earlier = nap.enqueue()
    any_cluster.run_due()
    job = nap.enqueue()
    with freeze(datetime(year, 1, 14, tzinfo=UTC)):
        any_cluster.run_due()
    assert [earlier.result(), job.result()] == [None, None]
    any_cluster.advance(days=6)
    assert states(earlier, job) == 2 * ["succeeded"]
    any_cluster.advance(days=3)
    nap.enqueue()  # a write drops what has expired
    with pytest.raises(NotFound):
        job.state()


@pytest.mark.timeball(tasks=[nap])
def test_delay_goes_on_after_a_freeze_in_the_past(timeball_recording, freeze):
    job = nap.with_options(delay=timedelta(hours=3)).enqueue()
    timeball_recording.advance(hours=1)
    with freeze(datetime(2012, 1, 14, tzinfo=UTC)):
        timeball_recording.advance(hours=1)
    timeball_recording.advance(minutes=59)
    assert job.state() == "scheduled"
    timeball_recording.advance(minutes=1)
    assert job.state() == "succeeded"
