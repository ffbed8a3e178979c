"""A backfill runs the days that were asked for, and costs its schedule no run and no alert."""

import asyncio
from datetime import UTC, date, datetime, timedelta

import pytest

from timeball import App, Cron, NonRetryable, current_execution, task
from timeball.client import Conflict, InvalidRequest, NewStep, NotFound, Worker
from timeball.client.runners.attempt import environment
from timeball.cluster.state.schema.feature_levels import REPEATS

START = datetime(2027, 1, 10, 12, tzinfo=UTC)
HOUR, DAY = timedelta(hours=1), timedelta(days=1)

pytestmark = pytest.mark.timeball(start=START, raise_errors=False)


def january(day: int) -> date:
    return date(2027, 1, day)


class Nightly:
    """A schedule at 00:30 in Berlin, which is the day before in UTC. `days` lists its runs."""

    def __init__(
        self, cluster, queue="default", cron="30 0 * * *", zone="Europe/Berlin", **options
    ):
        self.cluster, self.client, self.queue = cluster, cluster.client(), queue
        self.days, self.keys, self.broken, self.previous = [], set(), set(), {}
        schedule = Cron(cron, zone, **options)

        @App("etl").task(name="nightly", queue=queue, schedule=schedule)
        async def nightly() -> None:
            run = current_execution()
            day = run.scheduled_at_local.day
            self.days.append(day)
            self.keys.add(run.idempotency_key)
            self.previous[day] = run.previous_success_at
            if day in self.broken:
                raise NonRetryable("no rates")

        self.task = nightly

    async def __aenter__(self):
        self.worker = Worker(self.cluster.client(), tasks=[self.task])
        await self.worker.__aenter__()
        await self.cluster.advance(seconds=1)
        self.id = (await self.client.job_by_name(f"{self.queue}.nightly")).job_id
        return self

    async def __aexit__(self, *error):
        await self.worker.__aexit__(*error)

    async def backfill(self, first, last, **options):
        """Return the days that have run."""
        self.days.clear()
        await self.task.abackfill(january(first), january(last), **options)
        await self.cluster.advance(minutes=1)
        return self.days

    async def health(self):
        return (await self.client.explain_job(self.id)).health.status


async def test_dates_are_whole_days_in_the_schedules_zone_up_to_now(timeball_cluster):
    async with Nightly(timeball_cluster) as nightly:
        assert await nightly.backfill(5, 5) == [5]
        assert await nightly.backfill(9, 12) == [9, 10]
        for first, last, field in ((11, 12, "start"), (9, 8, "until")):
            with pytest.raises(InvalidRequest, match=field):
                await nightly.backfill(first, last)
        with pytest.raises(InvalidRequest, match="not a date"):
            await nightly.client.backfill_job(nightly.id, start="2027-02-30", until="2027-02-30")


async def test_cancelled_days_run_and_days_that_have_succeeded_do_not(timeball_cluster):
    async with Nightly(timeball_cluster) as nightly:
        assert await nightly.backfill(4, 4) == [4]
        await nightly.client.pause_queue("default")
        for again in (False, True):  # a repeat that is cancelled in time leaves its day green
            filled = await nightly.task.abackfill(january(2), january(5), again=again)
            for execution_id in filled.created:
                await nightly.client.cancel_execution(execution_id)
        await nightly.client.resume_queue("default")
        assert await nightly.backfill(2, 5) == [2, 3, 5]
        assert await nightly.backfill(2, 5) == []
        await timeball_cluster.advance(days=20)  # the runs leave memory and the archive
        assert await nightly.backfill(2, 5) == []


async def test_again_repeats_each_ended_day_with_a_new_key_and_its_own_period(timeball_cluster):
    async with Nightly(timeball_cluster) as nightly:
        nightly.broken = {14}
        await timeball_cluster.advance(days=19)
        before, nightly.broken = dict(nightly.previous), set()
        assert await nightly.backfill(13, 15) == []
        assert await nightly.backfill(13, 15, again=True) == [13, 14, 15]
        assert len(nightly.keys) == 19 + 3
        await timeball_cluster.advance(days=1)
        assert nightly.previous == before | {15: before[14] + DAY, 30: before[29] + DAY}


@pytest.mark.parametrize("days_later", [0, 3])
async def test_days_that_ran_before_the_schedule_moved_do_not_run_again(
    timeball_cluster, days_later
):
    async with Nightly(timeball_cluster) as first:
        await timeball_cluster.advance(days=2)
        assert await first.backfill(9, 9) == [9]
    async with Nightly(timeball_cluster, "second") as second:
        await timeball_cluster.advance(days=1)
    async with Nightly(timeball_cluster, "third") as third:
        await timeball_cluster.advance(days=1 + days_later)
        filled = await third.task.abackfill(january(11), january(14))
        assert (filled.created, filled.warnings) == ([], [])
        runs = [await third.client.execution(one) for one in filled.existing]
        assert [one.job_id for one in runs] == [first.id, first.id, second.id, third.id]
        assert await third.backfill(8, 14) == [8, 10]
        assert await third.backfill(11, 11, again=True) == [11]
        assert first.keys.isdisjoint(third.keys)
        assert await third.backfill(8, 14) == []


