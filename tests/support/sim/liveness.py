"""The liveness mode: jobs must finish while faults last.

When the random faults end, the seed picks a bare majority that can work. Its disks and links may
be slow. Every node may be low on space, except the first of the majority, which may need a
snapshot. The other nodes get faults that are not repaired until a client has run its jobs. The idea
is that of TigerBeetle's simulator.
"""

import asyncio
import math
import random
from itertools import permutations
from typing import TYPE_CHECKING, Any

from support.sim.clients.base import PROBED, Client, Environment
from support.sim.faults import Fault
from timeball.client import messages

if TYPE_CHECKING:
    from support.sim.injector import Injector
    from support.sim.run import Simulation

SYNCS_S = (0.05, 0.25, 0.5)
DELAYS_S = (0.01, 0.05, 0.1)
"""One way. The last sync and the last delay are the limits in docs/reference/limits.md."""
BOUND_S = 60.0
"""Each job must finish this soon after the first attempt to create it."""
LENGTH_S = 25.0
"""Jobs are created for this long: until well after the last fault has begun."""
SNAPSHOT_BYTES_PER_S = 1_500
"""At this rate the small snapshot of a run takes seconds, as a real one does."""
DRAIN_S = 10 * max(SYNCS_S)
"""A node may still wait for the slow syncs that it began before their repair."""


def draw_lasting_faults(rng: random.Random, majority: list[str], others: list[str]) -> list[Fault]:
    """Return faults that leave the majority able to work. Their times count from now."""
    faults = []
    if rng.random() < 0.6:
        sync_s = rng.choice(SYNCS_S)
        slow = rng.choice([majority + others, majority, majority[:1], majority[1:]])
        faults += [Fault(0, "throttled_disk", name, amount=sync_s) for name in slow]
    if rng.random() < 0.4:
        delay_s = rng.choice(DELAYS_S)
        faults += [Fault(0, "slow", *link, amount=delay_s) for link in permutations(majority, 2)]
    low_share = rng.choice([0.0, 0.0, 0.5, 1.0, 1.0])
    low = [name for name in majority[1:] + others if rng.random() < low_share]
    faults += [Fault(0, "low_disk", name) for name in low]
    for name in others:
        # Cuts come first, so that a leader leaves logs of different lengths when it fails.
        at_ms = rng.choice([0, rng.randrange(4_000)])
        cut_share = rng.choice([0.0, 0.5, 0.5])
        for peer in majority + others:
            if peer != name and rng.random() < cut_share:
                faults.append(Fault(at_ms, "cut", *rng.sample([name, peer], 2)))
        kind = rng.choice(["kill", "power", "stop", "deafen", "full_disk", "full_disk", None, None])
        if kind is not None:
            faults.append(Fault(at_ms + rng.choice([0, 1_500, 4_000]), kind, name))
    return faults


class LivenessCheck(Client):
    """Starts the lasting faults, and runs one job after another."""

    def __init__(self, run: Simulation, around: Environment, injector: Injector) -> None:
        super().__init__(around, "prober", random.Random(f"{run.plan.seed}/liveness"))
        self._run = run
        self._injector = injector

    async def check(self) -> None:
        """Report a job that misses its bound. Then repair the faults."""
        run, loop = self._run, self.around.loop
        try:
            async with asyncio.timeout(BOUND_S):
                majority = await self._pick_majority()
            run.log("majority", *majority)
            others = [name for name in run.machines.urls if name not in majority]
            if self.rng.random() < 0.4 and len(self._intact_voters()) > len(majority):
                async with asyncio.timeout(BOUND_S):
                    await self._leave_behind_a_snapshot(majority[0])
            for fault in draw_lasting_faults(self.rng, majority, others):
                at_s = loop.time() + fault.at_ms / 1000
                loop.call_at_for(None, at_s, self._injector.begin_lasting, fault)
            ends_s = loop.time() + LENGTH_S
            while loop.time() < ends_s:
                async with asyncio.timeout(BOUND_S):
                    await self._run_job()
                await asyncio.sleep(self.rng.choice([0.1, 0.5, 2.0]))
        except TimeoutError:
            run.violated(f"liveness: no job finished in {BOUND_S:g} s: {run.standing()}")
            run.done = True
        run.network.snapshot_weight = 1
        self._injector.heal()
        await asyncio.sleep(DRAIN_S)

    async def _pick_majority(self) -> list[str]:
        """Wait until a majority has intact disks. In most runs, the leader is left out of it."""
        run = self._run
        while len(self._intact_voters()) < run.machines.checker.current.quorum:
            await self._run_job()
        names = self._intact_voters()
        self.rng.shuffle(names)
        if self.rng.random() < 0.8:
            names.sort(key=lambda name: name == run.leader_name())
        return names[: run.machines.checker.current.quorum]

    def _intact_voters(self) -> list[str]:
        run = self._run
        disks = {name: run.places[name].disk for name in run.machines.checker.current.voters}
        return [name for name, disk in disks.items() if not (disk.emptied or disk.rotten)]

    async def _leave_behind_a_snapshot(self, name: str) -> None:
        """Keep a node down until the others have compacted the entries that it lacks."""
        run = self._run
        behind = run.places[name]
        run.kill(behind)
        for _ in range(run.plan.snapshot_entries // 20):  # each adds three entries
            await self._run_job()
        for place in run.places.values():
            run.ask_snapshot(place)
        await asyncio.sleep(2)
        # A packed backlog about triples the snapshot, whose transfer must fit within the bound.
        bytes_per_s = SNAPSHOT_BYTES_PER_S * (3 if run.plan.packs else 1)
        run.network.snapshot_weight = run.plan.bytes_per_s // bytes_per_s
        # It returns once a leader that is low on space has noticed that, and stepped down.
        run.loop.call_at_for(None, run.loop.time() + 3, behind.start)

    async def _run_job(self) -> None:
        began_s = self.around.loop.time()
        job = messages.NewJob(queue=PROBED, retry=messages.Retry(max_attempts=100, initial_ms=0))
        headers = {"timeball-request-id": self.new_id()}
        await self._post("/v1/jobs", job, messages.JobCreated, headers)
        while not await self._claim_and_complete():
            self._run.log("claims again", self.name)
        self._run.log("job took", f"{self.around.loop.time() - began_s:.1f}")
        self.around.history.counts["jobs under lasting faults"] += 1

    async def _claim_and_complete(self) -> bool:
        claim = messages.Claim(
            queue=PROBED, worker=self.name, wait_ms=1_000, lease_ms=10_000, request_id=self.new_id()
        )
        claimed = await self._post("/v1/claims", claim, messages.Claimed)
        if not claimed.executions:
            return False
        (delivery,) = claimed.executions
        report = messages.Successes([messages.Success(delivery.execution_id, delivery.token)])
        reports = await self._post("/v1/executions/complete", report, messages.Reports)
        return reports.results[0].verdict in ("accepted", "duplicate")

    async def _post(
        self, path: str, body: Any, kind: Any, headers: dict[str, str] | None = None
    ) -> Any:
        while True:
            answer = await self.ask(
                "POST", path, body, kind=kind, headers=headers, retry_for_s=math.inf, timeout_s=4.0
            )
            if isinstance(answer, kind):
                return answer
            await asyncio.sleep(0.1)
