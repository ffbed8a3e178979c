"""Idle time in a virtual cluster costs almost nothing, and ends as it would in a real cluster."""

import asyncio
from collections import Counter
from datetime import UTC, datetime, timedelta

import pytest

from timeball.client import App, Cron, Worker, current_execution
from timeball.client.messages import NotificationCondition, NotificationJob
from timeball.client.testing import SyncVirtualCluster, VirtualCluster
from timeball.client.testing.virtual_time import VirtualTime

START = datetime(2026, 1, 1, tzinfo=UTC)
WEEK = timedelta(weeks=1)
ITERATIONS_PER_DAY = 100
"""A worker that polled all day would need about 100,000."""

app = App("idle")


@app.task
async def ping() -> None:
    pass


@app.task
async def hibernate() -> None:
    await current_execution().sleep("week", WEEK)


@pytest.fixture
def loop(monkeypatch) -> Counter[str]:
    """Counts the iterations of the loops that have virtual time."""
    counts, select = Counter[str](), VirtualTime._select

    def counting(self, timeout=None):
        counts["iterations"] += 1
        return select(self, timeout)

    monkeypatch.setattr(VirtualTime, "_select", counting)
    return counts


def release(cron: str, on_run=lambda: None) -> App:
    """Return one release of an app that has a schedule."""
    reports = App("reports")

    @reports.task(name="report", schedule=Cron(cron))
    async def report() -> None:
        on_run()

    return reports


def test_week_of_a_nightly_schedule_takes_few_iterations_and_each_run_is_on_time(loop):
    times = []
    nightly = release("0 3 * * *", lambda: times.append(cluster.now))
    with SyncVirtualCluster(tasks=nightly) as cluster:
        loop.clear()
        cluster.advance(WEEK)
        assert loop["iterations"] < 7 * ITERATIONS_PER_DAY
    assert times == [START + timedelta(days=day, hours=3) for day in range(7)]


@pytest.mark.parametrize("case", ["empty", "delayed", "suspended", "other queue", "paused queue"])
@pytest.mark.parametrize("workers", [0, 2])
async def test_idle_week_takes_few_iterations(loop, case, workers):
    async with VirtualCluster() as cluster:
        client = cluster.client()
        running = [Worker(cluster.client(), tasks=[ping, hibernate]) for _ in range(workers)]
        for worker in running:
            worker.start()
        if case == "delayed":
            await ping.with_options(delay=WEEK).aenqueue()
        elif case == "suspended":
            await hibernate.aenqueue()
        elif case == "other queue":
            await client.create(queue="other")
        elif case == "paused queue":
            await client.pause_queue(ping.queue)
            await ping.aenqueue()
        loop.clear()
        await cluster.advance(WEEK)
        assert loop["iterations"] < 7 * ITERATIONS_PER_DAY
        for worker in running:
            await worker.stop()
        completed = sum(worker.counts["completed"] for worker in running)
        assert completed == (workers > 0 and case in ("delayed", "suspended"))


@pytest.mark.parametrize("wait", ["result", "run_until_idle"])
def test_wait_for_a_delayed_job_takes_few_iterations(loop, wait):
    with SyncVirtualCluster(tasks=app) as cluster:
        job = ping.with_options(delay=timedelta(hours=20)).enqueue()
        loop.clear()
        job.result() if wait == "result" else cluster.run_until_idle()
        assert loop["iterations"] < 2 * ITERATIONS_PER_DAY
        assert (job.state(), cluster.now) == ("succeeded", START + timedelta(hours=20))


async def test_time_does_not_leap_while_a_test_may_be_waiting_for_real_io(loop):
    async with VirtualCluster(tasks=app) as cluster:
        await cluster.advance(hours=1)
        loop.clear()
        await asyncio.sleep(600)
        assert loop["iterations"] > 600 / 5


