"""`run.wait_for(..., at=day)`, with a real node and worker in virtual time."""

from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta

import pytest

from timeball.client import (
    App,
    BlockTimeout,
    Cron,
    JobFailed,
    NonRetryable,
    Worker,
    current_execution,
)
from timeball.client.cli.execution_views import describe_waits
from timeball.client.testing import ImmediateCluster, SyncVirtualCluster, VirtualCluster

BERLIN = "Europe/Berlin"
DAY = timedelta(days=1)
NAME = "default.rates"


@dataclass
class Rates:
    day: str
    version: int


class Pipeline:
    """`follow` waits for a day of `rates`."""

    def __init__(self, cron="0 3 * * *", name="rates", **options):
        self.app = app = App("etl")
        self.version = 1
        self.is_broken = False

        @app.task(name=name, schedule=Cron(cron, BERLIN), **options)
        async def rates() -> Rates:
            run = current_execution()
            await run.sleep("work", timedelta(minutes=1))
            if self.is_broken:
                raise NonRetryable("no rates")
            return Rates(run.scheduled_at_local.date().isoformat(), self.version)

        @app.task(name="follow")
        async def follow(day: date) -> str:
            try:
                found = await current_execution().wait_for("rates", rates, at=day)
            except JobFailed as error:
                return f"{error.error_type}: {error.message}"
            return f"{found.day} v{found.version}"

        self.rates = rates
        self.follow = follow


async def waiting(cluster, pipeline, day):
    job = await pipeline.follow.aenqueue(day)
    await cluster.advance(seconds=2)
    return job


async def job_id(cluster, name=NAME):
    return (await cluster.client().job_by_name(name)).job_id


@pytest.mark.parametrize("start", ["2026-03-26T12:00Z", "2026-10-22T12:00Z"])
@pytest.mark.parametrize("cron", ["30 2 * * *", "30 0 * * *", "0 1,23 * * *"])
async def test_each_day_gets_its_own_last_run_through_a_change_of_the_clocks(start, cron):
    pipeline = Pipeline(cron)
    seen = []

    @pipeline.app.task(name="nightly", schedule=Cron("0 2 * * *", BERLIN, overlap="buffer_all"))
    async def nightly() -> None:
        run = current_execution()
        day = run.scheduled_at_local.date()
        found = await run.wait_for("rates", pipeline.rates, at=day)
        seen.append((day.isoformat(), found.day, cluster.now - run.scheduled_at))

    async with VirtualCluster(tasks=pipeline.app, start=start) as cluster:
        await cluster.advance(5 * DAY + timedelta(hours=11))
    first = date.fromisoformat(start[:10])
    days = [(first + number * DAY).isoformat() for number in range(1, 6)]
    assert [own for own, _, _ in seen] == [got for _, got, _ in seen] == days
    if cron == "0 1,23 * * *":
        assert all(waited > timedelta(hours=19) for _, _, waited in seen)


async def test_a_wait_begins_long_before_its_run_exists_and_names_it():
    pipeline = Pipeline()
    async with VirtualCluster(tasks=pipeline.app) as cluster:
        job = await waiting(cluster, pipeline, date(2026, 1, 4))
        await cluster.advance(2 * DAY)
        view = await cluster.client().execution(job.execution_id)
        text = "the run of schedule 'default.rates' for 2026-01-04T03:00:00+01:00"
        assert describe_waits(view.waiting_for) == text
        assert await job.result(wait=2 * DAY) == "2026-01-04 v1"
        assert cluster.now - datetime(2026, 1, 4, 2, 1, tzinfo=UTC) < timedelta(seconds=1)


async def test_a_wait_gets_the_latest_run_of_a_day_that_is_run_again():
    pipeline = Pipeline()
    day = date(2026, 1, 1)
    async with VirtualCluster(tasks=pipeline.app) as cluster:
        pipeline.is_broken = True
        assert await (await waiting(cluster, pipeline, day)).result() == "NonRetryable: no rates"
        assert await (await waiting(cluster, pipeline, day)).result() == "NonRetryable: no rates"
        pipeline.is_broken = False
        for pipeline.version in (2, 3):
            rates = await job_id(cluster)
            await cluster.client().backfill_job(rates, start=day, until=day, again=True)
            during = await waiting(cluster, pipeline, day)
            assert await during.result(wait=DAY) == f"2026-01-01 v{pipeline.version}"
            after = await waiting(cluster, pipeline, day)
            assert await after.result() == f"2026-01-01 v{pipeline.version}"


