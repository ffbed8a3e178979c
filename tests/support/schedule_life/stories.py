"""Draws the life of a subscription, and tells it to the model and to a node, which must agree."""

import asyncio
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from random import Random

from hypothesis import strategies as st

from support.schedule_life.driver import Driver
from support.schedule_life.model import CRON, DAY, STEPS, TIMER, Definition, Model
from timeball.client.testing import VirtualCluster

BEGINNING = datetime(2027, 1, 30, 12, tzinfo=UTC)
MINUTE, SECOND = timedelta(minutes=1), timedelta(seconds=1)
STARTS = (None, 0, 0.02, 3, -3, 12 * 86_400, -45 * 86_400)
"""Starts in seconds from now: by a clock that is right or wrong, after a trial, or imported."""
KINDS = ["task", "task", "declared", "file", "plain"]
WAYS = ["put", "outbox", "update"]
OVERLAPS = ["skip", "allow", "buffer_one", "cancel_running", "buffer_all"]
DELAYS = [30, 30, 150, 2 * 86_400 + 30]
"""Of timers, in seconds: one is due before the next step, a few steps later, or after days."""


def _step(name, *choices):
    return st.tuples(st.just(name), *map(st.sampled_from, choices))


def stories():
    """Each is a kind of schedule, its first definition, and steps: methods of `Telling`."""
    values = {
        "plan": [*STEPS, CRON],
        "start": STARTS,
        "max_runs": [None, None, 1, 2, 3, 4],
        "immediately": [True, False],
        "catch_up": ["all", "one", "none"],
        "overlap": OVERLAPS,
    }
    steps = [
        *(_step("edit", [name], choices, WAYS) for name, choices in values.items()),
        *(_step("edit", ["until"], days, WAYS) for days in ([None], [3, 6], [20, 50])),
        _step("edit", ["card"], [0, 1, 2], WAYS),
        _step("delete", WAYS),
        *(_step("wait", days, [True, False]) for days in ([1, 2], [9, 16], [35, 70])),
        _step("attempt", ["slow", "retry", "die"]),
        _step("outage", [0, 12, 40, 70]),
        _step("pause", [None, 5, 25]),
        *map(_step, ["resume", "trigger", "compact", "deploy", "skip_next", "claim"]),
        _step("skip", ["next", "skipped", "other"]),
        *map(_step, ["skip_twice", "unskip"]),
        _step("pause_for", [5, 25]),
        _step("leave_and_return", [2, 9], [False, True]),
    ]
    return st.tuples(
        st.sampled_from(KINDS),
        st.fixed_dictionaries({name: st.sampled_from(each) for name, each in values.items()}),
        st.lists(st.one_of(steps), min_size=8, max_size=20),
    )


def timer_story(seed):
    """Return a story of timers and of short rounds, whose runs wait, last, retry and change it."""
    pick = Random(seed).choice

    def draw():
        short_round = {"max_runs": pick([1, 2]), "overlap": pick(OVERLAPS), "card": pick(range(9))}
        timer = ("timer", pick(DELAYS), pick(range(9)), pick(WAYS))
        change = pick([timer, timer, timer, ("put", short_round, "put"), ("delete", pick(WAYS))])
        steps = [
            *[change] * 6,
            *[("in_run", change)] * 4,
            *[("attempt", pick(["slow", "slow", "retry", "die"]))] * 4,
            *[("claim",)] * 3,
            ("report", pick(["succeed", "retry", "die"])),
            ("edit", "card", pick(range(9)), pick(WAYS)),
            ("wait", pick([1, 3, 9]), pick([True, False, False])),
            ("outage", pick([0, 0, 3])),
            ("cancel",),
            pick([("pause", None), ("resume",), ("trigger",), ("compact",), ("deploy",)]),
        ]
        return pick(steps)

    first = {"plan": "weekly", "immediately": True, "max_runs": 1}
    return pick(["task", "task", *KINDS]), first, [draw() for _ in range(pick(range(6, 25)))]


