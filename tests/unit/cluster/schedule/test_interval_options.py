"""Intervals by the calendar, from the end of a run, and with a run at once, in virtual time."""

import asyncio
from datetime import UTC, datetime, timedelta
from zoneinfo import ZoneInfo

import msgspec
import pytest

from timeball.client import (
    App,
    Conflict,
    Cron,
    DatesExcluded,
    Every,
    InvalidRequest,
    Retry,
    WindowExcluded,
    Worker,
    current_execution,
    task,
)
from timeball.client.definitions.canonical import canonical
from timeball.client.testing import VirtualCluster

BERLIN = "Europe/Berlin"
NOW = datetime(2027, 1, 4, 12, tzinfo=UTC)
JANUARY_31 = datetime(2027, 1, 31, 9, tzinfo=ZoneInfo(BERLIN))
TUESDAY = datetime(2027, 3, 16, 9, tzinfo=ZoneInfo(BERLIN))
SECOND, DAY = timedelta(seconds=1), timedelta(days=1)
CALL = {"task": "sync", "args": {}}


def after_end(seconds=10, **options):
    return Every(seconds * SECOND, after_end=True, **options)


@pytest.fixture
async def cluster():
    async with VirtualCluster(start=NOW) as cluster:
        cluster.api = cluster.client()
        yield cluster


@pytest.fixture
async def sync(cluster):
    """A task with a worker. `times` has each run's scheduled time, in seconds since `NOW`."""

    @task
    async def sync():
        run = current_execution()
        sync.times.append(round((run.scheduled_at - NOW) / SECOND))
        sync.local = run.scheduled_at_local
        await asyncio.sleep(sync.takes_s)
        if sync.error:
            raise sync.error

    sync.times, sync.takes_s, sync.error = [], 3, None
    async with Worker(cluster.client(), tasks=[sync]):
        yield sync


async def put(cluster, schedule, **options):
    return await cluster.api.put_job("sync", schedule=schedule, payload=CALL, **options)


async def local_times(cluster, schedule, count=3):
    preview = await cluster.api.preview_schedule(schedule, count=count)
    return [fire.local[:16] for fire in preview.fires if not fire.excluded]


# --- by the calendar ---------------------------------------------------------------------------


async def test_weeks_keep_their_local_time_only_with_a_zone(cluster):
    schedule = Every(14 * DAY, start=TUESDAY, time_zone=BERLIN)
    preview = await cluster.api.preview_schedule(schedule, count=2)
    assert [fire.local for fire in preview.fires] == [
        "2027-03-16T09:00:00+01:00",
        "2027-03-30T09:00:00+02:00",
    ]
    assert preview.description.startswith("Every 2 weeks on Tuesday at 09:00 (Europe/Berlin)")
    elapsed = await local_times(cluster, Every(14 * DAY, start=TUESDAY.isoformat()), 2)
    assert elapsed == ["2027-03-16T08:00", "2027-03-30T08:00"]


async def test_months_return_to_their_day_after_a_short_month(cluster):
    schedule = Every(months=1, start=JANUARY_31, time_zone=BERLIN)
    times = await local_times(cluster, schedule)
    assert times == ["2027-01-31T09:00", "2027-02-28T09:00", "2027-03-31T09:00"]
    preview = await cluster.api.preview_schedule(schedule, count=2)
    assert preview.fires[1].why == ["this month has no day 31, so its last day is used"]


async def test_months_follow_the_zone_of_their_start(cluster):
    first = datetime(2027, 3, 1, tzinfo=ZoneInfo(BERLIN))  # 28 February in UTC
    times = await local_times(cluster, Every(months=1, start=first), 2)
    assert times == ["2027-03-01T00:00", "2027-04-01T00:00"]


async def test_months_without_any_zone_follow_that_of_their_app(cluster):
    @App("shop", time_zone=BERLIN).task(schedule=Every(months=1, start=NOW + DAY))
    async def bill(): ...

    async with Worker(cluster.client(), tasks=[bill]):
        await cluster.advance(seconds=1)
    assert [each.job.schedule.time_zone async for each in cluster.api.schedules()] == [BERLIN]


async def test_clock_changes_are_explained(cluster):
    for day, note in (("03-27", "never show 02:30"), ("10-30", "the first time only")):
        start = datetime.fromisoformat(f"2027-{day}T02:30").replace(tzinfo=ZoneInfo(BERLIN))
        preview = await cluster.api.preview_schedule(
            Every(DAY, start=start, time_zone=BERLIN), count=2
        )
        assert note in preview.fires[1].why[-1]


