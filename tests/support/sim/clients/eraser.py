"""An admin who runs jobs for customers, erases one customer at a time, and compacts.

An erase must take all jobs that the customer had finished, and no others. In the end no node has
any of them. That nothing else is lost is left to the other checkers.
"""

import asyncio
import contextlib
import random
from collections.abc import Collection

from support.sim.checks.history import arguments_of
from support.sim.clients.base import ERASED, Environment
from support.sim.clients.real_client import TEMPORARY, real_client, urls_of
from support.sim.loop import Process
from support.sim.node import Place
from timeball.client import Failure, NewJob, Retry, Success
from timeball.client.errors import Conflict
from timeball.cluster.archive.storage.blocks import Blocks
from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.schema.erasures import RECORD

CUSTOMERS = 5
MEAN_PAUSE_S = 0.5


class EraseWorkload:
    """The admin, a worker, and the checks."""

    name = "eraser"

    def __init__(self, around: Environment, seed: int, places: Collection[Place]) -> None:
        self.around = around
        self.rng = random.Random(f"{seed}/eraser")
        self.ended = asyncio.Event()
        self._places = places
        self._asked: set[tuple[str, str]] = set()
        self._erased: set[tuple[int, int]] = set()

    def start(self) -> list[EraseWorkload]:
        """Return the clients that must end before the final checks."""
        process = Process(self.around.loop, self.name)
        self._client = real_client(self.around, urls_of(self._places), self.name, process, self.rng)
        process.start(self._run())
        process.start(self._work())
        return [self]

    def applied(self, index: int, state: StateMachine) -> None:
        """Call this before the history learns of the entry."""
        history = self.around.history
        for erasure in state.erasures.after(index - 1, index, 1):
            for identity in set(RECORD.iter_unpack(erasure.records)) - self._erased:
                self._erased.add(identity)
                name = "{}-{}".format(*identity)
                facts = history.records[name].facts
                if facts and self._asked.isdisjoint(arguments_of(facts.payload)):
                    self.around.violated(f"erased_other: nobody has asked to erase {name}")
                history.erased(name, index)

    async def _run(self) -> None:
        around = self.around
        while around.true_ms() < around.ends_ms:
            with contextlib.suppress(*TEMPORARY, Conflict):
                await self._act(self.rng.randrange(CUSTOMERS))
            await asyncio.sleep(self.rng.uniform(0, 2 * MEAN_PAUSE_S))
        self.ended.set()

    async def _act(self, customer: int) -> None:
        rng, client = self.rng, self._client
        if rng.random() < 0.7:
            job = NewJob(queue=ERASED, payload={"erasable": customer}, retry=Retry(2))
            await client.create_many([job] * rng.choice([1, 3]))
            return
        history, argument = self.around.history, ("erasable", str(customer))
        finished = [
            (name, one)
            for name, one in history.records.items()
            if one.facts and one.facts.outcome and argument in arguments_of(one.facts.payload)
        ]
        self._asked.add(argument)
        erasure = await client.erase_jobs(args={"erasable": customer})
        unchanged = [name for name, one in finished if history.records[name] is one]
        missed = [name for name in unchanged if not history.may_be_gone(name, admitted=False)]
        # A warning of nothing but outbox rows excuses no missed job.
        excuses = [x for x in erasure.warnings if ": rows of outboxes" not in x or ";" in x]
        if missed and not excuses:
            self.around.violated(f"erase_missed: {missed[:3]} of customer {customer} remain")
        if rng.random() < 0.3:
            await client.compact(wait_ms=0)

    async def _work(self) -> None:
        while True:
            with contextlib.suppress(*TEMPORARY):
                claimed = await self._client.claim(
                    worker=ERASED, queue=ERASED, max_executions=50, wait_ms=8_000, lease_ms=1_500
                )
                holds = [(one.execution_id, one.token) for one in claimed.executions]
                if holds and self.rng.random() < 0.3:
                    await self._client.fail([Failure(*one, non_retryable=True) for one in holds])
                elif holds:
                    await self._client.complete([Success(*one) for one in holds])

    def judge(self, places: Collection[Place]) -> list[str]:
        """Look into the state and the archive of each member, once the cluster is at rest."""
        found = []
        for place in places:
            group = place.joined.group
            held = {one for one in self._erased if group.state.execution(*one)}
            if group.archive is not None:
                blocks = Blocks(place.archive.connect(""))
                rows = [row for block in list(blocks.where("1")) for row in blocks.rows(block)]
                held |= self._erased & {(row.job, row.nominal_ms) for row in rows}
            found += [f"erased_remains: {place.name} has {sorted(held)[:3]}"] * bool(held)
        self.around.history.counts["erased executions"] += len(self._erased)
        return found