@pytest.mark.parametrize("cron", ["10 0 * * *", "0 5 * * *"])
@pytest.mark.parametrize("days_later", [0, 20])
async def test_days_that_ran_before_their_hour_was_edited_do_not_run_again(
    timeball_cluster, cron, days_later
):
    async with Nightly(timeball_cluster) as old:
        assert await old.backfill(9, 10) == [9, 10]
        await timeball_cluster.advance(days=3)
    async with Nightly(timeball_cluster, cron=cron) as new:
        await timeball_cluster.advance(days=1 + days_later)
        assert await new.backfill(8, 14) == [8]
        assert await new.backfill(8, 14, again=True) == [8, 9, 10, 11, 12, 13, 14]


@pytest.mark.parametrize("cron", ["0 5 * * *", "0 * * * *"])
async def test_run_at_a_former_time_is_repeated_by_that_time(timeball_cluster, cron):
    async with Nightly(timeball_cluster):
        await timeball_cluster.advance(days=1)
    async with Nightly(timeball_cluster, cron=cron) as new:
        # This is what **Run again** sends.
        at = datetime(2027, 1, 10, 23, 30, tzinfo=UTC)
        await new.task.abackfill(at, at, again=True)
        await new.task.abackfill(at - DAY, at - DAY, again=True)  # which had no run
        await timeball_cluster.advance(minutes=1)
        assert new.days == [11]


@pytest.mark.parametrize("zone", ["Europe/London", "America/New_York", "Asia/Tokyo"])
async def test_repeats_are_for_the_days_that_were_asked_for_after_a_change_of_zone(
    timeball_cluster, zone
):
    async with Nightly(timeball_cluster):
        await timeball_cluster.advance(days=3)
    async with Nightly(timeball_cluster, zone=zone) as new:
        await timeball_cluster.advance(days=1)
        assert await new.backfill(10, 13) == [10]
        assert await new.backfill(11, 13, again=True) == [11, 12, 13]


async def test_gap_is_filled_after_an_edit_has_named_the_same_times_in_another_zone(
    timeball_cluster,
):
    async with Nightly(timeball_cluster) as old:
        assert await old.backfill(8, 8) == [8]
    async with Nightly(timeball_cluster, cron="30 23 * * *", zone="UTC") as new:
        assert await new.backfill(7, 8) == [8]


async def test_times_that_an_edit_has_added_to_a_day_have_not_run(timeball_cluster):
    async with Nightly(timeball_cluster):
        await timeball_cluster.advance(days=1)
    async with Nightly(timeball_cluster, cron="0 4,8 * * *") as new:
        assert await new.backfill(11, 11) == [11, 11]


async def test_times_that_a_move_has_added_have_not_run(timeball_cluster):
    async with Nightly(timeball_cluster):
        await timeball_cluster.advance(days=20)
    async with Nightly(timeball_cluster, "second", "30 1 * * *") as moved:
        await timeball_cluster.advance(hours=1)
        assert await moved.backfill(13, 14) == [13, 14]


async def test_backfill_warns_if_the_job_from_before_a_move_is_forgotten(timeball_cluster):
    async with Nightly(timeball_cluster):
        await timeball_cluster.advance(days=2)
    async with Nightly(timeball_cluster, "second") as moved:
        await timeball_cluster.advance(days=45)
        filled = await moved.task.abackfill(january(11), january(14))
        assert len(filled.created) == 2
        assert "2 of the times from" in filled.warnings[0]


async def test_active_day_gets_no_second_run(timeball_cluster):
    async with Nightly(timeball_cluster) as nightly:
        await nightly.backfill(4, 4)
        await nightly.client.pause_queue("default")
        first = await nightly.task.abackfill(january(4), january(5), again=True)
        second = await nightly.task.abackfill(january(4), january(5), again=True)
        assert (second.created, sorted(second.existing)) == ([], sorted(first.created))


async def test_old_day_does_not_clear_a_failure_and_the_latest_does(timeball_cluster):
    async with Nightly(timeball_cluster) as nightly:
        nightly.broken = {11, 12}
        await timeball_cluster.advance(days=2)
        nightly.broken = set()
        assert await nightly.backfill(5, 5) == [5]
        assert await nightly.health() == "failing"
        dead = [one.execution_id async for one in nightly.client.executions(state="dead")]
        await nightly.client.replay(min(dead))
        await timeball_cluster.advance(minutes=1)
        assert (nightly.days, await nightly.health()) == ([5, 11], "failing")
        assert await nightly.backfill(12, 12, again=True) == [12]
        assert await nightly.health() == "healthy"