async def test_exclusions_use_the_zone_of_the_interval(cluster):
    start = datetime(2027, 2, 1, 0, 30, tzinfo=ZoneInfo(BERLIN))
    schedule = Every(months=1, start=start, exclude=[DatesExcluded(["2027-03-01"])])
    assert await local_times(cluster, schedule, 2) == ["2027-02-01T00:30", "2027-04-01T00:30"]


async def test_edit_of_a_past_start_moves_the_day(cluster):
    for day in (31, 15):
        start = JANUARY_31.replace(year=2026, day=day)
        changed = await put(cluster, Every(months=1, start=start))
        assert changed.next_fires[0] == f"2027-01-{day}T08:00:00.000Z"


@pytest.mark.parametrize(("rule", "days"), [("all", [1, 2, 3]), ("one", [3]), ("none", [])])
async def test_days_that_were_missed_are_caught_up(cluster, sync, rule, days):
    job = await put(cluster, Every(DAY, time_zone=BERLIN, catch_up=rule))
    await cluster.api.pause_job(job.job_id)
    await cluster.advance(days=3, minutes=1)
    await cluster.api.resume_job(job.job_id, missed="catch_up")
    await cluster.advance(seconds=1)
    assert sync.times == [day * 86_400 for day in days]


async def test_backfill_runs_each_month_in_the_schedules_zone(cluster, sync):
    job = await put(cluster, Every(months=1, start=JANUARY_31.replace(year=2026)))
    filled = await cluster.api.backfill_job(
        job.job_id, start=NOW - 365 * DAY, until=NOW - 300 * DAY
    )
    await cluster.advance(seconds=4)
    assert len(filled.created) == len(sync.times) == 2
    assert sync.local.isoformat() == "2026-02-28T09:00:00+01:00"


@pytest.mark.parametrize(
    "schedule",
    [
        Every(months=3, start=JANUARY_31),
        Every(DAY, time_zone=BERLIN, immediately=True),
        after_end(immediately=True),
    ],
)
async def test_repeated_put_and_put_of_the_view_change_nothing(cluster, schedule):
    job = await put(cluster, schedule)
    await cluster.advance(seconds=1)
    shown = (await cluster.api.job(job.job_id)).schedule
    assert [(await put(cluster, one)).status for one in (schedule, shown)] == ["unchanged"] * 2


@pytest.mark.parametrize(
    ("schedule", "field"),
    [
        (Every(immediately=True), "interval_ms"),
        (Every(DAY, months=1), "months"),
        (Every(DAY / 4, time_zone=BERLIN), "time_zone"),
        (Every(DAY, time_zone="Europe/Berln"), "time_zone"),
        (Every(months=-1), "months"),
        (Every(months=1, after_end=True), "months"),
        (Every(DAY, time_zone=BERLIN, after_end=True), "time_zone"),
        (after_end(anchor=NOW), "anchor"),
        (after_end(catch_up="all"), "catch_up"),
        (after_end(overlap="cancel_running"), "overlap"),
    ],
)
async def test_combination_without_a_meaning_is_refused(cluster, schedule, field):
    with pytest.raises(InvalidRequest) as refused:
        await put(cluster, schedule)
    assert refused.value.errors[0].field == f"schedule.{field}"


def test_options_that_are_not_set_reach_neither_older_nodes_nor_digests():
    stated = Every(
        interval_ms=1_000, months=None, time_zone=None, after_end=False, immediately=False
    )
    assert stated == Every(interval_ms=1_000)
    assert msgspec.msgpack.decode(canonical(stated))["type"] == "every"


# --- immediately -------------------------------------------------------------------------------


async def test_immediate_run_happens_once_however_often_the_schedule_is_put(cluster, sync):
    for priority in (1, 1, 2):
        await put(cluster, Every(20 * SECOND, immediately=True), priority=priority)
        await cluster.advance(seconds=4)
    await put(cluster, Every(30 * SECOND, immediately=True))
    await cluster.advance(seconds=20)
    assert sync.times == [0, 30]


async def test_declared_immediate_run_is_not_repeated_by_restarts_or_deploys(cluster):
    runs = []
    for hours in (6, 6, 5):
        app = App("shop")

        @app.task(name="warm", schedule=Every(timedelta(hours=hours), immediately=True))
        async def warm():
            runs.append(current_execution().scheduled_at)

        async with Worker(cluster.client(), tasks=[warm]):
            await cluster.advance(seconds=2)
    (view,) = [each async for each in cluster.api.schedules()]
    assert (len(runs), view.job.schedule.interval_ms) == (1, 5 * 3_600_000)


async def test_immediate_run_precedes_the_start_and_counts_as_a_run(cluster, sync):
    schedule = Every(10 * SECOND, start=NOW + 5 * SECOND, immediately=True, max_runs=2)
    assert await local_times(cluster, schedule) == ["2027-01-04T12:00"] * 2
    await put(cluster, schedule)
    await cluster.advance(seconds=20)
    assert sync.times == [0, 5]


