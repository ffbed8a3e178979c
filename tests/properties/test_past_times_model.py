"""Asked why a schedule did not run at a time, a node says what a plain model has seen happen.

The model looks at the clock every quarter of an hour. Each history crosses a change of the clocks.
"""

import asyncio
import random
from dataclasses import dataclass, replace
from datetime import UTC, date, datetime, timedelta
from itertools import groupby
from zoneinfo import ZoneInfo

import pytest

from timeball.client import Cron, DatesExcluded, WindowExcluded, messages
from timeball.client.testing import VirtualCluster

pytestmark = pytest.mark.slow

ZONE = "Europe/Berlin"
STARTS = (datetime(2031, 3, 29, 14, 5, tzinfo=UTC), datetime(2031, 10, 25, 14, 5, tzinfo=UTC))
"""Each is 11 hours before Berlin's clocks change, and five minutes past a time of the model."""
QUARTER = timedelta(minutes=15)
MINUTE = timedelta(minutes=1)
QUARTERS = 72
MAX_EDITS = 10


@dataclass(frozen=True)
class Rule:
    minutes: tuple[int, ...]
    excluded_hours: tuple[int, ...] = ()
    excluded_day: str = ""

    def schedule(self):
        exclude = [WindowExcluded(f"* {hour} * * *") for hour in self.excluded_hours]
        exclude += [DatesExcluded([self.excluded_day])] if self.excluded_day else []
        expression = f"{','.join(map(str, self.minutes))} * * * *"
        return Cron(expression, time_zone=ZONE, exclude=exclude, overlap="allow", catch_up="all")

    def says(self, time):
        local = time.astimezone(ZoneInfo(ZONE))
        if local.minute not in self.minutes:
            return "unscheduled"
        if local.hour in self.excluded_hours or local.date().isoformat() == self.excluded_day:
            return "excluded"
        return "due"


def draw_rule(rng, start):
    rule = Rule(tuple(sorted(rng.sample([0, 15, 30, 45], rng.randint(1, 4)))))
    if rng.random() < 0.5:
        rule = replace(rule, excluded_hours=tuple(rng.sample([1, 3, 4, 5, 17, 18, 22], 2)))
    return replace(rule, excluded_day=start.date().isoformat()) if rng.random() < 0.1 else rule


