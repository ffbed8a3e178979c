"""The health of schedules, as the API and the metrics report it, in virtual time."""

import asyncio
import contextlib

import pytest
from prometheus_client import generate_latest

from support.archive.durable_runs import Run
from timeball.client import (
    Cron,
    Every,
    NewJob,
    NotificationCondition,
    NotificationJob,
    Retry,
    Worker,
    Workflow,
    task,
)
from timeball.client.testing import VirtualCluster
from timeball.cluster.monitoring import schedule_metrics

ONCE, MINUTELY = Retry(max_attempts=1), Cron("* * * * *")
CALL = {"task": "digest", "args": {}}


@pytest.fixture
async def cluster():
    async with VirtualCluster(start="2026-03-02T09:00:50Z") as cluster:
        cluster.api = cluster.client()
        yield cluster


@pytest.fixture
def digest():
    @task
    async def digest():
        await asyncio.sleep(digest.takes_s)
        if digest.error:
            raise digest.error

    digest.takes_s, digest.error = 0, None
    return digest


async def health(cluster, **advance):
    await cluster.advance(**advance or {"seconds": 0})
    (view,) = [each async for each in cluster.api.schedules()]
    assert (await cluster.api.explain_job(view.job_id)).health == view.health
    return view.health.status, view.health.cause


async def last_success(cluster):
    return [each.health.last_success_at async for each in cluster.api.schedules()]


async def test_schedule_without_a_worker_is_blocked_before_its_first_run(cluster, digest):
    await cluster.api.put_job("nightly", schedule=Cron("0 3 * * *"), payload=CALL)
    assert await health(cluster, seconds=29) == ("healthy", "")
    blocked = ("blocked", "No worker has the task digest in queue default")
    assert await health(cluster, seconds=2) == blocked
    async with Worker(cluster.client(), tasks=[digest]):
        assert await health(cluster, seconds=1) == ("healthy", "")
    assert await last_success(cluster) == [None]


async def test_schedule_that_has_worked_is_blocked_only_once_a_run_waits(cluster, digest):
    job = await cluster.api.put_job("sync", schedule=MINUTELY, payload=CALL)
    async with Worker(cluster.client(), tasks=[digest]):
        await cluster.advance(seconds=11)
    assert await health(cluster, seconds=80) == ("healthy", "")
    assert (await health(cluster, seconds=10))[0] == "blocked"
    await cluster.api.pause_queue("default")
    assert await health(cluster) == ("paused", "Queue default is paused")
    await cluster.api.pause_job(job.job_id, reason="maintenance")
    assert await health(cluster) == ("paused", "maintenance")
    assert await last_success(cluster) == ["2026-03-02T09:01:00.000Z"]


async def test_schedule_fails_until_its_next_success(cluster, digest):
    retry = Retry(max_attempts=2, initial_ms=20_000, jitter_pct=0)
    await cluster.api.put_job("sync", schedule=MINUTELY, payload=CALL, retry=retry)
    digest.error = OSError("disk full\nand more")
    async with Worker(cluster.client(), tasks=[digest]):
        retried = "A run is being retried after attempt 1 failed: OSError: disk full …"
        assert await health(cluster, seconds=15) == ("failing", retried)
        failed = "Its last 2 runs failed: OSError: disk full …"
        assert await health(cluster, seconds=80) == ("failing", failed)
        await cluster.api.purge_matching(queue="default")
        assert await health(cluster) == ("failing", "Its last 2 runs failed")
        digest.error = None
        assert await health(cluster, seconds=60) == ("healthy", "")


async def test_pause_by_a_failure_counts_as_failing(cluster, digest):
    schedule = Cron("* * * * *", pause_on_failure=True)
    await cluster.api.put_job("sync", schedule=schedule, payload=CALL, retry=ONCE)
    digest.error = OSError()
    async with Worker(cluster.client(), tasks=[digest]):
        cause = "It was paused by a failure. Its last run failed: OSError"
        assert await health(cluster, seconds=15) == ("failing", cause)


@pytest.mark.parametrize("overlap", ["allow", "skip"])
async def test_suspended_run_is_healthy_unless_it_displaces_later_ones(cluster, overlap):
    await cluster.api.put_job("sync", schedule=Cron("* * * * *", overlap=overlap))
    await cluster.advance(seconds=11)
    run = await Run.claim(cluster.api, "default")
    await run.fail()
    run = await Run.claim(cluster.api, "default")
    await run.wait_for("approval", "receive")

    async def handle(_execution):
        return None

    async with Worker(cluster.client(), queue="default", handler=handle):
        assert await health(cluster, seconds=40) == ("healthy", "")
        status, cause = await health(cluster, seconds=30)
    assert status == ("late" if overlap == "skip" else "healthy")
    assert ("holds up later ones" in cause) is (overlap == "skip")


@pytest.mark.parametrize(
    ("overlap", "cause"),
    [
        ("skip", "holds up later ones"),
        ("buffer_one", "holds up later ones"),
        ("allow", "in queue default. All workers are busy"),
    ],
)
async def test_long_run_makes_the_following_ones_late(cluster, digest, overlap, cause):
    await cluster.api.put_job("sync", schedule=Cron("* * * * *", overlap=overlap), payload=CALL)
    digest.takes_s = 110
    async with Worker(cluster.client(), tasks=[digest], concurrency=1, prefetch=0):
        assert await health(cluster, seconds=60) == ("healthy", "")
        status, text = await health(cluster, seconds=45)
        assert status == "late"
        assert text.endswith(cause)