@pytest.mark.parametrize("field", ["start", "anchor"])
async def test_immediate_run_replaces_the_one_at_a_start_from_a_clock_that_is_ahead(
    cluster, sync, field
):
    schedule = Every(months=1, immediately=True, **{field: NOW + 2 * SECOND})
    assert await local_times(cluster, schedule, 2) == ["2027-01-04T12:00", "2027-02-04T12:00"]
    sync.takes_s = 0
    await put(cluster, schedule)
    await cluster.advance(seconds=1)
    assert (await put(cluster, schedule)).status == "unchanged"
    await put(cluster, schedule, priority=9)
    await cluster.advance(days=32)
    assert sync.times == [0, 31 * 86_400 + 2]
    assert (await put(cluster, schedule, priority=9)).status == "unchanged"


async def test_immediate_run_respects_an_exclusion(cluster):
    schedule = Every(DAY, immediately=True, exclude=[DatesExcluded(["2027-01-04"])])
    assert await local_times(cluster, schedule, 1) == ["2027-01-05T12:00"]


async def test_immediate_run_does_not_hide_that_all_later_ones_are_excluded(cluster):
    anchor, window = NOW + 30 * 60 * SECOND - DAY, WindowExcluded("30 12 * * *")
    with pytest.raises(InvalidRequest, match="excludes everything"):
        await put(cluster, Every(DAY, anchor=anchor, immediately=True, exclude=[window]))


async def test_immediate_run_that_jitter_delays_is_shown_as_the_next(cluster):
    job = await put(cluster, Every(months=1, start=JANUARY_31, immediately=True, jitter=DAY))
    explained = await cluster.api.explain_job(job.job_id)
    assert [fire.nominal_at for fire in explained.next] == job.next_fires
    assert [time[:10] for time in job.next_fires[:2]] == ["2027-01-04", "2027-01-31"]


def jittered(**options):
    return Every(10 * DAY, start=NOW + 5 * DAY, immediately=True, jitter=DAY, **options)


@pytest.mark.parametrize(
    ("options", "times"),
    [
        ({"until": NOW + 99 * DAY}, [0]),
        ({"after_end": True}, [0]),
        ({"max_runs": 1}, [0]),
        ({"exclude": [DatesExcluded(["2027-01-04"])]}, []),
    ],
)
async def test_edit_keeps_an_immediate_run_that_jitter_delays(cluster, sync, options, times):
    await put(cluster, jittered())
    job = await put(cluster, jittered(**options))
    if times:
        explained = await cluster.api.explain_job(job.job_id)
        assert job.next_fires[0][:10] == explained.next[0].nominal_at[:10] == "2027-01-04"
    await cluster.advance(days=2)
    assert sync.times == times


@pytest.mark.parametrize(
    ("pause", "missed", "catch_up", "fate"),
    [
        (SECOND, "skip", "one", "fired"),
        (2 * DAY, "skip", "one", "skipped"),
        (2 * DAY, "catch_up", "one", "fired"),
        (2 * DAY, "catch_up", "none", "missed"),
    ],
)
async def test_pause_treats_a_delayed_immediate_run_like_any_other(
    cluster, sync, pause, missed, catch_up, fate
):
    job = await put(cluster, jittered(catch_up=catch_up))
    await cluster.api.pause_job(job.job_id)
    await cluster.advance(pause)
    await cluster.api.resume_job(job.job_id, missed=missed)
    await cluster.advance(days=1)
    totals = (await cluster.api.job(job.job_id)).timetable
    assert sync.times == ([0] if fate == "fired" else [])
    assert (totals.skipped, totals.missed) == (fate == "skipped", fate == "missed")


async def test_triggered_run_postpones_a_delayed_immediate_run_after_the_end(cluster, sync):
    job = await put(cluster, Every(10 * DAY, after_end=True, immediately=True, jitter=DAY))
    await cluster.advance(seconds=1)
    await cluster.api.trigger_job(job.job_id)
    await cluster.advance(days=2)
    assert sync.times == [1]


# --- after_end ---------------------------------------------------------------------------------


async def test_interval_counts_from_the_end_of_each_run(cluster, sync):
    sync.takes_s = 12
    job = await put(cluster, after_end(max_runs=3))
    assert [time[11:19] for time in job.next_fires] == ["12:00:10"]
    await cluster.advance(seconds=15)
    explained = await cluster.api.explain_job(job.job_id)
    assert (explained.next, explained.health.status) == ([], "healthy")
    assert explained.description == "10 seconds after the previous run ends, at most 3 times"
    await cluster.advance(seconds=55)
    assert sync.times == [10, 32, 54]
    assert (await cluster.api.job(job.job_id)).state == "completed"


