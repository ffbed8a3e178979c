"""Draws weeks of a nightly schedule with backfills, and tells them to the model and to a node."""

import asyncio
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from random import Random

from support.schedule_life.backfill_model import Days
from support.schedule_life.driver import Driver
from support.schedule_life.model import DAY, NIGHTLY, ZONE, Definition
from support.schedule_life.stories import MINUTE, OVERLAPS
from timeball.client.testing import VirtualCluster

BEGINNINGS = [datetime(2027, month, 24, 12, tzinfo=UTC) for month in (3, 10)]
"""A few days before each change of the clocks."""


def backfill_story(seed):
    """Return a beginning, a kind of schedule, its first definition, and methods of `Telling`."""
    pick = Random(seed).choice

    def draw(card):
        options = pick([False, False, True]), pick([None, None, 1, 3])
        edit = pick([{"plan": pick(NIGHTLY)}, {"overlap": pick(OVERLAPS)}, {}]) | {"card": card}
        steps = [
            *[("backfill", pick([0, 1, 3, 8, 14]), pick([0, 1, 4]), *options)] * 6,
            *[("attempt", pick(["succeed", "succeed", "slow", "retry", "retry", "die"]))] * 6,
            *[("wait", pick([1, 1, 2, 9]), pick([True, False]))] * 5,
            *[("cancel", pick(["first", "last", "backfill"]))] * 2,
            *[("edit", edit)] * 2,
            ("claim",),
            pick([("pause",), ("resume",), ("trigger",), ("failover",), ("failover",)]),
        ]
        return pick(steps)

    first = Definition(pick(NIGHTLY), overlap=OVERLAPS[seed % len(OVERLAPS)])
    steps = [draw(card) for card in range(1, pick(range(12, 30)))]
    return BEGINNINGS[seed % 2], pick(["declared", "file", "plain"]), first, steps


def tell_backfills(story):
    asyncio.run(_tell(*story))


async def _tell(beginning, kind, first, steps):
    async with VirtualCluster(start=beginning, temporary_store=False) as cluster:
        telling = Telling(Days(first, beginning), Driver(cluster, kind))
        assert await telling.driver.put(first, "put")
        ending = [("resume",), ("wait", 8, True), ("backfill", 16, 16, False, 3), ("wait", 1, True)]
        for step in [*steps, *ending]:
            await telling.take(step)
        assert not telling.model.line


class Telling:
    """Each step has a minute after noon to itself, so none coincides with a run."""

    def __init__(self, model, driver):
        self.model, self.driver, self.client = model, driver, driver.client
        self.taken, self._ids = [str(model.definition)], set()

    async def take(self, step):
        self.taken.append(f"{self.model.now:%m-%d %H:%M} {step}")
        await getattr(self, step[0])(*step[1:])
        await self._pass(MINUTE)
        state = self.driver.cluster._node.group.state
        failures = state.job(int(self.driver.job_id)).recurrence.failures
        self._compare("failures", failures, self.model.failures)
        await self._compare_days()

    def _compare(self, what, actual, expected):
        lines = [f"{what}: {actual}", f"expected: {expected}", *self.taken]
        assert actual == expected, "\n".join(lines)

    async def _compare_days(self):
        """Each backfilled time has one row, with the end of its latest run."""
        past = (await self.client.explain_job(self.driver.job_id, limit=1_000)).past
        times = self.model.backfilled - {run.time for run in self.model.line}
        rows = [
            (datetime.fromisoformat(at), x.state) for x in past for at in {x.first_at, x.last_at}
        ]
        shown = sorted((row for row in rows if row[0] in times), key=lambda row: row[0])
        self._compare("days", shown, sorted((at, self.model.ended[at]) for at in times))

    async def _pass(self, length):
        self.model.pass_time(length)
        await self.driver.cluster.advance_to(self.model.now)

    async def backfill(self, days_ago, more_days, again, at_once):
        first = self.model.now.astimezone(ZONE).date() - timedelta(days_ago)
        last = first + timedelta(more_days)
        filled = await self.client.backfill_job(
            self.driver.job_id, start=first, until=last, again=again, at_once=at_once
        )
        runs = self.model.backfill(first, last, again, at_once)
        views = [await self.client.execution(one) for one in filled.created]
        times = [datetime.fromisoformat(view.scheduled_at) for view in views]
        self._compare("backfilled", times, [run.time for run in runs])
        self._compare(
            "reused ids", (self._ids | set(self.driver.received)) & {*filled.created}, set()
        )
        for run, view in zip(runs, views, strict=True):
            run.id = view.execution_id
            run.is_repeat = view.nominal_at != view.scheduled_at
            self._ids.add(run.id)

    async def cancel(self, which):
        line = [run for run in self.model.line if not run.is_stopping]
        chosen = {"first": line[:1], "last": line[-1:], "backfill": [x for x in line if x.id]}
        for run in chosen[which]:
            self.model.cancel(run)
            own_id = f"{self.driver.job_id}-{round(run.time.timestamp() * 1_000)}"
            await self.client.cancel_execution(run.id or own_id)

    async def edit(self, changes):
        self.model.define(replace(self.model.definition, **changes))
        assert await self.driver.put(self.model.definition, "put")

    async def wait(self, days, has_workers):
        await self.report("succeed")
        for _ in range(days):
            while has_workers and await self.attempt("succeed"):
                pass
            await self._pass(DAY)
        while has_workers and await self.attempt("succeed"):
            pass

    async def attempt(self, outcome):
        await self.report("succeed")
        runs = await self.claim()
        if outcome != "slow":
            await self.report(outcome)
        return runs

    async def claim(self):
        runs = await self.driver.claim()
        self._compare("early runs", [run for run in runs if run[0] > self.model.now], [])
        self._compare("runs", runs, self.model.claim({time: since for time, _, since in runs}))
        return runs

    async def report(self, outcome):
        self.model.report(outcome)
        await self.driver.report(outcome)

    async def pause(self):
        self.model.is_paused = True
        await self.client.pause_job(self.driver.job_id)

    async def resume(self):
        self.model.is_paused = False
        await self.client.resume_job(self.driver.job_id)

    async def trigger(self):
        self.model.trigger()
        await self.client.trigger_job(self.driver.job_id)

    async def failover(self):
        await self.driver.lose_leader(timedelta())
