"""Puts a node into each stuck state. A scenario has the name of its cause, and returns its job."""

import asyncio
from contextlib import AsyncExitStack, suppress
from datetime import timedelta

import msgspec
from prometheus_client.parser import text_string_to_metric_families

from support.alert_rules import promtool_test
from timeball.client import (
    App,
    Every,
    Failure,
    NewJob,
    Notification,
    NotificationCondition,
    NotificationJob,
    Overloaded,
    Success,
    Worker,
    current_execution,
)
from timeball.client.messages import LimitUse, RateLimit
from timeball.cluster.state.schema.operations import SetBudget
from timeball.cluster.state.schema.settings import Budget

QUEUE = "shop"
SECOND, HOUR, DAY = timedelta(seconds=1), timedelta(hours=1), timedelta(days=1)
ALERTS = 'count without (job, queue, alertstate) (ALERTS{alertstate="firing",queue="shop"})'
SCENARIOS = {}


def shop(version=None, name="shop"):
    app = App(name, queue=QUEUE, version=version)

    @app.task(name="order", pinned=version is not None)
    async def order(text: str = "", sleep_s: int = 0, hangs: bool = False) -> None:
        if sleep_s:
            await current_execution().sleep("sleep", sleep_s * SECOND)
        if hangs:
            await asyncio.Event().wait()

    return order


order = shop()


class Site(AsyncExitStack):
    """A cluster, with what its operator can see."""

    def __init__(self, cluster, directory):
        super().__init__()
        self.cluster, self.client, self.directory = cluster, cluster.client(), directory
        self.node = cluster._parts()[1]

    async def start_worker(self, task=order, **options):
        worker = Worker(self.client, tasks=[task], **options)
        await self.enter_async_context(worker)
        await self.cluster.advance(SECOND)
        return worker

    async def submit(self, *args, **options):
        return await order.with_options(**options).submit(self.client, *args)

    async def alarms(self):
        findings = (await self.client.findings()).findings
        of_jobs = [one for one in findings if one.subject != "cluster" or one.cause]
        return [one for one in of_jobs if one.severity != "info"]

    async def notifications(self):
        """Return the messages that a new rule sends."""
        condition = NotificationCondition("queue_stuck", for_ms=10_000)
        await self.client.put_notification_rule("r", condition, NotificationJob("tell"))
        claimed = await self.client.claim(worker="n", queue="notifications", wait_ms=3_000)
        await self.client.delete_notification_rule("r")
        sent = [one.payload["args"]["notification"] for one in claimed.executions]
        return [
            x.message for one in msgspec.convert(sent, list[Notification]) for x in one.examples
        ]

    async def samples(self):
        text = (await self.node.group.services.scrape_metrics()).decode()
        return [one for family in text_string_to_metric_families(text) for one in family.samples]

    async def assert_queries(self, expected):
        """Check the labels that queries return, once the alert rules have run on these metrics."""
        series = [
            {
                "series": one.name + _labels(job="timeball", **one.labels),
                "values": f"{one.value:f}x10",
            }
            for one in await self.samples()
            if "le" not in one.labels
        ]
        tests = [
            {
                "expr": query,
                "eval_time": "10m",
                "exp_samples": [{"labels": _labels(**one), "value": 1} for one in labels],
            }
            for query, labels in expected.items()
        ]
        promtool_test(self.directory, series, tests)


def _labels(**labels):
    pairs = [f"{name}={msgspec.json.encode(value).decode()}" for name, value in labels.items()]
    return "{" + ",".join(pairs) + "}"


def scenario(function):
    SCENARIOS[function.__name__] = function
    return function


@scenario
async def no_worker(site):
    return await site.client.create(queue=QUEUE)


@scenario
async def unknown_task(site):
    await site.start_worker(App("shop", queue=QUEUE).task(name="other")(_takes_number))
    return await site.submit()


async def _takes_number(number: int) -> None:
    """Does not understand the arguments of `order`."""


@scenario
async def unknown_arguments(site):
    await site.start_worker(App("shop", queue=QUEUE).task(name="order")(_takes_number))
    return await site.submit("text")


@scenario
async def missing_app(site):
    await (await site.start_worker()).stop()
    await site.start_worker(shop(name="crm"))
    await site.cluster.advance(60 * SECOND)
    return await site.submit()


def _with_step(name):
    async def pay() -> None:
        await current_execution().checkpoint(name, int)
        await current_execution().receive("go")

    return App("shop", queue=QUEUE).task(name="order")(pay)


@scenario
async def parked(site):
    worker = await site.start_worker(old := _with_step("charge"))
    job = await old.submit(site.client)
    await site.cluster.advance(SECOND)
    await worker.stop()
    await site.start_worker(_with_step("bill"))
    await site.client.send_message(job.id, "go")
    return job


