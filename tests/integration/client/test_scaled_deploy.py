"""A deploy under load with real nodes, commands and workers, and a scaler that goes to zero.

Versions 1 and 2 are good. Version 3 is bad: it lifts the limits, and adds a schedule.
"""

import asyncio

import pytest

from support.api_keys import ADMIN, DEVELOPER
from support.real_clusters import RealCluster
from support.tasks.worker_programs import open_project
from timeball.bench.harness.runner import Runner

LIMITS = {1: 20, 2: 10, 3: 500}
HOUR_MS = 3_600_000
TASKS = f"""\
import os
from datetime import timedelta
from timeball.client import App, Every, current_execution

release = int(os.environ["RELEASE"])
limit = {LIMITS}[release]
app = App("shop", version=str(release))
app.queue("default", max_concurrency=limit)
api = app.limit("api", max_concurrency=limit)

@app.task(name="order", pinned=True, limits=[api])
async def order(waits: bool = False) -> list[int]:
    run = current_execution()
    began_on = await run.checkpoint("begin", lambda: release)
    if waits:
        await run.receive("go")
    return [began_on, release]

@app.task(name="report", schedule=Every(timedelta(hours=release)))
async def report() -> None: ...

if release == 3:
    @app.task(name="spam", schedule=Every(timedelta(hours=1)))
    async def spam() -> None: ...
"""


def declared_by(release):
    hours = {"report": release} | ({"spam": 1} if release == 3 else {})
    return [LIMITS[release], LIMITS[release], hours, [f"shop@{release}"]]


class Shop:
    """Each `tick` submits orders, scales every version, and checks the declarations."""

    def __init__(self, project, client, admin):
        self.project, self.client, self.admin = project, client, admin
        self.deployed, self.workers, self.orders = set(), {}, []
        self.in_charge, self.is_open = None, True

    async def run(self, release, words):
        return await self.project.run(words, before=("env", f"RELEASE={release}"))

    async def tick(self):
        if self.is_open and self.deployed:
            self.orders += [await self.client.enqueue_task("order") for _ in range(2)]
        versions = await self.admin.versions()
        # A drained version stops for good. It is not listed once its workers have stopped.
        self.deployed &= {int(x.name[-1]) for x in versions if x.runs or not x.draining}
        for release in LIMITS:
            slots = await self.client.queue_slots("default", version=f"shop@{release}")
            await self.scale(release, slots.usable_slots)
        if self.in_charge:
            assert await self.declared(versions) == declared_by(self.in_charge)
        await asyncio.sleep(0.1)

    async def scale(self, release, slots):
        """As with a scaler's cooldown, a gap between two orders stops no worker."""
        if release in self.deployed and slots and release not in self.workers:
            self.workers[release] = await self.run(release, "worker tasks --log-level warning")
        elif release in self.workers and (
            release not in self.deployed or not (slots or self.is_open)
        ):
            worker = self.workers.pop(release)
            worker.process.terminate()
            await worker.exit_code()

    async def declared(self, versions):
        client, strong = self.admin, {"consistency": "strong"}
        return [
            (await client.limit("api", **strong)).max_concurrency,
            (await client.queue("default", **strong)).max_concurrency,
            {
                x.job.task: x.job.schedule.interval_ms // HOUR_MS
                async for x in client.schedules(**strong)
            },
            [view.name for view in versions if view.in_charge],
        ]

    async def until(self, condition):
        await self.tick()
        while not condition():
            await self.tick()

    async def during(self, step):
        task = asyncio.ensure_future(step)
        await self.until(task.done)
        return task.result()

    async def roll_out(self, release):
        """Return an order that waits, pinned to the new version."""
        self.in_charge = None
        command = await self.run(release, "deploy apply tasks --prune")
        assert await self.during(command.exit_code()) == 0, command.output
        self.in_charge = release
        self.deployed.add(release)
        if release > 1:
            await self.admin.drain_version(f"shop@{release - 1}")
        order = await self.client.enqueue_task("order", {"waits": True})
        while not (
            await self.client.execution(order.execution_id, consistency="strong")
        ).waiting_for:
            await self.tick()
        return order

    async def finish(self, order):
        await self.client.send_message(order.execution_id, "go", None)
        return (await self.during(self.client.wait(order.execution_id, wait_ms=60_000))).result

    async def scale_to_zero(self):
        self.is_open = False
        await self.until(lambda: not self.workers)
        await self.tick()  # a run may have ended after the last tick had read the versions


@pytest.mark.slow
@pytest.mark.timeout(240)
async def test_declarations_follow_the_version_in_charge_and_every_worker_stops(tmp_path):
    async with Runner(tmp_path, lambda _: None) as runner:
        cluster = await runner.enter_async_context(RealCluster.in_directory(tmp_path))
        client = await runner.client(cluster.urls, timeout_ms=60_000, **DEVELOPER.options)
        admin = await runner.client(cluster.urls, timeout_ms=60_000, **ADMIN.options)
        async with open_project(tmp_path, cluster.urls) as project:
            project.write(TASKS)
            shop = Shop(project, client, admin)
            waiting = {release: await shop.roll_out(release) for release in LIMITS}
            await shop.during(cluster.kill(await cluster.leader()))
            await shop.scale_to_zero()

            await admin.resume_version("shop@2")
            shop.in_charge = 2
            await shop.tick()
            await admin.drain_version("shop@3")
            assert await shop.finish(waiting[3]) == [3, 3]  # only the bad version has a worker
            shop.is_open = True
            assert await shop.finish(waiting[1]) == [1, 1]
            assert await shop.finish(waiting[2]) == [2, 2]
            await shop.scale_to_zero()
        assert shop.deployed == {2}
        ended = [await client.execution(x.execution_id, consistency="strong") for x in shop.orders]
        assert {tuple(x.result or ()) for x in ended} == {(1, 1), (2, 2), (3, 3)}
    assert [runner.logged_errors(name) for name in cluster.names] == [[]] * 3