async def test_backfilled_day_is_no_longer_the_latest_after_the_next_run(timeball_cluster):
    async with Nightly(timeball_cluster) as nightly:
        nightly.broken = {11}
        assert await nightly.backfill(10, 10) == [10]
        await timeball_cluster.advance(days=1)
        assert await nightly.backfill(10, 10, again=True) == [10]
        assert await nightly.health() == "failing"


async def test_only_the_latest_day_fails_or_pauses_its_schedule(timeball_cluster):
    async with Nightly(timeball_cluster, pause_on_failure=True) as nightly:
        nightly.broken = {5, 10}
        assert await nightly.backfill(5, 6) == [5, 6]
        assert await nightly.health() == "healthy"
        await nightly.backfill(10, 10)
        assert await nightly.health() == "failing"
        assert (await nightly.client.job(nightly.id)).timetable.paused.reason == "failure"


async def test_explain_shows_the_latest_run_of_each_day(timeball_cluster):
    async with Nightly(timeball_cluster) as nightly:
        nightly.broken = {11}
        await timeball_cluster.advance(days=2)
        nightly.broken = {12}
        await nightly.backfill(11, 12, again=True)
        for _ in range(2):  # with the runs, and without them
            before = START + 2 * DAY
            explained = await nightly.client.explain_job(nightly.id, before=before)
            assert explained.time_zone == "Europe/Berlin"
            assert [(x.first_at, x.state) for x in explained.past] == [
                ("2027-01-11T23:30:00.000Z", "dead"),
                ("2027-01-10T23:30:00.000Z", "succeeded"),
            ]
            then = await nightly.client.explain_job(nightly.id, at="2027-01-10T23:30:00Z")
            assert then.at.outcome.state == "succeeded"
            await timeball_cluster.advance(days=9)


async def test_day_that_is_backfilled_in_a_pause_is_not_caught_up_too(timeball_cluster):
    async with Nightly(timeball_cluster, catch_up="all") as nightly:
        await nightly.client.pause_job(nightly.id)
        await timeball_cluster.advance(days=1)
        await nightly.backfill(11, 11)
        await timeball_cluster.advance(days=9)
        await nightly.client.resume_job(nightly.id, missed="catch_up")
        await timeball_cluster.advance(minutes=1)
        assert nightly.days == list(range(11, 21))


