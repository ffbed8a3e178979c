"""The number that autoscalers read, with real nodes in virtual time."""

import asyncio
import math
from datetime import timedelta
from urllib.parse import urlsplit

import pytest

from support.auth_nodes import AuthNodes
from support.deployment.files import manifests
from support.raft_harness import virtual
from timeball.client import After, App, InvalidRequest, NewJob, RateLimit, Worker, current_execution
from timeball.client.messages import LimitUse
from timeball.client.testing import VirtualCluster
from timeball.client.worker.hosting.hosted_worker import HostedWorker
from timeball.cluster.dispatch import usable_slots


@pytest.fixture
async def api():
    async with VirtualCluster() as cluster:
        yield cluster.client()


async def slots(api, **query):
    return (await api.queue_slots("default", **query)).usable_slots


async def create(api, count, **options):
    await api.create_many([NewJob(**options) for _ in range(count)])


async def claim(api, count):
    return (await api.claim(worker="w", max_executions=count, lease_ms=600_000)).executions


@virtual
async def test_keda_reads_the_number_with_a_key_of_one_queue():
    (trigger,) = manifests("keda.yaml")["ScaledObject", "timeball-worker"]["spec"]["triggers"]
    settings, nodes = trigger["metadata"], await AuthNodes().start()
    key = await nodes.create_key("scaler", "read", queues=["default"])

    async def pods():
        """KEDA's scaler sends a bearer token and no `Accept`, and requires 200 and a number."""
        reply = await nodes.ask(key, "GET", urlsplit(settings["url"]).path)
        assert reply.status == 200
        return math.ceil(reply.body[settings["valueLocation"]] / float(settings["targetValue"]))

    assert (trigger["type"], settings["authMode"]) == ("metrics-api", "bearer")
    assert await pods() == 0
    await create(nodes.client(), 25)
    assert await pods() == 3
    assert (await nodes.ask(key, "GET", "/v1/queues/other/slots")).status == 403


async def test_queue_limits_and_pauses_leave_jobs_out(api):
    await create(api, 30)
    await create(api, 5, schedule=After(delay_ms=60_000))
    await claim(api, 2)
    assert await slots(api) == (await api.queue("default")).usable_slots == 30
    await api.update_queue("default", max_concurrency=8)
    assert await slots(api) == 8
    await api.update_queue("default", rate_limit=RateLimit(executions=3, per_ms=60_000))
    assert await slots(api) == 5
    await api.pause_queue("default")
    assert await slots(api) == 2


async def test_concurrency_keys_count_the_same_before_and_after_claims(api, monkeypatch):
    for key, count in (("a", 50), ("b", 1), ("c", 9), ("", 3)):
        await create(api, count, concurrency_key=key)
    await api.update_queue("default", max_concurrency_per_key=2)
    assert await slots(api) == 8
    with monkeypatch.context() as patch:
        patch.setattr(usable_slots, "MAX_EXAMINED", 1)
        assert await slots(api) == 3 + 2 + 1
    for _ in range(3):
        await claim(api, 4)
        assert await slots(api) == 8


async def test_named_limits_are_shared_between_lanes(api):
    await api.set_limit("all", max_concurrency=7)
    await api.set_limit("tenant", rate_limit=RateLimit(executions=10, per_ms=60_000))
    for tenant in "ab":
        await create(api, 20, limits=(LimitUse("all"), LimitUse("tenant", tenant, 2)))
    await create(api, 4, limits=(LimitUse("undeclared"),))
    assert await slots(api) == 7
    await api.pause_limit("tenant", key="a")
    assert await slots(api) == 5
    await claim(api, 3)
    assert await slots(api) == 5


async def test_batch_takes_one_slot(api):
    app = App("shop")

    @app.batch(name="index", size=10)
    async def index(items: list[int]) -> None:
        await asyncio.sleep(60)

    for number in range(25):
        await index.aenqueue(number)
    await asyncio.sleep(2)
    assert await slots(api) == 3
    async with Worker(api, tasks=app, concurrency=2):
        await asyncio.sleep(5)
        counts = await api.queue_slots("default")
        assert (counts.usable_slots, counts.running) == (3, 2)


async def test_pinned_run_counts_only_for_its_version(api):
    app = App("shop", version="1")

    @app.task(name="order", pinned=True)
    async def order() -> None:
        await current_execution().sleep("wait", timedelta(minutes=1))

    await order.aenqueue()
    async with Worker(api, tasks=app):
        await asyncio.sleep(1)
    await asyncio.sleep(120)
    assert [await slots(api, version=x) for x in (None, "shop@1", "shop@2")] == [0, 1, 0]
    with pytest.raises(InvalidRequest, match="version: expected APP@VERSION"):
        await slots(api, version="1")  # 0 would stop the version's workers


async def test_until_empty_waits_for_follow_ups_and_rate_limits_but_not_for_foreign_jobs(api):
    app, done = App("shop"), []
    app.queue("mail", rate_limit=RateLimit(executions=1, per_ms=10_000))
    sender = app.limit("sender", rate_limit=RateLimit(executions=1, per_ms=25_000))

    @app.task(name="send", queue="mail", limits=[sender])
    async def send() -> None:
        done.append(None)

    @app.task(name="fan_out")
    async def fan_out() -> None:
        await asyncio.sleep(20)
        for _ in range(3):
            await send.aenqueue()

    @App("other").task(name="foreign")
    async def foreign() -> None: ...

    await foreign.aenqueue()
    await fan_out.aenqueue()
    await fan_out.with_options(delay=timedelta(days=1)).aenqueue()
    worker = HostedWorker(api, tasks=app)
    worker.until_empty = True
    async with asyncio.timeout(100):
        await worker.begin(1_000).task
    assert len(done) == 3
