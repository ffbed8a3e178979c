"""The forecast of schedules equals what the cluster then runs."""

import asyncio
import random
from collections import Counter
from contextlib import suppress
from datetime import UTC, datetime, timedelta

import pytest

from support.auth_nodes import AuthNodes
from support.raft_harness import virtual
from timeball.client import (
    At,
    Conflict,
    Cron,
    DatesExcluded,
    Every,
    Union,
    WindowExcluded,
    messages,
)
from timeball.client.testing import VirtualCluster
from timeball.cluster.api.endpoints import schedules
from timeball.cluster.schedule import forecast as forecasts
from timeball.cluster.state.model.records import Recurrence
from timeball.cluster.state.schema import definitions

NOW = datetime(2030, 3, 30, 21, 17, 23, tzinfo=UTC)
"""Berlin's clocks change in the following night."""
MINUTE, HOUR, DAY = 60_000, 3_600_000, 86_400_000
PERIODS = {"hour": HOUR, "day": DAY, "week": 7 * DAY}
CRONS = {
    "hour": ["*/4 * * * *", "10,40 */7 * * * *"],
    "day": ["30 */2 * * *", "30 2 * * *"],
    "week": ["0 9,17 * * *", "30 2 * * sun"],
}


def ms(at):
    return round(datetime.fromisoformat(at).timestamp() * 1_000)