async def _stores_and_waits() -> None:
    await current_execution().checkpoint("large", lambda: "x" * 20_000)
    await current_execution().receive("go")


@scenario
async def full_queue_stalled(site):
    await site.client.update_queue(QUEUE, max_bytes=100_000)
    task = App("shop", queue=QUEUE).task(name="order")(_stores_and_waits)
    jobs = [await task.submit(site.client) for _ in range(60)]
    await site.start_worker(task)
    return jobs[-1]


@scenario
async def missing_tags(site):
    await site.start_worker()
    return await site.submit(requires=["gpu"])


@scenario
async def missing_version(site, sleep_s=70):
    worker = await site.start_worker(pinned := shop("1"))
    job = await pinned.submit(site.client, sleep_s=sleep_s)
    await site.cluster.advance(SECOND)
    await worker.stop()
    await site.cluster.advance(70 * SECOND)
    return job


@scenario
async def workers_draining(site):
    await site.start_worker(shop("1"))
    await site.client.drain_version("shop@1")
    return await site.submit()


@scenario
async def workers_quiet(site):
    await site.start_worker(name="w")
    await site.client.quiet_worker("w")
    return await site.submit()


@scenario
async def workers_stalled(site, concurrency=1):
    await site.start_worker(concurrency=concurrency)
    await site.submit("", 0, True, timeout=HOUR)
    await site.cluster.advance(SECOND)
    return await site.submit()


@scenario
async def store_failing(site):
    await site.start_worker()
    job = await site.submit("x" * 100_000, delay=SECOND)
    (site.directory / "store").rename(site.directory / "unmounted")
    (site.directory / "store").touch()
    await site.cluster.advance(20 * SECOND)
    return job


async def use_limit(site, key="ann", cost=1):
    return await site.client.create(queue=QUEUE, limits=[LimitUse("api", key, cost)])


async def _complete_all(site):
    leases = (await site.client.claim(worker="w", queue=QUEUE, max_executions=100)).executions
    if leases:
        await site.client.complete([Success(one.execution_id, one.token) for one in leases])
    return len(leases)


@scenario
async def limit_full(site):
    await site.node.group.services.propose(SetBudget(Budget(400_000))).wait()
    await site.client.set_limit("api", rate_limit=RateLimit(executions=1, per=DAY))
    for first in range(0, 1_000, 10):
        uses = [LimitUse("api", str(user)) for user in range(first, first + 10)]
        with suppress(Overloaded):  # as the memory fills
            await site.client.create_many([NewJob(QUEUE, limits=[use]) for use in uses])
        await site.cluster.advance(SECOND)
        if not await _complete_all(site):
            return await use_limit(site)
    raise AssertionError("the limit has memory for all keys")


@scenario
async def limit_undeclared(site):
    return await use_limit(site)


@scenario
async def limit_too_low(site):
    job = await use_limit(site, cost=5)
    await site.client.set_limit("api", rate_limit=RateLimit(executions=1))
    return job


@scenario
async def key_held_by_dead(site):
    ordered = {"concurrency_key": "ann", "hold_key": True}
    await site.submit(**ordered)
    (lease,) = (await site.client.claim(worker="w", queue=QUEUE)).executions
    await site.client.fail([Failure(lease.execution_id, lease.token, "E", non_retryable=True)])
    await site.cluster.advance(2 * HOUR)  # a recent death is a finding of its own
    await site.start_worker()
    return await site.submit(**ordered)


@scenario
async def limit_paused(site):
    await site.client.set_limit("api", max_concurrency=1)
    await site.client.pause_limit("api", key="ann")
    return await use_limit(site)


@scenario
async def limit_held(site):
    await site.client.set_limit("api", max_concurrency=1)
    await site.client.hold_limit("api", 2 * DAY, key="ann")
    return await use_limit(site)


@scenario
async def key_at_rate(site):
    await site.client.set_limit("api", rate_limit=RateLimit(executions=1, per=DAY))
    _, job = await use_limit(site), await use_limit(site)
    await site.cluster.advance(23 * HOUR)
    await _complete_all(site)
    return job


@scenario
async def cluster_paused(site):
    await site.client.pause_cluster()
    return await site.submit()


@scenario
async def queue_paused(site):
    await site.client.pause_queue(QUEUE)
    return await site.submit()


@scenario
async def tenant_paused(site):
    await site.client.pause_tenant("acme")
    return await site.submit(tenant="acme")


@scenario
async def job_paused(site):
    job = await site.submit()
    await job.pause()
    return job


@scenario
async def schedule_paused(site):
    job = await site.client.put_job("sync", queue=QUEUE, schedule=Every(DAY))
    await site.client.pause_job(job.job_id)
    return job
