"""The events of each key are applied in order, while attempts fail and workers and leaders die.

`TIMEBALL_ORDERED_EVENTS=10000` gives a long run, with 100 keys.
"""

import asyncio
import os
import random
from collections import Counter, defaultdict
from itertools import groupby
from math import isqrt

from support.sim.clients.real_client import real_client, urls_of
from support.sim.host import simulated_host
from support.sim.loop import Process
from support.sim.plans import Plan
from support.sim.run import Simulation, quiet
from timeball.client import App, Retry, Worker

KEYS = EVENTS_PER_KEY = isqrt(int(os.environ.get("TIMEBALL_ORDERED_EVENTS", "144")))
STAGES = 6
"""A worker is killed after each stage but the last, and the leader after every second."""


class Scenario:
    """Three nodes, two real workers and a client. Half of the events use a named limit."""

    def __init__(self) -> None:
        self.run = Simulation(Plan(1, 3, 0, 0, 0, 2_000, [0, 0, 0], [], bytes_per_s=125_000_000))
        self.rng = random.Random(1)
        self.applied: defaultdict[int, list[int]] = defaultdict(list)
        self.counts: Counter[str] = Counter()
        self.app = app = App("ordered", queue="ordered")
        retry = Retry(max_attempts=100, backoff="fixed", initial_ms=100)

        async def apply(key: int, number: int) -> None:
            await asyncio.sleep(0.05)
            if self.rng.random() < 0.3:
                raise ConnectionError
            self.counts["events"] += number not in self.applied[key]
            self.applied[key].append(number)

        limits = {"plain": [], "limited": [app.limit("shared", max_concurrency=KEYS // 2)]}
        self.tasks = [
            app.task(apply, name=name, limits=uses, retry=retry, hold_key=True)
            for name, uses in limits.items()
        ]

    def start(self, name: str, main) -> Process:
        process, urls = Process(self.run.loop, name), urls_of(self.run.places.values())
        process.start(main(real_client(self.run._around, urls, name, process, self.rng), process))
        return process

    async def work(self, client, process: Process) -> None:
        options = {"concurrency": KEYS // 2, "prefetch": 4, "lease_ms": 3_000}
        async with Worker(client, tasks=self.app, name=process.name, **options) as worker:
            process.keep(worker)
            await asyncio.sleep(3_600)

    async def submit(self, client, _process: Process) -> None:
        async def of_key(key: int) -> None:
            for number in range(EVENTS_PER_KEY):
                task = self.rng.choice(self.tasks).with_options(concurrency_key=str(key))
                await task.submit(client, key, number)

        await asyncio.gather(*map(of_key, range(KEYS)))

    def run_until(self, condition) -> None:
        loop = self.run.loop
        loop.run(lambda: condition() or loop.time() > 300)
        assert condition(), loop.failures

    def play(self) -> None:
        run = self.run
        for place in run.places.values():
            place.start()
        workers = [self.start(name, self.work) for name in ("a", "b")]
        self.run_until(lambda: run.loop.time() > 5)  # the workers have declared the limits
        self.start("submitter", self.submit)
        for stage in range(1, STAGES + 1):
            count = KEYS * EVENTS_PER_KEY * stage // STAGES
            self.run_until(lambda n=count: self.counts["events"] >= n and run.leader_name())
            leader = run.places[run.leader_name()]
            self.counts["lost leases"] = leader.node.group.state.counters.expired
            self.counts["term"] = leader.node.group.consensus.term
            if stage == STAGES:
                return
            workers[0].kill()
            run.web.client_died(workers.pop(0))
            workers.append(self.start(f"worker{stage}", self.work))
            if stage % 2 == 0:
                run.kill(leader)
                run.loop.call_at_for(None, run.loop.time() + 1, leader.start)


def test_the_events_of_each_key_are_applied_in_order():
    with quiet():
        scenario = Scenario()
        with simulated_host(scenario.run.loop, 1):
            try:
                scenario.play()
            finally:
                scenario.run.loop.end()
    assert scenario.counts["lost leases"]
    assert scenario.counts["term"] >= 3
    for key in range(KEYS):  # an event whose report was lost is repeated before the next
        assert [one for one, _ in groupby(scenario.applied[key])] == list(range(EVENTS_PER_KEY))