def edit_story(seed):
    """Return a story of edits while runs are due or begun. Each has an argument of its own."""
    pick = Random(seed).choice

    def draw(card):
        times = pick([{"plan": pick([*STEPS, CRON])}, {"start": pick(STARTS)}, {"until": 6}])
        steps = [
            *[("put", times | {"card": card}, pick(WAYS))] * 3,
            *[("timer", pick(DELAYS), card, pick(WAYS))] * 2,
            *[("edit", "card", card, pick(WAYS))] * 2,
            *[("wait", pick([1, 3, 9, 16, 35]), False)] * 4,
            ("put", times, pick(WAYS)),
            ("edit", "until", None, pick(WAYS)),
            ("attempt", pick(["succeed", "slow", "retry"])),
            ("claim",),
            pick([("pause", None), ("resume",), ("trigger",), ("outage", 0), ("compact",)]),
        ]
        return pick(steps)

    first = {"plan": "weekly", "immediately": pick([True, False]), "overlap": pick(OVERLAPS)}
    return pick(KINDS), first, [draw(card) for card in range(1, pick(range(8, 20)))]


class Difference(AssertionError):
    """The node has not done what the model does. `rules` have decided something until then."""

    def __init__(self, text, rules):
        super().__init__(text)
        self.rules = rules


def tell(story):
    """Raises `Difference`."""
    asyncio.run(_tell(*story))


async def _tell(kind, first, steps):
    async with VirtualCluster(start=BEGINNING, temporary_store=False) as cluster:
        telling = Telling(Model(kind, BEGINNING), Driver(cluster, kind))
        for step in [("put", first, "put"), *steps, ("resume",), ("wait", 35, True)]:
            await telling.take(step)


