"""The clocks of test clusters, and times as values, under freezegun and time-machine."""

import asyncio
import subprocess
import sys
from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta

import pytest
from freezegun import freeze_time

from timeball.client import App, At, Cron, current_execution, task
from timeball.client.testing import ImmediateCluster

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
