"""Pausing and resuming a one-time job, or one run of a schedule."""

import asyncio
from datetime import timedelta

import pytest

from timeball.client import After, Conflict, Every, Retry, Worker, current_execution, task
from timeball.client.testing import RecordingCluster, VirtualCluster

MINUTE = timedelta(minutes=1)


@pytest.fixture
async def cluster():
    async with VirtualCluster(patience_s=60) as cluster:
        yield cluster


@task
def double(number: int) -> int:
    return 2 * number


async def paused_after(cluster, seconds, body, while_paused=None):
    """Return the effects of `body(run, step)` before it is resumed, and afterwards."""
    effects, client = [], cluster.client()

    async def work(name: str) -> None:
        await asyncio.sleep(2)
        effects.append(name)

    @task(retry=Retry(max_attempts=1))
    async def long() -> None:
        run = current_execution()
        await body(run, lambda name: run.checkpoint(name, work, name))

    async with Worker(client, tasks=[long, double], concurrency=1):
        job = await long.submit(client)
        await cluster.advance(seconds=seconds)
        assert await job.pause(reason="audit")
        if while_paused:
            await while_paused(job)
        await cluster.advance(minutes=2)
        assert await job.state() == "paused"
        assert await (await double.submit(client, 1)).result() == 2, "its slot is free"
        (found,) = [one async for one in client.search_executions(state="paused")]
        assert (found.execution_id, found.paused.reason, found.attempts_used) == (
            job.id,
            "audit",
            0,
        )
        before = "".join(effects)
        assert await job.resume()
        await job.result(wait=timedelta(seconds=30))
        assert not await job.pause()
    return before, "".join(effects[len(before) :])


async def test_pause_keeps_the_checkpoint_in_flight_and_starts_no_other(cluster):
    async def body(_run, step):
        for name in "abcd":
            await step(name)

    assert await paused_after(cluster, 3, body) == ("ab", "cd")


async def test_pause_between_checkpoints_stops_even_the_first(cluster):
    async def body(_run, step):
        await asyncio.sleep(4)
        await step("a")

    assert await paused_after(cluster, 3, body) == ("", "a")


async def test_paused_task_neither_calls_a_child_nor_takes_a_message(cluster):
    async def body(run, step):
        await step("a")
        await asyncio.gather(run.receive("go"), run.call("child", double.step(2)))

    async def check(job):
        await job.send_message("go")
        await cluster.advance(seconds=5)
        view = await cluster.client().execution(job.id)
        assert view.unread_messages == 1
        assert {one.kind async for one in cluster.client().checkpoints(job.id)} == {"value"}

    assert await paused_after(cluster, 1, body, check) == ("a", "")


async def test_messages_results_and_timers_of_a_pause_arrive_on_resume(cluster):
    async def body(run, step):
        child = run.call("child", double.with_options(delay=MINUTE).step(2))
        got = await asyncio.gather(run.receive("go", int), child, run.sleep("nap", MINUTE))
        await step(f"{got[0]}{got[1]}")

    assert await paused_after(cluster, 1, body, lambda job: job.send_message("go", 7)) == ("", "74")


async def test_run_that_waits_in_its_worker_does_not_go_on_while_paused(cluster):
    async def body(run, _step):
        arrived = asyncio.Event()  # the worker cannot see through it, so it does not suspend

        async def receive():
            await run.receive("go")
            arrived.set()

        await asyncio.gather(receive(), arrived.wait())

    assert await paused_after(cluster, 5, body, lambda job: job.send_message("go")) == ("", "")


async def test_run_that_is_resumed_before_it_could_suspend_goes_on(cluster):
    @task
    async def race() -> None:
        run = current_execution()
        endless = asyncio.ensure_future(run.checkpoint("endless", asyncio.sleep, 86_400))
        for name in "abc":
            await run.checkpoint(name, asyncio.sleep, 2)
        endless.cancel()

    client = cluster.client()
    async with Worker(client, tasks=[race]):
        job = await race.submit(client)
        await cluster.advance(seconds=1)
        await job.pause()
        await cluster.advance(seconds=20)
        await job.resume()
        await job.result(wait=timedelta(seconds=6))


async def test_plain_task_finishes_its_attempt_and_its_retry_waits(cluster):
    @task
    async def flaky() -> int:
        await asyncio.sleep(5)
        return 1 // (current_execution().attempt - 1)

    client = cluster.client()
    async with Worker(client, tasks=[flaky]):
        job = await flaky.submit(client)
        await cluster.advance(seconds=1)
        await job.pause()
        assert await job.state() == "running"
        await cluster.run_until_idle()
        assert await job.state() == "paused"
        await job.resume()
        await cluster.advance(seconds=3)
        await job.pause()
        assert await job.result() == 1


async def test_replay_does_not_pause_a_job_again(cluster):
    client = cluster.client()
    target = await double.submit(client, 1)

    @task
    async def supervisor() -> None:
        await (await double.ajob(target.id)).pause()
        await current_execution().sleep("nap", MINUTE)

    async with Worker(client, tasks=[supervisor]):
        job = await supervisor.submit(client)
        await cluster.advance(seconds=5)
        assert await target.state() == "paused"
        await target.resume()
        await job.result()
    assert await target.state() == "scheduled"


async def test_one_run_of_a_schedule_is_paused_and_the_others_go_on(cluster):
    client = cluster.client()
    job = await client.put_job("report", schedule=Every(interval_ms=60_000))
    (planned,) = [run async for run in client.executions(job=job.job_id)]
    with pytest.raises(Conflict, match="pause the schedule"):
        await client.pause_execution(planned.execution_id)
    await cluster.advance(seconds=61)
    assert (await client.pause_execution(planned.execution_id)).status == "changed"
    await cluster.advance(seconds=60)
    claimed = await client.claim(worker="w", max_executions=10)
    assert claimed.executions
    assert planned.execution_id not in [one.execution_id for one in claimed.executions]


def test_inline_cluster_holds_a_paused_job():
    with RecordingCluster() as cluster:
        job = double.enqueue(2)
        job.pause()
        cluster.run_until_idle()
        assert job.state() == "paused"
        job.resume()
        cluster.run_due()
        assert job.result() == 4


def test_inline_task_that_pauses_itself_stops_at_its_next_checkpoint():
    effects = []

    @task
    def review() -> None:
        run = current_execution()
        run.sync_client.pause_execution(run.execution_id)
        run.sync.checkpoint("publish", effects.append, "published")

    with RecordingCluster(tasks=[review]) as cluster:
        job = review.enqueue()
        cluster.run_until_idle()
        assert (job.state(), effects) == ("paused", [])
        job.resume()
        cluster.run_until_idle()
        assert (job.state(), effects) == ("succeeded", ["published"])


async def test_one_time_job_has_its_next_fire_unless_it_is_paused(cluster):
    client = cluster.client()
    job_id = (await client.create(schedule=After(MINUTE))).job_id
    [due] = (await client.job(job_id)).next_fires
    assert (await client.pause_job(job_id)).next_fires == []
    assert (await client.job(job_id)).next_fires == []
    assert (await client.resume_job(job_id)).next_fires == [due]
    assert (await client.update_job(job_id, priority=9)).next_fires == [due]