async def test_idle_worker_is_listed_and_a_stopped_one_is_not():
    async def listed() -> list[tuple[str, str]]:
        await asyncio.sleep(3_600)
        return [(each.name, each.last_seen_at) async for each in cluster.client().workers()]

    async with VirtualCluster() as cluster, Worker(cluster.client(), tasks=[ping], name="a b"):
        killed = Worker(cluster.client(), tasks=[ping], name="killed")
        killed.start()
        asyncio.get_running_loop().call_later(1_800, killed._session.task.cancel)
        listing = asyncio.create_task(listed())
        await cluster.advance(hours=2)
        assert listing.result() == [("a b", "2026-01-01T01:00:00.000Z")]


@pytest.mark.parametrize("after_s", [2, 3_601])
async def test_instruction_reaches_an_idle_worker(after_s):
    async def terminate() -> list[str]:
        await asyncio.sleep(after_s)
        await cluster.client().terminate_worker("w")
        await asyncio.sleep(1)
        return [each.name async for each in cluster.client().workers()]

    async with VirtualCluster() as cluster:
        Worker(cluster.client(), tasks=[ping], name="w").start()
        instructing = asyncio.create_task(terminate())
        await cluster.advance(hours=2)
        assert instructing.result() == []


async def test_old_release_takes_over_two_minutes_after_the_new_one_stops_and_no_sooner():
    times = []
    old, new = release("5 * * * *", lambda: times.append(cluster.now)), release("0 3 1 6 *")
    async with VirtualCluster(tasks=old) as cluster:
        async with Worker(cluster.client(), tasks=new.tasks.values()):
            await cluster.advance(days=2, minutes=2, seconds=30)
            assert times == []
        await cluster.advance(minutes=50)
    assert times == [START + timedelta(days=2, minutes=5)]


async def test_rule_that_watches_a_schedule_notifies_on_time_and_finds_its_worker():
    async with VirtualCluster(tasks=release("0 3 * * *")) as cluster:
        client = cluster.client()
        (schedule,) = [each.name async for each in client.schedules()]
        for name, schedules in (("named", (schedule,)), ("unhealthy", ())):
            condition = NotificationCondition(
                kind="schedule_overdue", for_ms=300_000, schedules=schedules
            )
            await client.put_notification_rule(name, condition, NotificationJob(queue=name))
        await cluster.advance(minutes=10)
        created = [(job.queue, job.created_at) async for job in client.jobs()]
        notified = [each for each in created if each[0] in ("named", "unhealthy")]
        assert notified == [("named", "2026-01-01T00:05:00.000Z")]


@pytest.mark.parametrize("kind", ["job_died", "schedule_overdue", "queue_stuck"])
async def test_week_with_a_notification_rule_takes_few_iterations(loop, kind):
    async with VirtualCluster(tasks=release("0 3 * * *")) as cluster:
        for_ms = None if kind == "job_died" else 300_000
        condition = NotificationCondition(kind=kind, for_ms=for_ms)
        await cluster.client().put_notification_rule("r", condition, NotificationJob(queue="r"))
        loop.clear()
        await cluster.advance(WEEK)
        assert loop["iterations"] < 7 * 4 * ITERATIONS_PER_DAY


async def test_queue_that_gets_stuck_after_idle_days_is_notified_on_time(loop):
    async with VirtualCluster() as cluster:
        client = cluster.client()
        condition = NotificationCondition(kind="queue_stuck", for_ms=3_600_000)
        await client.put_notification_rule("r", condition, NotificationJob(queue="r"))
        await ping.with_options(delay=timedelta(days=2, minutes=10)).aenqueue()
        await cluster.advance(days=3)
        created = [job.created_at async for job in client.jobs(queue="r")]
        assert created == ["2026-01-03T01:10:00.000Z"]
        assert loop["iterations"] < 3_000


async def test_run_that_waits_behind_a_sleeping_one_takes_few_iterations(loop):
    async with VirtualCluster(tasks=app) as cluster:
        await hibernate.aput_schedule("h", Cron("@daily", overlap="buffer_one"))
        await cluster.advance(days=2)
        loop.clear()
        await cluster.advance(hours=12)
        assert loop["iterations"] < ITERATIONS_PER_DAY