class Telling:
    """Each step has a minute of the day to itself, so none coincides with a run."""

    def __init__(self, model, driver):
        self.model, self.driver, self.client = model, driver, driver.client
        self.definition, self.taken = Definition(CRON), []
        self._caller = None
        """The model's run that takes the current step."""

    async def take(self, step):
        self.taken.append(f"{self.model.now:%m-%d %H:%M} {step}")
        await getattr(self, step[0])(*step[1:])
        await self._pass(MINUTE)
        self._compare("has a job", await self.driver.has_job(), self.model.has_job)
        await self._compare_history()
        if self.model.has_job:
            self._compare("skipped", await self.driver.skipped(), self.model.skipped)

    def _compare(self, what, actual, expected):
        if actual != expected:
            lines = [f"{what}: {actual}", f"expected: {expected}", self.model.kind, *self.taken]
            raise Difference("\n".join(lines), self.model.decided_by)

    async def _compare_history(self):
        """Retention removes records, but not within a day."""
        history = await self.driver.history()
        received = self.driver.received
        recent = [x for x, at in self.driver.claimed_at.items() if self.model.now - at < DAY]
        self._compare("history", history, {x: received[x] for x in (*history, *recent)})

    async def _pass(self, length):
        self.model.pass_time(length)
        await self.driver.cluster.advance_to(self.model.now)

    async def edit(self, name, value, way):
        await self.put({name: value}, way)

    async def put(self, changes, way):
        changes = dict(changes)
        for name, unit in (("start", SECOND), ("until", DAY)):
            if changes.get(name) is not None:
                changes[name] = self.model.now + changes[name] * unit
        new = replace(self.definition, **changes)
        self.definition = new = replace(new, immediately=new.immediately and new.plan != CRON)
        await self._put(new, way)

    async def timer(self, delay_s, card, way):
        at = self.model.now + delay_s * SECOND
        await self._put(Definition(TIMER, overlap="buffer_one", card=card, at=at), way)

    async def _put(self, new, way):
        way = self._possible(way)
        is_accepted = await self.driver.put(new, way)
        if self.model.put(new, self._caller, is_update=way == "update"):
            self._compare("accepted", is_accepted, True)
            self._compare("warnings", self.driver.warnings, self.model.warnings)
        elif self._caller and not self._caller.may_put:
            self._compare("accepted", is_accepted, False)

    async def in_run(self, step):
        """Have a run of a task put or delete its own schedule."""
        if self.model.kind == "task" and (self.model.running or await self.attempt("slow")):
            self._caller = self.model.running[0]
            with self.driver.as_oldest_run():
                await getattr(self, step[0])(*step[1:])
            self._caller = None

    def _possible(self, way):
        can_update = self.model.has_job and self.model.kind != "declared" and not self._caller
        return way if (can_update if way == "update" else self.model.kind == "task") else "put"

    async def delete(self, way):
        if self.model.record or (self.model.kind == "task" and self.model.has_earlier_runs):
            self.model.delete(self._caller)
            await self.driver.delete(self._possible(way))

    async def cancel(self):
        if self.model.has_job and self.model.kind != "declared":
            self.model.cancel()
            await self.client.cancel(self.driver.job_id)

    async def wait(self, days, has_workers):
        """Workers come at least once between two times of any plan."""
        await self.report("succeed")
        for passed in range(0, days, 7):
            while has_workers and await self.attempt("succeed"):
                pass
            await self._pass(min(days - passed, 7) * DAY)
        while has_workers and await self.attempt("succeed"):
            pass

    async def attempt(self, outcome):
        """A slow attempt outlasts the edits that follow it."""
        await self.report("succeed")
        runs = await self.claim()
        if outcome != "slow":
            await self.report(outcome)
        return runs

    async def claim(self):
        """A worker has a free slot, whatever is running."""
        runs = await self.driver.claim()
        self._compare("early runs", [run for run in runs if run[0] > self.model.now], [])
        self._compare("runs", runs, self.model.claim([time for time, *_ in runs]))
        return runs

    async def report(self, outcome):
        self.model.report(outcome)
        await self.driver.report(outcome)

    async def outage(self, days):
        """One of no days is a failover."""
        if days:
            await self.report("succeed")
        self.model.pass_time(days * DAY, is_outage=True)
        await self.driver.lose_leader(days * DAY)

    async def pause(self, days):
        if self.model.has_job:
            until = days and self.model.now + days * DAY
            self.model.pause(until)
            await self.client.pause_job(self.driver.job_id, **({"until": until} if days else {}))

    async def pause_for(self, days):
        if self.model.has_job:
            self.model.pause(self.model.now + days * DAY)
            await self.client.pause_job(self.driver.job_id, until=days * DAY)

    async def resume(self):
        if self.model.has_job:
            self.model.resume(self.model.now)
            await self.client.resume_job(self.driver.job_id)

    async def skip_next(self):
        record = self.model.record
        if self.model.has_job and not (record.is_paused or record.skips):
            self.model.skip_next()
            await self.client.skip_next(self.driver.job_id)

    async def skip(self, which):
        if self.model.has_job:
            named = {"next": [self.model.next_at], "skipped": self.model.skipped, "other": []}
            at = next(filter(None, named[which]), self.model.now + DAY)
            self._compare("skip", await self.driver.skip(at), self.model.skip(at))

    async def skip_twice(self):
        await self.skip("next")
        await self.skip("skipped")

    async def leave_and_return(self, days, is_paused):
        """A customer gives six days' notice, and signs up again before or after they are over."""
        steps = [("edit", "until", 6, "put"), ("wait", days, True), ("edit", "until", None, "put")]
        for step in [*[("pause", None)] * is_paused, *steps]:
            await self.take(step)

    async def unskip(self):
        if self.model.has_job:
            self.model.unskip()
            await self.client.unskip(self.driver.job_id)

    async def trigger(self):
        if self.model.has_job:
            self.model.trigger()
            await self.client.trigger_job(self.driver.job_id)

    async def compact(self):
        await self.client.compact()

    async def deploy(self):
        if self.model.kind == "task":
            await self.driver.deploy()
