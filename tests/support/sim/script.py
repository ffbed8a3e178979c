"""Runs a test's own script on a simulated cluster, without a workload or random faults."""

import asyncio
import random
from collections.abc import Awaitable, Callable
from typing import Self

from support.sim.clients.base import Client
from support.sim.host import simulated_host
from support.sim.node import Place
from support.sim.plans import Plan
from support.sim.run import Simulation, quiet


class ScriptedCluster:
    """Three nodes, and a client in whose process the script runs."""

    def __init__(self) -> None:
        self.run = Simulation(Plan(1, 3, 0, 0, 0, 2_000, [0, 0, 0], []))
        self.client = Client(self.run._around, "client", random.Random(1))

    def play(self, script: Callable[[Self], Awaitable[None]]) -> None:
        loop, tasks = self.run.loop, []

        async def begin() -> None:
            tasks.append(asyncio.ensure_future(script(self)))

        with quiet(), simulated_host(loop, 1):
            try:
                for place in self.run.places.values():
                    place.start()
                self.client.process.start(begin())
                loop.run(lambda: (tasks and tasks[0].done()) or loop.time() > 100)
                tasks[0].result()
            finally:
                loop.end()

    async def leader(self) -> Place:
        while (name := self.run.leader_name()) is None:  # noqa: ASYNC110 (virtual time)
            await asyncio.sleep(0.1)
        return self.run.places[name]
