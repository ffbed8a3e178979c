"""Two years of a small company in virtual time, with daily deploys and nobody watching.

The company and the limits of retention are both scaled down, so that each limit is reached in the
first year. The collections are found by inspection, so a new one is checked too.
"""

from collections import Counter
from collections.abc import Sized
from contextlib import suppress
from datetime import timedelta
from functools import partial

import pytest

from timeball import App, Cron, Every, NonRetryable, Workflow, current_execution
from timeball.client import Overloaded, ReceiveTimeout, Worker
from timeball.client.testing import VirtualCluster
from timeball.cluster.config import LimitsSection, Process
from timeball.cluster.dev import embedded
from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.schema.operations import SetBudget
from timeball.cluster.state.schema.settings import Budget

pytestmark = pytest.mark.timeout(1_800)

DAY = timedelta(days=1)
YEAR = 364
"""Whole weeks, so that the same weekdays are compared."""
BUDGET = 3 * 2**20
STILL_FILLING = {
    "state._timetables": 4_096,  # a cache
    "node.group.dispatcher._scheduler.claims._withdrawn": 10_000,  # only the latest are kept
    "archive.statistics": 5 * 366 * 5,  # a row a day for each task and queue, kept for five years
}
"""The bounds of the collections that take longer to reach them."""


def release(day, patience):
    """Return the app as it is deployed on a day."""
    app = App("shop", queue="shop", version=f"v{day}")

    @app.task(name="charge")
    async def charge(order: int, is_declined: bool = False) -> None:
        if is_declined:
            raise NonRetryable(f"order {order} was declined")

    @app.task(name="checkout")
    async def checkout(order: int, is_declined: bool) -> None:
        with suppress(ReceiveTimeout):
            await current_execution().receive("confirmed", timeout=patience)
            await current_execution().call("charge", charge.step(order, is_declined))

    @app.task(name="report", schedule=Cron(f"{day % 60} 4 * * *"))
    async def report() -> None:
        pass

    return app


class Company:
    """`patience` is how long a checkout waits for a customer who never confirms."""

    def __init__(self, cluster):
        self.cluster, self.client, self.patience = cluster, cluster.client(), None
        self.group, self.worker = cluster._node.group, None

    async def deploy(self, day):
        app, old = release(day, self.patience), self.worker
        self.worker = Worker(self.cluster.client(), tasks=app, name=f"host-{day}")
        self.worker.start()
        await self.cluster.advance(seconds=1)
        if old is not None:
            await old.stop()
        return app.tasks

    async def live(self, day):
        """Of four orders, one is paid, one dies with its child, and two are abandoned."""
        midnight, tasks = self.cluster.now + DAY, await self.deploy(day)
        for order in range(4 * day, 4 * day + 4):
            checkout = tasks["checkout"].with_options(idempotency_key=f"order-{order}")
            job = await checkout.aenqueue(order, order % 4 == 1)
            if order % 4 < 2:
                await job.send_message("confirmed")
        charge = tasks["charge"]
        await charge.aput_schedule(f"user-{day}", Every(DAY, max_runs=1), -1)
        await Workflow(charge.step(-1), charge.step(-1, day % 2 == 0)).aenqueue()
        await self.cluster.advance_to(midnight)

    async def findings(self):
        return [f"{x.title}: {x.detail}" for x in (await self.client.findings()).findings]

    async def sizes(self):
        """Return the length of each collection in the node, and the rows of each archive table."""
        await self.group.archive.caught_up()
        sizes, seen = Counter(), set()
        level = [("state", self.group.state._store), ("node", self.cluster._node)]
        while level:
            parents, level = level, []
            for path, part in parents:
                if id(part) not in seen and not isinstance(part, str | bytes | type):
                    seen.add(id(part))
                    sizes[path] += len(part) if isinstance(part, Sized) else 0
                    level += _parts_of(path, part)
        db = self.group.archive.storage.link.engine.writer._db
        for (table,) in db.execute(
            "SELECT name FROM sqlite_master WHERE type = 'table'"
        ).fetchall():
            sizes[f"archive.{table}"] = db.execute(f"SELECT count(*) FROM {table}").fetchone()[0]
        return sizes


def _parts_of(path, part):
    if isinstance(part, dict | list):
        return [(f"{path}[]", one) for one in (part.values() if isinstance(part, dict) else part)]
    if not type(part).__module__.startswith("timeball.cluster"):
        return []
    names = [*getattr(part, "__dict__", ()), *getattr(part, "__slots__", ())]
    return [(f"{path}.{name}", getattr(part, name, None)) for name in names]


@pytest.fixture
async def company(monkeypatch):
    monkeypatch.setattr(embedded, "LimitsSection", partial(LimitsSection, keep_dead=50))
    monkeypatch.setattr(embedded, "Process", partial(Process, event_history=1_000))
    async with VirtualCluster() as cluster:
        company = Company(cluster)
        await company.group.commit.propose(SetBudget(Budget(BUDGET)))
        yield company
        await company.worker.stop()
        (twin := StateMachine()).load(company.group.state.dump())
        assert twin.digest() == company.group.state.digest()


async def test_each_collection_levels_off_if_waits_have_a_timeout(company):
    company.patience, peaks = 28 * DAY, [Counter(), Counter()]
    # By default, dead letters stay until someone purges them.
    await company.client.update_queue("shop", archive_keep_ms=90 * DAY)
    at_first = await company.findings()
    for day in range(2 * YEAR):
        await company.live(day)
        if day % 28 == 27:
            await company.group.services.scrape_metrics()  # this empties their buffers
            peaks[day // YEAR] |= await company.sizes()
            assert await company.findings() == at_first
    first, second = peaks
    assert second["state.dead"] == 50
    growing = {
        path: (first[path], size)
        for path, size in second.items()
        if size > STILL_FILLING.get(path.partition("[")[0], first[path] * 1.1 + 5)
    }
    assert not growing
    assert not company.group.state.counters.keys_forgotten


async def test_abandoned_runs_are_named_a_month_before_work_is_refused(company):
    async def is_named():
        return any("of the task checkout in queue shop wait" in x for x in await company.findings())

    warned_days, notices = 0, []
    for day in range(2 * YEAR):
        try:
            await company.live(day)
            warned_days = warned_days + 1 if await is_named() else 0
        except Overloaded:
            notices.append(warned_days)
            old = {"state": "suspended", "created_before": company.cluster.now - 90 * DAY}
            await company.client.start_bulk("cancel", queue="shop", task="checkout", **old)
            await company.cluster.advance(DAY)
            assert not await is_named()
    assert min(notices, default=0) >= 30