class History:
    """Does random things to a schedule, and notes in `happened` what became of each time."""

    def __init__(self, cluster, rng):
        self.cluster = cluster
        self.client = cluster.client()
        self.rng = rng
        self.rule = draw_rule(rng, cluster.now)
        self.happened = {}
        self.paused_at = None
        self.skips = 0
        self.edits = 0
        self.held = []
        self.first_day = cluster.now.date()

    async def live(self):
        await self.client.update_queue("default", archive_keep_ms=20 * 86_400_000)
        put = await self.client.put_job("report", schedule=self.rule.schedule())
        self.job_id = put.job_id
        for _ in range(QUARTERS):
            await self.act()
            time = self.cluster.now + QUARTER - 5 * MINUTE
            await self.cluster.advance_to(time + 5 * MINUTE)
            self.note(time)
            await self.work()
        await self.report(self.held)

    async def act(self):
        client, job_id, roll = self.client, self.job_id, self.rng.random()
        if self.paused_at and roll < 0.15:
            await self.resume(catches_up=roll < 0.04)
        elif roll > (0.8 if self.paused_at else 0.95) and self.edits < MAX_EDITS:
            self.rule = draw_rule(self.rng, self.cluster.now)
            self.edits += 1
            await client.update_job(job_id, schedule=self.rule.schedule())
        elif not self.paused_at and roll < 0.12:
            await client.skip_next(job_id)
            self.skips += 1
        elif not self.paused_at and not self.skips and roll < 0.2:
            await client.pause_job(job_id)
            self.paused_at = self.cluster.now
        elif 0.5 < roll < 0.53:
            await client.trigger_job(job_id)

    async def resume(self, catches_up):
        await self.client.resume_job(self.job_id, missed="catch_up" if catches_up else "skip")
        for time in self.happened if catches_up else ():
            if time > self.paused_at and self.rule.says(time) == "due":  # by the present rule
                self.happened[time] = "due"
        self.paused_at = None

    def note(self, time):
        what = self.rule.says(time)
        if what == "due" and self.paused_at:
            what = "paused"
        elif what == "due" and self.skips:
            what = "requested"
            self.skips -= 1
        self.happened[time] = what

    async def work(self):
        """Claim what is due, and end the runs in any order."""
        claimed = await self.client.claim(worker="w", max_executions=100, lease_ms=3_600_000)
        ending = [run for run in claimed.executions if self.rng.random() < 0.7]
        await self.report(ending + self.held)
        self.held = [run for run in claimed.executions if run not in ending]

    async def report(self, runs):
        for run in runs:
            time = datetime.fromtimestamp(run.nominal_ms / 1000, UTC)
            dies = self.rng.random() < 0.1
            if time in self.happened:  # else it was triggered
                assert self.happened[time] == "due"
                self.happened[time] = "dead" if dies else "succeeded"
            if dies:
                failure = messages.Failure(run.execution_id, run.token, non_retryable=True)
                await self.client.fail([failure])
            else:
                await self.client.complete([messages.Success(run.execution_id, run.token)])

    async def answers(self):
        return {time: await why(self.client, self.job_id, time) for time in self.happened}

    async def check_days(self):
        """A day is explained by its first time without a run, or else by its first run."""
        days = groupby(self.happened, key=lambda time: time.astimezone(ZoneInfo(ZONE)).date())
        for day, times in days:
            outcomes = [self.happened[time] for time in times]
            left_out = [one for one in outcomes if one in ("paused", "requested")]
            runs = [one for one in outcomes if one in ("succeeded", "dead")]
            # Only the first day is whole: the pause at the end leaves out the rest of the last.
            if left_out or (runs and day == self.first_day):
                assert await why(self.client, self.job_id, day) == (left_out or runs)[0]


async def why(client, job_id, time):
    asked = (await client.explain_job(job_id, at=time, limit=1, fires=0)).at
    if asked.outcome is None:
        return asked.cause
    return asked.outcome.state or asked.outcome.reason


async def kept_runs(client):
    """Return whether successes are in memory, and whether they are in the archive."""
    in_memory = [one async for one in client.executions(state="succeeded")]
    return bool(in_memory), bool([one async for one in client.search_executions(state="succeeded")])


async def check(seed):
    async with VirtualCluster(start=STARTS[seed % 2], temporary_store=False) as cluster:
        history = History(cluster, random.Random(seed))
        await history.live()
        await history.client.pause_job(history.job_id)
        for days, kept in ((0, (True, True)), (8, (False, True)), (40, (False, False))):
            await cluster.advance(days=days)
            await history.client.create(queue="other")  # an entry applies the retention
            await cluster.advance(minutes=5)
            assert await kept_runs(history.client) == kept, seed
            assert await history.answers() == history.happened, seed
            await history.check_days()


@pytest.mark.parametrize("seed", range(2))
def test_why_agrees_with_what_happened(seed):
    asyncio.run(check(seed))


@pytest.mark.parametrize("first", range(0, 300, 10))
def test_seeded_histories_are_explained_as_they_happened(first):
    for seed in range(first, first + 10):
        asyncio.run(check(seed))


async def test_time_that_the_clocks_skip_is_explained_by_the_run_that_replaces_it():
    async with VirtualCluster(start=STARTS[0], temporary_store=False) as cluster:
        client = cluster.client()
        put = await client.put_job("report", schedule=Cron("30 2 * * *", time_zone=ZONE))
        await cluster.advance(days=1)
        asked = (await client.explain_job(put.job_id, at="2031-03-30T01:30+01:00")).at
        assert asked.cause == "unscheduled"
        assert "next time was 2031-03-30T03:00:00+02:00" in asked.detail
        assert "02:30" in asked.detail.partition("next time")[2]