@pytest.mark.parametrize("how", ["before its creation", "skipped", "paused"])
async def test_a_day_without_a_run_is_waited_for_until_it_is_backfilled(how):
    pipeline = Pipeline()
    day = date(2025, 12, 20) if how == "before its creation" else date(2026, 1, 1)
    async with VirtualCluster(tasks=pipeline.app) as cluster:
        client = cluster.client()
        job = await waiting(cluster, pipeline, day)
        rates = await job_id(cluster)
        if how != "before its creation":
            await (client.skip_next if how == "skipped" else client.pause_job)(rates)
        await cluster.advance(DAY)
        await client.resume_job(rates)
        await cluster.advance(DAY)
        assert await job.state() != "succeeded"
        await client.backfill_job(rates, start=day, until=day)
        assert await job.result(wait=DAY) == f"{day} v1"


async def test_a_wait_outlasts_a_pause_whose_day_is_caught_up():
    pipeline = Pipeline()
    async with VirtualCluster(tasks=pipeline.app) as cluster:
        job = await waiting(cluster, pipeline, date(2026, 1, 1))
        await cluster.client().pause_job(rates := await job_id(cluster))
        await cluster.advance(DAY)
        await cluster.client().resume_job(rates, missed="catch_up")
        assert await job.result(wait=DAY) == "2026-01-01 v1"


async def test_days_from_before_a_schedule_has_moved_twice_keep_their_outcomes():
    releases = [Pipeline(queue=queue) for queue in ("default", "second", "third")]
    async with VirtualCluster() as cluster:
        async with Worker(cluster.client(), tasks=releases[0].app):
            await cluster.advance(3 * DAY)
        async with Worker(cluster.client(), tasks=releases[1].app):
            await cluster.advance(2 * DAY)
        async with Worker(cluster.client(), tasks=releases[2].app):
            await cluster.advance(DAY)
            jobs = [await waiting(cluster, releases[2], date(2026, 1, day)) for day in range(1, 7)]
            ran = [await job.result(wait=DAY) for job in jobs]
    assert ran == [f"2026-01-0{day} v1" for day in range(1, 7)]


async def test_a_time_limit_ends_the_wait():
    pipeline = Pipeline()

    @pipeline.app.task
    async def impatient() -> str:
        run = current_execution()
        try:
            async with run.timeout("rates", timedelta(hours=4)):
                return str(await run.wait_for("rates", NAME, at=date(2025, 1, 1)))
        except BlockTimeout:
            return "late"

    async with VirtualCluster(tasks=pipeline.app):
        assert await (await impatient.aenqueue()).result(wait=DAY) == "late"


async def test_a_day_without_a_time_fails():
    pipeline = Pipeline("0 3 * * mon-fri")
    async with VirtualCluster(tasks=pipeline.app) as cluster:
        job = await waiting(cluster, pipeline, date(2026, 1, 3))
        assert await job.result() == "NoRun: schedule 'default.rates' has no time for 2026-01-03"


async def test_the_end_of_the_schedule_fails_its_waits():
    pipeline = Pipeline()
    async with VirtualCluster(tasks=pipeline.app) as cluster:
        jobs = [await waiting(cluster, pipeline, date(2026, 1, day)) for day in (1, 9)]
        await cluster.client().cancel(await job_id(cluster))
        for job in jobs:
            assert (await job.result(wait=DAY)).startswith(("NoRun", "ChildCancelled"))
        assert cluster.now < datetime(2026, 1, 1, 1, tzinfo=UTC)


async def test_the_last_run_of_a_schedule_can_be_waited_for():
    app = App("etl")

    @app.task(name="rates", schedule=Cron("0 3 * * *", max_runs=2))
    async def rates() -> int:
        await current_execution().sleep("work", timedelta(hours=1))
        return current_execution().scheduled_at.day

    @app.task
    async def follow(day: int) -> int | str:
        try:
            return await current_execution().wait_for("rates", rates, at=date(2026, 1, day))
        except JobFailed as error:
            return str(error)

    async with VirtualCluster(tasks=app) as cluster:
        await cluster.advance(seconds=2)
        early = [await follow.aenqueue(day) for day in (2, 3)]
        await cluster.advance_to("2026-01-02T03:30Z")
        during = await follow.aenqueue(2)
        await cluster.advance(DAY)
        jobs = [*early, during, await follow.aenqueue(2)]
        ended = "wait_for 'rates' has failed: the schedule has ended without that run"
        assert [await job.result(wait=DAY) for job in jobs] == [2, ended, 2, 2]