async def snooze(run):
    await run.suspend(delay_ms=10_000)


async def sleep(run):
    await run.wait_for(f"nap {run.hold[1]}", "sleep", delay_ms=10_000)


async def receive(run):
    await run.wait_for(f"news {run.hold[1]}", "receive", message="news", timeout_ms=10_000)


async def restart(run):
    if run.delivery.durable and "nap" in run.stored:
        await run.suspend(restart=True)
    else:
        await run.wait_for("nap", "sleep", delay_ms=10_000)


async def snooze_briefly(run):
    """The kept attempts then cover less than 30 s."""
    await run.suspend(delay_ms=1_000)


async def retry(run):
    await run.fail(retry_after_ms=10_000)


@contextlib.asynccontextmanager
async def polling(client, poll):
    """A worker whose runs never end."""

    async def work():
        while True:
            claimed = await client.claim(worker="w", queue="default", wait_ms=20_000)
            for delivery in claimed.executions:
                await poll(Run(client, delivery))

    worker = asyncio.create_task(work())
    try:
        yield
    finally:
        assert worker.cancel(), worker.result()
        await asyncio.wait([worker])


@pytest.mark.parametrize(
    ("overlap", "poll", "status"),
    [
        *(("skip", poll, "late") for poll in (snooze, sleep, receive, restart, snooze_briefly)),
        ("buffer_one", snooze, "late"),
        ("cancel_running", snooze, "late"),
        ("skip", retry, "failing"),
        ("allow", snooze, "healthy"),
    ],
)
async def test_run_that_polls_for_ever_is_reported_if_it_displaces_others(
    cluster, overlap, poll, status
):
    overdue = NotificationCondition("schedule_overdue", for_ms=20_000, queues=("default",))
    await cluster.api.put_notification_rule("overdue", overdue, NotificationJob("tell"))
    schedule = Every(interval_ms=20_000, overlap=overlap)
    await cluster.api.put_job("sync", schedule=schedule, retry=Retry(max_attempts=100))
    async with polling(cluster.api, poll):
        await cluster.advance(seconds=65)
        assert {(await health(cluster, seconds=7))[0] for _ in range(4)} == {status}
    (rule,) = await cluster.api.notification_rules()
    assert rule.subjects == (() if status == "healthy" else ("sync",))


@pytest.mark.parametrize("overlap", ["skip", "buffer_one", "cancel_running"])
async def test_scheduled_workflow_whose_step_polls_for_ever_is_late(cluster, digest, overlap):
    steps = Workflow(digest.step()).steps
    await cluster.api.put_job(
        "flow", schedule=Every(interval_ms=20_000, overlap=overlap), steps=steps
    )
    async with polling(cluster.api, snooze):
        assert (await health(cluster, seconds=85))[0] == "late"


async def test_schedule_recovers_once_a_run_ends_before_the_next_cancels_it(cluster, digest):
    schedule = Cron("* * * * *", overlap="cancel_running")
    await cluster.api.put_job("sync", schedule=schedule, payload=CALL)
    digest.takes_s = 100
    async with Worker(cluster.client(), tasks=[digest]):
        assert await health(cluster, seconds=60) == ("healthy", "")
        assert (await health(cluster, seconds=45))[0] == "late"
        digest.takes_s = 0
        assert await health(cluster, seconds=60) == ("healthy", "")


async def test_runs_that_expire_without_a_worker_do_not_hide_it(cluster, digest):
    await cluster.api.put_job("sync", schedule=MINUTELY, payload=CALL, expires_after_ms=1_000)
    async with Worker(cluster.client(), tasks=[digest]):
        await cluster.advance(seconds=11)
    assert (await health(cluster, seconds=90))[0] == "blocked"
    async with Worker(cluster.client(), tasks=[digest]):
        expired = "Its last run expired before a worker started it"
        assert await health(cluster, seconds=1) == ("late", expired)


async def test_scheduled_workflow_is_blocked_by_a_step_without_a_worker(cluster, digest):
    steps = Workflow(digest.with_options(queue="mail").step()).steps
    await cluster.api.put_job("flow", schedule=Cron("1 * * * *"), steps=steps)
    assert await health(cluster, seconds=35) == ("healthy", "")
    blocked = ("blocked", "No worker has the task digest in queue mail")
    assert await health(cluster, seconds=10) == blocked


async def test_list_and_metrics_select_unhealthy_schedules_within_bounds(cluster, monkeypatch):
    monkeypatch.setattr(schedule_metrics, "JUDGED_PER_SCRAPE", 100)
    paused = await cluster.api.put_job("resting", schedule=Every(interval_ms=3_600_000))
    await cluster.api.pause_job(paused.job_id)
    await cluster.api.create_many([NewJob(schedule=Cron("0 3 * * *"))] * 150)
    await cluster.advance(seconds=31)
    assert [each.name async for each in cluster.api.schedules(health="paused")] == ["resting"]
    assert len([each async for each in cluster.api.schedules(health="unhealthy")]) == 150

    group, metrics = cluster._node.group, schedule_metrics.ScheduleMetrics()
    blocked = []
    for _ in range(3):
        await metrics.read(group.state, group.dispatcher, cluster.now_ms)
        text = generate_latest(metrics).decode()
        blocked.append(text.partition('timeball_schedules{health="blocked"} ')[2].split()[0])
    assert blocked == ["99.0", "150.0", "150.0"]
    assert text.count("timeball_unhealthy_schedule{") == 100
    assert 'timeball_schedule_last_success_timestamp_seconds{schedule="resting"} 0.0' in text
