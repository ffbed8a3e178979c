"""An app's limit for each tenant, and an operator's pause of one, with real workers."""

import asyncio
from collections import Counter
from datetime import timedelta
from uuid import UUID

import pytest

from timeball.client import App, InvalidRequest, current_execution
from timeball.client.testing import VirtualCluster

ACME = UUID(int=0xABCDEF)
MINUTE = timedelta(minutes=1)


async def test_limit_for_all_tasks_counts_each_tenant_beside_the_tasks_own_limits():
    app, running = App("crm", tenant="org"), Counter()
    app.limit("seats", max_concurrency=2, per_tenant=True, all_tasks=True)
    api = app.limit("api", max_concurrency=99)

    async def work():
        running[current_execution().tenant] += 1
        await asyncio.sleep(20)

    @app.task(name="own", limits=[api])
    async def own(org: int) -> None:
        await work()

    @app.task(name="exempt", limits=None)
    async def exempt(org: int) -> None:
        await work()

    @app.task(name="sweep", queue="other")
    async def sweep() -> None:
        await work()

    async with VirtualCluster() as cluster, app.running(concurrency=50):
        for _ in range(4):
            await own.aenqueue(1)
            await own.with_options(limits=[]).aenqueue(2)
            await exempt.aenqueue(3)
            await sweep.aenqueue()
            await sweep.with_options(tenant=1).aenqueue()
            await cluster.client().enqueue_task("own", {"org": 4})
        await cluster.advance(seconds=10)
        assert running == {"1": 2, "2": 2, "3": 4, "4": 2, None: 4}
        await cluster.run_until_idle()
        assert running.total() == 24
    with pytest.raises(ValueError, match="before the first"):
        app.limit("late", max_concurrency=1, all_tasks=True)


async def test_task_acquires_and_holds_only_the_key_of_its_tenant():
    app, passed = App("crm", tenant="org"), []
    seats = app.limit("seats", max_concurrency=1, per_tenant=True)

    @app.task(name="call")
    async def call(org: str | None, holds: bool = False) -> None:
        if holds:
            return await current_execution().hold_limit(seats, 10 * MINUTE)
        await current_execution().acquire("seat", seats)
        passed.append(org)
        return await asyncio.sleep(20)

    async with VirtualCluster() as cluster, app.running(concurrency=50):
        for org in ("held", None):
            await call.aenqueue(org, holds=True)
        await cluster.advance(seconds=1)
        for org in ("held", "a", "a", "b", None, None):
            await call.aenqueue(org)
        await cluster.advance(seconds=10)
        assert Counter(passed) == {"a": 1, "b": 1, None: 2}


async def test_paused_tenant_is_listed_starts_nothing_and_still_cleans_up():
    app, events = App("crm", tenant="org"), []

    @app.task(name="order", cleanup_timeout=MINUTE)
    async def order(org: UUID | str) -> None:
        run = current_execution()
        try:
            await run.sleep("wait", MINUTE)
        finally:
            await run.checkpoint("end", events.append, f"cleaned up {org}")

    async with VirtualCluster() as cluster, app.running():
        client = cluster.client()
        sleeping = await order.aenqueue(ACME)
        await cluster.advance(seconds=1)
        assert (await client.pause_tenant(str(ACME).upper())).status == "changed"
        assert (await client.pause_tenant(ACME)).status == "unchanged"
        for tenant in ("a/b é", "busy"):
            await client.pause_tenant(tenant)
        for org in (ACME, ACME, "busy", "busy", "busy", "other"):
            await order.aenqueue(org)
        unserved = await client.create(queue="idle", tenant="unserved")
        await cluster.advance(seconds=90)
        await client.cancel(sleeping.id)
        await cluster.advance(seconds=1)
        assert events == ["cleaned up other", f"cleaned up {ACME}"]
        listed = [(x.tenant, x.waiting, bool(x.paused_at)) for x in await client.tenants()]
        assert listed == [
            ("busy", 3, True),
            (str(ACME), 2, True),
            ("unserved", 1, False),
            ("a/b é", 0, True),
        ]
        assert "unserved" not in [one.tenant for one in await client.tenants(limit=1)]
        await client.resume_tenant(ACME)
        await client.cancel(unserved.job_id)
        await cluster.run_until_idle()
        assert len(events) == 4
        for bad in ("", "x" * 256):
            with pytest.raises(InvalidRequest, match="tenant"):
                await client.pause_tenant(bad)