@pytest.mark.parametrize(
    "change", [{"queue": "moved"}, {"name": "fx", "aliases": ["rates"]}, {"priority": 3}]
)
async def test_a_wait_follows_its_schedule_through_a_deploy(change):
    old, new = Pipeline(), Pipeline(**change)
    async with VirtualCluster() as cluster:
        async with Worker(cluster.client(), tasks=old.app):
            await cluster.advance(seconds=2)
            jobs = [await waiting(cluster, old, date(2026, 1, day)) for day in (1, 2)]
        async with Worker(cluster.client(), tasks=new.app):
            await cluster.advance(seconds=30)
            jobs.append(await waiting(cluster, new, date(2026, 1, 3)))
            for day, job in enumerate(jobs, 1):
                assert await job.result(wait=2 * DAY) == f"2026-01-0{day} v1"


async def test_a_day_that_ran_before_its_time_was_edited_counts():
    old, new = Pipeline(), Pipeline("0 1 * * *")
    async with VirtualCluster() as cluster:
        async with Worker(cluster.client(), tasks=old.app):
            await cluster.advance(hours=12)
        async with Worker(cluster.client(), tasks=new.app):
            await cluster.advance(seconds=30)
            for day in (1, 2):
                job = await waiting(cluster, new, date(2026, 1, day))
                assert await job.result(wait=DAY) == f"2026-01-0{day} v1"


async def test_a_run_that_waits_for_its_own_day_fails_and_one_may_wait_for_the_day_before():
    app = App("etl")
    seen = []

    @app.task(schedule=Cron("0 3 * * *"))
    async def chain() -> int:
        run = current_execution()
        day = run.scheduled_at.date()
        try:
            found = await run.wait_for("before", chain, at=day if day.day == 1 else day - DAY)
        except JobFailed as error:
            found = error.error_type
        seen.append(found)
        return day.day

    async with VirtualCluster(tasks=app, check_replays=False) as cluster:
        await cluster.advance(3 * DAY)
    assert seen == ["Deadlock", 1, 2]


def test_a_plain_task_waits_for_an_exact_time_by_name():
    pipeline = Pipeline()

    @pipeline.app.task
    def plain(at: datetime) -> object:
        try:
            return current_execution().sync.wait_for("rates", NAME, at=at)
        except JobFailed as error:
            return error.error_type

    with SyncVirtualCluster(tasks=pipeline.app) as cluster:
        cluster.advance(seconds=2)
        at = datetime(2026, 1, 2, 2, tzinfo=UTC)
        assert plain.enqueue(at).result(wait=2 * DAY) == {"day": "2026-01-02", "version": 1}
        assert plain.enqueue(at + timedelta(minutes=1)).result() == "NoRun"


def test_an_inline_test_runs_the_awaited_day():
    pipeline = Pipeline()
    with ImmediateCluster(tasks=pipeline.app, start="2026-01-01T00:00Z") as cluster:
        unknown = pipeline.follow.enqueue(date(2026, 1, 2)).result()
        assert unknown.startswith("NoRun: there is no schedule 'default.rates'")
        pipeline.rates.submit(cluster.client())
        assert pipeline.follow.enqueue(date(2026, 1, 2)).result() == "2026-01-02 v1"


@pytest.mark.parametrize(
    ("target", "at", "message"),
    [
        ("rates", None, "pass at="),
        ("follow", date(2026, 1, 1), "has no schedule"),
        ("rates", "2026-01-01", "takes a date"),
        ("rates", datetime(2026, 1, 1), "time zone"),
    ],
)
def test_bad_arguments_are_named(target, at, message):
    pipeline = Pipeline()

    @pipeline.app.task
    async def wrong() -> None:
        await current_execution().wait_for("rates", getattr(pipeline, target), at=at)

    with ImmediateCluster(tasks=pipeline.app), pytest.raises(TypeError, match=message):
        wrong.enqueue()