@pytest.mark.parametrize(
    ("options", "error", "times"),
    [
        ({"retry": Retry(max_attempts=1)}, ValueError(), [0, 13]),
        ({"retry": Retry(max_attempts=2, jitter_pct=0)}, ValueError(), [0, 0, 17]),
        ({"retry": Retry(max_attempts=1), "timeout_ms": 2_000}, None, [0, 12]),
        ({"expires_after_ms": 2_000}, ValueError(), [0, 13]),
        ({"deadline_ms": 4_000, "retry": Retry(initial_ms=60_000)}, ValueError(), [0, 14]),
    ],
    ids=["dead", "retried", "timed out", "expired", "deadline"],
)
async def test_schedule_goes_on_however_a_run_ends(cluster, sync, options, error, times):
    sync.error = error
    await put(cluster, after_end(immediately=True), **options)
    await cluster.advance(seconds=18)
    assert sync.times == times


async def test_schedule_goes_on_after_its_worker_is_lost(cluster):
    job = await put(cluster, after_end(immediately=True), retry=Retry(max_attempts=1))
    await cluster.api.claim(worker="lost", lease_ms=2_000)
    await cluster.advance(seconds=5)
    assert (await cluster.api.job(job.job_id)).next_fires[0][11:19] == "12:00:12"


async def test_schedule_goes_on_after_its_waiting_run_is_cancelled(cluster):
    job = await put(cluster, after_end(immediately=True))
    await cluster.advance(seconds=2)
    await cluster.api.start_bulk("cancel", queue="default")
    await cluster.advance(seconds=2)
    view = await cluster.api.job(job.job_id)
    assert (view.execution_counts["cancelled"], view.next_fires[0][11:19]) == (1, "12:00:12")


async def test_triggered_run_postpones_the_next_one(cluster, sync):
    job = await put(cluster, after_end())
    await cluster.advance(seconds=8)
    await cluster.api.trigger_job(job.job_id)
    await cluster.advance(seconds=1)
    assert (await cluster.api.trigger_job(job.job_id)).status == "skipped"
    await cluster.advance(seconds=14)
    assert sync.times == [8, 21]


@pytest.mark.parametrize(("action", "times"), [("replay", [0, 0, 18]), ("purge", [0, 13])])
async def test_schedule_goes_on_after_its_dead_letter_is_handled(cluster, sync, action, times):
    sync.error = ValueError()
    await put(cluster, after_end(immediately=True), retry=Retry(max_attempts=1))
    await cluster.advance(seconds=5)
    (letter,) = [one async for one in cluster.api.dead()]
    await getattr(cluster.api, action)([letter.execution_id])
    await cluster.advance(seconds=15)
    assert sync.times == times


@pytest.mark.parametrize(("paused_s", "next_s"), [(2, 13), (20, 25)])
async def test_pause_keeps_counting_from_the_last_end(cluster, sync, paused_s, next_s):
    job = await put(cluster, after_end(immediately=True))
    await cluster.advance(seconds=5)
    await cluster.api.pause_job(job.job_id)
    await cluster.advance(seconds=paused_s)
    await cluster.api.resume_job(job.job_id)
    await cluster.advance(seconds=8)
    assert sync.times == [0, next_s]


async def test_edits_count_from_the_last_end_and_miss_nothing(cluster, sync):
    job = await put(cluster, Cron("0 3 * * *"))
    await put(cluster, after_end(2))
    await cluster.advance(seconds=9)
    await put(cluster, after_end(15))
    await cluster.advance(seconds=9)
    await put(cluster, after_end(20))
    await cluster.advance(seconds=26)
    await put(cluster, Cron("*/5 * * * * *", catch_up="all"))
    await cluster.advance(seconds=2)
    assert sync.times == [2, 7, 30, 45]
    assert (await cluster.api.job(job.job_id)).timetable.missed == 0


async def test_run_waits_for_the_end_of_an_exclusion(cluster, sync):
    await put(cluster, after_end(immediately=True, exclude=[WindowExcluded("10-19 * * * * *")]))
    await cluster.advance(seconds=25)
    assert sync.times == [0, 20]


async def test_jitter_delays_only_the_first_run(cluster, sync):
    await put(cluster, after_end(immediately=True, jitter=9 * SECOND))
    await cluster.advance(seconds=24)
    assert sync.times == [0, 13]


async def test_backfill_is_refused_without_fixed_times(cluster):
    job = await put(cluster, after_end())
    with pytest.raises(Conflict, match="trigger it instead"):
        await cluster.api.backfill_job(job.job_id, start=NOW - DAY, until=NOW)
