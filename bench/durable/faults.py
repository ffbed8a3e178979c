"""Fulfils orders while workers and leaders are killed and the code is redeployed.

Orders arrive in waves, with one fault in the middle of each. The first order of a wave stays in its
first checkpoint until the fault has happened, and a kill is aimed at the worker that holds it.

Of the nine waves, four kill a worker and four the leader. One replaces the two workers by a release
with one more checkpoint. Three of four sleeps suspend, and the others may stay in their worker.
"""

import asyncio
import random
from collections.abc import Mapping, Sequence
from pathlib import Path

import msgspec

from timeball.bench.durable.shop import (
    LEASE_MS,
    SLEEP_MS,
    Approval,
    Event,
    fulfil,
    read_events,
    work,
)
from timeball.bench.harness.polling import POLL_S
from timeball.bench.harness.runner import Runner
from timeball.bench.harness.worker_process import WorkerProcess
from timeball.bench.verify.run import grouped
from timeball.client import Client, TaskFailed
from timeball.cluster.dev.local_cluster import LocalCluster
from timeball.cluster.dev.timeouts import in_time

WORKERS = 2
ORDERS_PER_S = 50
ORDERS_PER_FAULT = 110
LIMIT_S = 120.0
MIN_RUNS = 3


class Fault(msgspec.Struct):
    """One fault, and how many runs had started and not ended at that time."""

    kind: str
    runs_in_progress: int


class Report(msgspec.Struct):
    """The figures of one trial."""

    runs: int
    faults: list[Fault]
    repeated_before_stored: int
    """How often a function ran again because its value had not been stored. That is allowed."""
    resumed_by_new_code: int
    violations: list[str]


def judge(results: Mapping[int, str], events: Sequence[Event], faults: list[Fault]) -> Report:
    """Check each order's result and events, and that the faults hit runs in progress."""
    by_order = grouped(events, lambda event: event.order)
    violations = [
        f"order {order}: {violation}"
        for order, result in results.items()
        for violation in order_violations(order, result, by_order[order])
    ]
    ran = [(event.order, event.name) for event in events if event.action == "ran"]
    repeated = len(ran) - len(set(ran))
    resumed = sum(
        {event.release for event in own if event.action == "stored"} == {1, 2}
        for own in by_order.values()
    )
    # A trial whose faults interrupted nothing has proved nothing, so it fails too.
    violations += [f"{one.kind} hit no run" for one in faults if not one.runs_in_progress]
    if not repeated:
        violations.append("no fault interrupted a checkpoint")
    if not resumed:
        violations.append("the new code resumed no run of the old code")
    return Report(
        runs=len(results),
        faults=faults,
        repeated_before_stored=repeated,
        resumed_by_new_code=resumed,
        violations=violations,
    )


def order_violations(order: int, result: str, events: list[Event]) -> list[str]:
    """Check one order's result and events."""

    def those(action: str, name: str = "") -> list[Event]:
        return [event for event in events if (event.action, event.name) == (action, name)]

    found = []
    for name in ("charge", "fee"):
        if stored := those("stored", name):
            first = min(stored, key=lambda event: event.token)
            if any(event.value != first.value for event in stored):
                found.append(f"the value of {name} changed")
            # Tokens rise with each lease. Under an earlier one, the function may have run without
            # its value being stored, which is allowed.
            if any(e.token >= first.token and e.value != first.value for e in those("ran", name)):
                found.append(f"{name} ran again after it was stored")
    charges = those("stored", "charge")
    if not charges or result != f"parcel {order}, paid by {charges[0].value}, approved by {order}":
        return [*found, f"wrong result: {result}"]
    # Each replay records "stored" again. The sleep began after the earliest of these.
    if any(e.at_ms < min(one.at_ms for one in charges) + SLEEP_MS for e in those("woke")):
        found.append("its sleep ended early")
    if (children := len({event.value for event in those("shipped")})) != 1:
        found.append(f"it has {children} children")
    return found