def draw(rng, period, now_ms):
    span = PERIODS[period]
    windows = [WindowExcluded("20-39 * * * *"), WindowExcluded("0-29 * 0-9,22 * * *")]
    options = {
        "jitter_ms": rng.choice([90_000, span // 30]),
        "max_runs": rng.randint(3, 14),
        "start": now_ms + rng.randrange(span // 3),
        "until": now_ms + span // 2 + rng.randrange(span),
        "exclude": [rng.choice([*windows, DatesExcluded(["2030-04-01"], "Asia/Tokyo")])],
    }
    options = {name: value for name, value in options.items() if rng.random() < 0.35}
    interval, cron = span // 15 + rng.choice([0, 0, 7_000, 1]), rng.choice(CRONS[period])
    kinds = [
        lambda: Cron(cron, "Europe/Berlin", **options),
        lambda: Every(
            interval_ms=interval, anchor=now_ms + rng.randrange(-span, span // 3), **options
        ),
        lambda: Every(interval_ms=interval, immediately=True, **options),
        lambda: Every(interval_ms=DAY, time_zone="Europe/Berlin", **options),
        lambda: Union([Cron(cron), At(now_ms + rng.randrange(span))], **options),
    ]
    return rng.choice(kinds)()


async def populate(cluster, rng, period):
    client, span = cluster.client(), PERIODS[period]
    for number in range(24):
        job = messages.JobPut(schedule=draw(rng, period, cluster.now_ms), task=rng.choice("ab"))
        await client.apply_schedules(
            messages.ScheduleApply((messages.NamedJob(f"s{number}", job),))
        )
    await cluster.advance(timedelta(milliseconds=rng.choice([1, span // 10])))
    for view in [view async for view in client.schedules()]:
        for _ in range(rng.choice([0, 0, 0, 1, 3])):
            with suppress(Conflict):  # no run is left
                await client.skip_next(view.job_id)
        if rng.random() < 0.3:
            until = cluster.now_ms + rng.randrange(span // 50, span // 3)
            await client.pause_job(view.job_id, until=rng.choice([None, until, until]))


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("seed", range(6))
async def test_forecast_equals_the_runs_that_follow(seed):
    rng, period = random.Random(seed), list(PERIODS)[seed % 3]
    async with VirtualCluster(start=NOW) as cluster:
        client = cluster.client()
        await populate(cluster, rng, period)
        found = await client.forecast_schedules(period)
        start_ms, end_ms, peak_ms = ms(found.start_at), ms(found.end_at), ms(found.busiest.start_at)
        listed = {}
        for low, high in [(peak_ms, peak_ms + MINUTE), (end_ms - PERIODS[period] // 9, end_ms)]:
            due = client.schedules(due_after=low, due_before=high)
            listed[low, high] = {view.job_id async for view in due}
        order = [int(view.job_id) async for view in client.schedules(order="next_run", page_size=5)]
        await cluster.advance_to(end_ms + 1)
        claimed = (await client.claim(worker="w", max_executions=1_000)).executions
        tasks = {job.job_id: job.task async for job in client.jobs()}

    runs = [run for run in claimed if end_ms - PERIODS[period] < run.due_ms <= end_ms]
    assert (found.runs, found.estimated, found.omitted) == (len(runs), 0, 0)
    assert len(runs) > 50
    per_minute = Counter((run.due_ms - start_ms) // MINUTE for run in runs)
    assert Counter(dict(enumerate(found.runs_per_minute))) == per_minute
    assert found.busiest.runs == max(per_minute.values())
    at_peak = [tasks[run.job_id] for run in runs if 0 <= run.due_ms - peak_ms < MINUTE]
    assert found.busiest.tasks == Counter(at_peak)
    for (low, high), jobs in listed.items():
        assert jobs == {run.job_id for run in runs if low <= run.due_ms < high}
    soonest = [*dict.fromkeys(job for _, job in sorted((x.due_ms, int(x.job_id)) for x in runs))]
    assert (order[: len(soonest)], len(order)) == (soonest, found.schedules)


@virtual
async def test_a_key_gets_the_forecast_and_findings_of_its_own_queues_only():
    nodes = await AuthNodes().start()
    for queue in ("own", "hidden"):
        job = {"queue": queue, "task": queue, "schedule": {"type": "every", "interval_ms": HOUR}}
        await nodes.admin("PUT", f"/v1/jobs/by-name/{queue}", job)
    key = await nodes.create_key("tenant", "read", queues=["own"])
    found = (await nodes.ask(key, "GET", "/v1/schedules/forecast")).body
    assert (found["schedules"], found["runs"], found["busiest"]["tasks"]) == (1, 24, {"own": 1})
    assert (await nodes.ask(key, "GET", "/v1/schedules/forecast?queue=hidden")).status == 403
    assert (await nodes.ask(key, "GET", "/v1/schedules/forecast?period=year")).status == 400
    await asyncio.sleep(31)
    for path in ("/v1/schedules?order=next_run", "/v1/attention"):
        body = (await nodes.ask(key, "GET", path)).response.body
        assert (b"own" in body, b"hidden" in body) == (True, False)


async def test_forecast_says_what_it_has_estimated_or_omitted(monkeypatch):
    async with VirtualCluster(start=NOW) as cluster:
        client = cluster.client()
        await client.put_job("poll", schedule=Every(interval_ms=HOUR, after_end=True))
        await client.put_job("tick", schedule=Cron("* * * * *"))

        async def figures():
            found = await client.forecast_schedules()
            return found.runs, found.estimated, found.omitted

        assert await figures() == (24 + 1_440, 1, 0)
        monkeypatch.setattr(forecasts, "MAX_WORK", 500)
        assert await figures() == (24 + 1, 1, 1)
        monkeypatch.setattr(schedules, "MAX_SCAN_S", 0)
        assert await figures() == (0, 0, 2)


def test_equal_rules_share_their_work_despite_jitter_and_anchors(monkeypatch):
    monkeypatch.setattr(forecasts, "MAX_WORK", 20_000)
    now_ms = ms(NOW.isoformat())
    forecast = forecasts.Forecast(now_ms, now_ms + DAY)
    for job in range(1_000):
        for rule in definitions.Cron("*/5 * * * *", "UTC"), definitions.Every(300_000, 317 * job):
            timetable = definitions.Timetable((rule,), jitter_ms=200_000)
            list(forecast.add(Recurrence(timetable, 0, job_id=job), "sync"))
    list(forecast.finish())
    assert (sum(forecast.per_minute), forecast.omitted) == (2_000 * 288, 0)