async def hourly_runs(cluster, minutes, backfilled, **options):
    """Return the hour of each run that begins within 12 hours, and the most active at a time."""
    began, length = {}, timedelta(minutes=minutes)

    @App("etl").task(schedule=Cron("@hourly"))
    async def hourly() -> None:
        run = current_execution()
        began.setdefault((run.scheduled_at - START) // HOUR, cluster.now)
        await run.sleep("work", length)

    async with Worker(cluster.client(), tasks=[hourly]):
        await cluster.advance(minutes=45)
        if backfilled:
            await hourly.abackfill(START - backfilled * HOUR, START - HOUR, **options)
        await cluster.advance(hours=11, minutes=10)
    starts = began.values()
    return list(began), max(sum(x <= at < x + length for x in starts) for at in starts)


async def test_backfill_makes_no_run_skip_although_it_delays_several(timeball_cluster):
    hours, most = await hourly_runs(timeball_cluster, minutes=50, backfilled=2)
    assert (hours, most) == ([-2, 1, 2, 3, 4, -1, 5, 6, 7, 8, 9, 10, 11], 1)


async def test_ordinary_runs_that_overlap_are_skipped(timeball_cluster):
    hours, most = await hourly_runs(timeball_cluster, minutes=70, backfilled=0)
    assert (hours, most) == ([1, 3, 5, 7, 9, 11], 1)


async def test_runs_that_outlast_their_interval_do_not_starve_a_backfill(timeball_cluster):
    hours, _ = await hourly_runs(timeball_cluster, minutes=95, backfilled=2)
    assert hours[:2] == [-2, 1]
    assert -1 in hours


async def test_at_once_runs_that_many_beside_the_schedule(timeball_cluster):
    hours, most = await hourly_runs(timeball_cluster, minutes=50, backfilled=7, at_once=3)
    assert (sorted(hours), most) == ([*range(-7, 0), *range(1, 12)], 4)


async def test_only_the_first_runs_of_at_once_wait_for_a_worker(timeball_cluster):
    client = timeball_cluster.client()
    job = (await client.put_job("sync", schedule=Cron("@hourly"))).job_id
    runs = await client.backfill_job(job, start=START - 5 * HOUR, until=START - HOUR, at_once=3)
    await timeball_cluster.advance(minutes=1)
    ready = timeball_cluster._node.group.dispatcher.ready_depth("default")
    assert (len(runs.created), ready) == (5, 3)


async def test_repeat_does_not_take_the_id_of_a_scheduled_time(timeball_cluster):
    client = timeball_cluster.client()
    job = (await client.put_job("sync", schedule=Cron("@hourly"))).job_id
    await client.pause_job(job)
    span = {"start": START - 3 * HOUR, "until": START - HOUR}
    for execution_id in (await client.backfill_job(job, **span)).created:
        await client.cancel_execution(execution_id)
    await timeball_cluster.advance_to(START + HOUR)
    ids_ms = [int(x.partition("-")[2]) for x in (await client.backfill_job(job, **span)).created]
    assert min(ids_ms) < (START + HOUR).timestamp() * 1_000 < max(ids_ms)
    assert all(id_ms % 3_600_000 for id_ms in ids_ms)


async def test_cluster_with_an_older_node_takes_dates_and_refuses_the_options(timeball_cluster):
    client, state = timeball_cluster.client(), timeball_cluster._node.group.state
    state._store.level = state.supported_level = REPEATS - 1
    job = (await client.put_job("sync", schedule=Cron("@daily"))).job_id
    span = {"start": january(10), "until": january(10)}
    (created,) = (await client.backfill_job(job, **span)).created
    await client.cancel_execution(created)
    assert (await client.backfill_job(job, **span)).existing == [created]
    for options in ({"again": True}, {"at_once": 2}):
        with pytest.raises(Conflict, match="`again` or `at_once`"):
            await client.backfill_job(job, **span, **options)


def test_commands_get_the_time_of_a_repeat(timeball_recording):
    client, seen = timeball_recording.client(), []

    @task
    def sync() -> None:
        seen.append(environment(current_execution().delivery)["TIMEBALL_NOMINAL_MS"])

    job = sync.put_schedule("sync", Cron("@hourly")).job_id
    timeball_recording.advance(hours=1, minutes=30)
    client.backfill_job(job, start=START + HOUR, until=START + HOUR, again=True)
    timeball_recording.run_due()
    assert seen == [str(round((START + HOUR).timestamp() * 1_000))] * 2


async def test_repeat_of_a_workflow_gives_its_time_to_the_steps(timeball_cluster):
    client = timeball_cluster.client()
    job = await client.put_job("etl", schedule=Cron("@daily"), steps={"load": NewStep()})
    for again in (False, True):
        await client.backfill_job(job.job_id, start=january(5), until=january(5), again=again)
        await timeball_cluster.advance(seconds=1)
        (step,) = (await client.claim(worker="w")).executions
        assert step.step.nominal_ms == datetime(2027, 1, 5, tzinfo=UTC).timestamp() * 1_000
        await client.cancel_workflow(step.step.workflow_id, force=True)
        await timeball_cluster.advance(minutes=5)


async def test_durable_task_backfills_once(timeball_cluster):
    async with Nightly(timeball_cluster) as nightly:
        await nightly.backfill(5, 5)

        @task(queue="repairs")
        async def repair() -> None:
            await nightly.task.abackfill(january(5), january(5), again=True)
            await current_execution().sleep("rest", HOUR)

        async with Worker(timeball_cluster.client(), tasks=[repair]):
            await repair.aenqueue()
            await timeball_cluster.advance(hours=2)
        assert nightly.days == [5, 5]


def test_backfill_without_a_schedule_names_the_remedy(timeball_recording):
    with pytest.raises(TypeError, match="backfill_job"):
        task(january).backfill(january(1), january(2))

    @App("etl").task(schedule=Cron("@daily"))
    def undeclared() -> None: ...

    with pytest.raises(NotFound, match="start a worker"):
        undeclared.backfill(january(1), january(2))


async def test_a_backfill_takes_turns_with_a_schedule_that_is_always_busy(timeball_cluster):
    cluster, lags, old = timeball_cluster, [], []

    @App("etl").task(name="sync", schedule=Cron("* * * * *", overlap="buffer_one"))
    async def sync() -> None:
        at = current_execution().scheduled_at
        (old if at < START else lags).append(cluster.now - at)
        await asyncio.sleep(200 if at < START else 90)

    async with Worker(cluster.client(), tasks=[sync], lease_ms=600_000):
        await cluster.advance(minutes=3)
        await sync.abackfill(START - timedelta(minutes=5), START - timedelta(minutes=1))
        await cluster.advance(hours=1)
    assert len(old) == 5
    assert max(lags) < timedelta(minutes=8)  # it catches up before the next backfilled run