async def inject_faults(runs: int, runner: Runner) -> Report:
    """Run the trial. Raises `WaitTimedOut` if the orders make no progress."""
    cluster = await runner.cluster()
    trial = _Trial(cluster, await runner.client(cluster.urls), runner)
    await trial.run(runs)
    # The workers stop first, so that their files of events are complete.
    await runner.aclose()
    return judge(trial.results, trial.events(), trial.faults)


class _Trial:
    def __init__(self, cluster: LocalCluster, client: Client, runner: Runner) -> None:
        self.results: dict[int, str] = {}
        self.faults: list[Fault] = []
        self._cluster = cluster
        self._client = client
        self._runner = runner
        self._workers = runner.workers(work, cluster.urls, LEASE_MS)
        self._redeployed = asyncio.Event()

    async def run(self, runs: int) -> None:
        kinds = ["kill_worker", "kill_leader"] * max(runs // ORDERS_PER_FAULT // 2, 1)
        kinds.insert(len(kinds) // 2, "redeploy")
        for _ in range(WORKERS):
            await self._workers.add()
        async with asyncio.TaskGroup() as group:
            orders = []
            for number, kind in enumerate(kinds):
                wave = range(number * runs // len(kinds), (number + 1) * runs // len(kinds))
                gate = self._runner.directory / f"fault-{number}"
                orders.append(group.create_task(self._order(wave[0], 0, str(gate))))
                holder = await in_time("a charge to start", self._holder(wave[0]), LIMIT_S)
                for place, order in enumerate(wave[1:]):
                    orders.append(group.create_task(self._order(order, place / ORDERS_PER_S)))
                await asyncio.sleep(random.uniform(0.5, 1) * len(wave) / ORDERS_PER_S)
                await in_time(f"the end of {kind}", self._inject(kind, holder, gate), LIMIT_S)
            self._runner.show("Waiting for the last runs")
            await in_time("the last runs", asyncio.wait(orders), LIMIT_S)

    def events(self) -> list[Event]:
        return read_events(self._runner.directory)

    async def _order(self, order: int, delay_s: float, gate: str = "") -> None:
        """Some approvals arrive before their `receive`. Order 0 waits for the new code."""
        await asyncio.sleep(delay_s)
        # With a timeout, a short sleep suspends instead of staying in its worker.
        task = fulfil.with_options(timeout_ms=600_000) if order % 4 else fulfil
        job = await task.submit(self._client, order, gate)
        await asyncio.sleep(random.uniform(0, 3 * SLEEP_MS / 1_000))
        if order == 0:
            await self._redeployed.wait()
        await job.send_message("approval", Approval(by=str(order)))
        try:
            self.results[order] = await job.result()
        except TaskFailed as error:
            self.results[order] = str(error)

    async def _holder(self, order: int) -> WorkerProcess:
        return self._workers.by_name[(await self._event("ran", order)).worker]

    async def _event(self, action: str, order: int) -> Event:
        while True:
            for event in self.events():
                if (event.action, event.order) == (action, order):
                    return event
            await asyncio.sleep(5 * POLL_S)

    async def _inject(self, kind: str, holder: WorkerProcess, gate: Path) -> None:
        if kind == "redeploy":
            # Order 0 then has a checkpoint of the old code, and the new code must resume it.
            await self._event("stored", 0)
        started = {event.order for event in self.events()}
        self.faults.append(Fault(kind, len(started - self.results.keys())))
        self._runner.show(f"{kind}, with {self.faults[-1].runs_in_progress} runs in progress")
        if kind == "kill_leader":
            leader = await self._cluster.leader()
            await self._cluster.kill(leader)
            # The gate opens before the restart, so that the checkpoint ends during the failover.
            await asyncio.to_thread(gate.touch)
            await self._cluster.restart(leader)
            return
        if kind == "kill_worker":
            await self._workers.replace(holder)
        else:
            self._workers.setup = msgspec.structs.replace(self._workers.setup, release=2)
            for old in list(self._workers.started):
                # The new worker starts before the old one stops, as in a rolling deploy.
                await self._workers.add()
                await old.end()
            self._redeployed.set()
        await asyncio.to_thread(gate.touch)