async def test_date_is_a_whole_day_in_the_schedules_zone():
    async with VirtualCluster(start=STARTS[0], temporary_store=False) as cluster:
        client = cluster.client()
        holiday = DatesExcluded(["2031-04-01"])
        schedule = Cron("30 0,23 * * mon-fri", "Asia/Tokyo", exclude=[holiday], overlap="allow")
        job_id = (await client.put_job("report", schedule=schedule)).job_id
        await cluster.advance_to("2031-04-02T12:00+09:00")
        await client.skip_next(job_id)
        await cluster.advance(days=2)
        days = [date(2031, 3, 28) + timedelta(days=number) for number in (0, 2, 3, 4, 5, 9)]
        assert [await why(client, job_id, day) for day in days] == [
            *("unscheduled", "unscheduled", "scheduled", "excluded", "requested", "future")
        ]
        past = (await client.explain_job(job_id, at=days[4])).past
        assert [one.first_at[:16] for one in past] == ["2031-04-02T14:30", "2031-04-01T15:30"]


async def test_times_in_a_pause_are_listed_by_the_rule_that_they_had():
    async with VirtualCluster(start=STARTS[0], temporary_store=False) as cluster:
        client = cluster.client()
        job_id = (await client.put_job("report", schedule=Cron("0 * * * *"))).job_id
        await client.pause_job(job_id)
        await cluster.advance(hours=3)
        await client.update_job(job_id, schedule=Cron("30 * * * *"))
        await cluster.advance(hours=1)
        await client.resume_job(job_id)
        await cluster.advance(seconds=1)
        past = (await client.explain_job(job_id)).past
        paused = [(x.first_at[11:16], x.last_at[11:16], x.count) for x in past if x.reason]
        assert paused == [("15:00", "17:30", 4)]


async def test_node_says_so_when_edits_have_pushed_out_the_rule_of_a_time():
    async with VirtualCluster(start=STARTS[0], temporary_store=False) as cluster:
        client = cluster.client()
        job_id = (await client.put_job("report", schedule=Cron("0 0 1 1 *"))).job_id
        for day in range(2, MAX_EDITS + 3):
            await cluster.advance(hours=1)
            assert await why(client, job_id, STARTS[0] + MINUTE) == "unscheduled"
            await client.update_job(job_id, schedule=Cron(f"0 0 {day} 1 *"))
        assert await why(client, job_id, STARTS[0] + MINUTE) == "unknown"
        assert await why(client, job_id, STARTS[0] + 61 * MINUTE) == "unscheduled"


async def test_node_says_so_when_later_outcomes_have_pushed_out_that_of_a_time():
    async with VirtualCluster(start=STARTS[0], temporary_store=False) as cluster:
        client = cluster.client()
        job_id = (await client.put_job("report", schedule=Cron("* * * * *"))).job_id
        for _ in range(102):  # each run stays in memory, between two entries
            await client.skip_next(job_id)
            await cluster.advance(minutes=2, milliseconds=1)
        assert await why(client, job_id, STARTS[0] + MINUTE) == "unknown"
        assert await why(client, job_id, STARTS[0] + 5 * MINUTE) == "requested"


async def test_schedule_that_is_paused_until_a_date_shows_its_runs_from_then():
    async with VirtualCluster(start=STARTS[0], temporary_store=False) as cluster:
        client = cluster.client()
        job_id = (await client.put_job("report", schedule=Cron("0 3 * * *"))).job_id
        await client.pause_job(job_id, until="2031-04-05T03:00Z")
        coming = (await client.explain_job(job_id, fires=2)).next
        assert [one.nominal_at[:16] for one in coming] == ["2031-04-05T03:00", "2031-04-06T03:00"]
