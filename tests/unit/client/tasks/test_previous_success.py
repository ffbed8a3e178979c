"""A run of a schedule, and each step of its workflow, knows the period that it has to cover."""

from datetime import UTC, datetime, timedelta

import pytest

from support.virtual_handlers import hours_covered
from timeball import App, Cron, NonRetryable, Retry, Workflow, current_execution, task
from timeball.client import Worker
from timeball.client.runners.attempt import environment, headers

START = datetime(2026, 1, 1, tzinfo=UTC)
MINUTE, HOUR, DAY = timedelta(minutes=1), timedelta(hours=1), timedelta(days=1)
HOURLY = Cron("@hourly")

pytestmark = pytest.mark.timeball(start=START, raise_errors=False)


def period() -> tuple[float | None, float]:
    """Return the current run's period, in hours since the start."""
    run = current_execution()
    since = run.previous_success_at
    return since and (since - START) / HOUR, (run.scheduled_at - START) / HOUR


@pytest.mark.parametrize(
    ("overlap", "catch_up"), [("skip", "one"), ("buffer_one", "all"), ("cancel_running", "none")]
)
async def test_hourly_sync_covers_each_minute_once(timeball_cluster, overlap, catch_up):
    cluster, app, minutes = timeball_cluster, App("shop"), []

    @app.task(
        schedule=Cron("@hourly", overlap=overlap, catch_up=catch_up),
        retry=Retry(max_attempts=2, initial_delay=10 * MINUTE),
    )
    async def sync() -> None:
        since, until = period()
        if until in (2, 3) or (until == 4 and current_execution().attempt == 1):
            raise OSError("the shop is down")
        if until == 5:
            await current_execution().sleep("slow", 130 * MINUTE)
        minutes.extend(range(round(60 * (since or 0)), round(60 * until)))

    async with Worker(cluster.client(), tasks=[sync]):
        await cluster.advance(hours=9, minutes=30)
        node, time = cluster._parts()[1], cluster._parts()[0]
        await node.set_clock(lambda: time.set_wall_clock(time.now_ms + 4 * 3_600_000), False)
        await cluster.advance(hours=2)  # the cluster has missed four hours
    assert minutes == list(range(15 * 60))


def test_it_stays_the_same_in_retries_resumptions_and_replays(timeball_recording):
    cluster, seen, broken = timeball_recording, [], True

    @task(retry=Retry(max_attempts=2, initial_delay=50 * MINUTE))
    async def sync() -> None:
        if period()[1] == 2:
            seen.append(period())
            await current_execution().sleep("wait", 70 * MINUTE)
            if broken:
                raise OSError("the shop is down")

    sync.put_schedule("sync", HOURLY)
    cluster.advance(hours=6)
    broken = False
    (dead,) = cluster.client().executions(state="dead")
    cluster.client().replay(dead.execution_id)
    cluster.run_due()
    assert seen == [(1, 2)] * 4


def test_triggers_backfills_and_edits(timeball_recording):
    cluster, client, seen = timeball_recording, timeball_recording.client(), []

    @task
    def sync(note: str = "") -> None:
        seen.append(period())

    job = sync.put_schedule("sync", Cron("@hourly", overlap="skip")).job_id
    cluster.advance(hours=1)
    client.pause_job(job)
    cluster.advance(hours=2, minutes=30)
    client.resume_job(job)
    client.trigger_job(job)
    cluster.advance(minutes=40)
    client.backfill_job(job, start=START + 2 * HOUR, until=START + 3 * HOUR)
    sync.put_schedule("sync", Cron("30 * * * *", overlap="skip"), "edited")
    cluster.advance(minutes=30)
    assert seen == [(None, 1), (1, 3.5), (3.5, 4), (1, 2), (2, 3), (4, 4.5)]


def test_job_that_is_no_run_of_a_schedule_has_none(timeball_immediate):
    assert task(period).enqueue().result() == (None, 0)


def test_commands_and_webhooks_get_it(timeball_recording):
    seen = []

    @task
    def sync() -> None:
        delivery = current_execution().delivery
        variable = environment(delivery).get("TIMEBALL_PREVIOUS_SUCCESS_MS")
        seen.append((variable, headers(delivery).get("Timeball-Previous-Success-Ms")))

    sync.put_schedule("sync", HOURLY)
    timeball_recording.advance(hours=2)
    assert seen == [(None, None), ("1767229200000", "1767229200000")]


@pytest.mark.timeball(start=START, patience=timedelta(minutes=2))
async def test_task_in_a_process_gets_it(timeball_cluster):
    client, sync = timeball_cluster.client(), hours_covered
    async with Worker(client, tasks=[sync]):
        job = await sync.aput_schedule("sync", HOURLY)
        await timeball_cluster.advance(hours=2, minutes=1)
        latest = await anext(client.executions(job=job.job_id, state="succeeded"))
        assert (await client.execution(latest.execution_id)).result == [1, 2]


@pytest.mark.parametrize("started_by", ["the schedule", "a scheduled task"])
def test_steps_get_the_time_of_their_run(timeball_recording, started_by):
    cluster, client, seen = timeball_recording, timeball_recording.client(), []
    nightly = Cron("0 3 * * *", "Asia/Tokyo", overlap="skip")

    @task
    def export(more: bool) -> None:
        run = current_execution()
        previous = run.previous_success_at
        seen.append((f"{run.scheduled_at_local:%d %H %Z}", previous and previous.day))
        if more:
            run.add_steps(Workflow(export.step(False)).steps)

    @task
    def begin() -> None:
        current_execution().add_steps(flow.steps)

    flow = Workflow(export.step(True))
    if started_by == "the schedule":
        job = client.put_job("export", schedule=nightly, steps=flow.steps)
    else:
        job = begin.put_schedule("export", nightly)
    client.backfill_job(job.job_id, start=START - 2 * DAY, until=START)
    cluster.run_until_idle()
    assert sorted(seen) == [("01 03 JST", 30)] * 2 + [("31 03 JST", None)] * 2


def test_retried_workflow_covers_its_own_period_and_a_failed_one_is_no_success(timeball_recording):
    cluster, client, seen = timeball_recording, timeball_recording.client(), []

    @task
    def export() -> None:
        seen.append(period())
        if len(seen) == 2:
            raise NonRetryable

    client.put_job("export", schedule=HOURLY, steps=Workflow(export.step()).steps)
    cluster.advance(hours=3, minutes=1)
    (failed,) = client.workflows(state="failed")
    client.retry_workflow(failed.workflow_id)
    cluster.run_due()
    assert seen == [(None, 1), (1, 2), (1, 3), (1, 2)]
