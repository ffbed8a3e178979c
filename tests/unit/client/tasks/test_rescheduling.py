"""`job.reschedule` and `job.run_now`, and the time for which a run was scheduled."""

import asyncio
from datetime import UTC, datetime, timedelta

import pytest

from timeball import Cron, Debounce, NonRetryable, Retry, Snooze, current_execution, task
from timeball.client import Conflict, Worker

MINUTE, HOUR, DAY = timedelta(minutes=1), timedelta(hours=1), timedelta(days=1)
runs = []


@task(retry=Retry(initial_delay=HOUR))
async def work(how: str = "") -> int:
    run = current_execution()
    runs.append(how)
    if how == "slow":
        await asyncio.sleep(10)
    elif how == "sleep":
        await run.sleep("nap", HOUR)
    elif how and len(runs) == 1:
        raise {"fail": OSError(), "die": NonRetryable()}.get(how) or Snooze(HOUR)
    return len(runs)


later = work.with_options(delay=HOUR)


@pytest.fixture(autouse=True)
def _no_runs():
    runs.clear()


@pytest.fixture
async def cluster(timeball_cluster):
    async with Worker(timeball_cluster.client(), tasks=[work]):
        yield timeball_cluster


async def test_moved_job_runs_once_at_its_new_time(cluster):
    job = await work.with_options(delay=MINUTE, deadline=MINUTE, expires_after=MINUTE).aenqueue()
    assert await job.reschedule(delay=6 * MINUTE)
    assert await (await work.ajob(job.id)).reschedule(run_at=cluster.now + 4 * MINUTE)
    await cluster.advance(seconds=239)
    assert runs == []
    assert await job.result(wait=timedelta(seconds=2)) == 1
    assert (await job.run_now(), await job.reschedule(delay=MINUTE)) == (False, False)
    await cluster.advance(seconds=180)
    assert len(runs) == 1


async def test_same_delay_counts_from_each_call_and_keeps_the_idempotency_key(cluster):
    keyed = work.with_options(delay=MINUTE, idempotency_key="reminder")
    job = await keyed.aenqueue()
    for _ in range(3):
        await cluster.advance(seconds=40)
        assert await job.reschedule(delay=MINUTE)
    again = await keyed.aenqueue()
    assert (again.job_id, runs) == (job.job_id, [])
    assert await again.result(wait=2 * MINUTE) == 1


async def test_running_job_is_not_moved(cluster):
    job = await work.aenqueue("slow")
    await cluster.advance(seconds=1)
    assert (await job.run_now(), await job.reschedule(delay=MINUTE)) == (False, False)
    assert await job.result() == 1


async def test_concurrent_calls_run_the_job_once(cluster):
    job = await later.aenqueue()
    waiter = asyncio.create_task(job.result(wait=MINUTE))
    await cluster.advance(seconds=1)
    assert any(await asyncio.gather(*(job.run_now() for _ in range(5))))
    assert await waiter == len(runs) == 1


async def test_due_job_keeps_its_place_and_can_be_postponed(cluster):
    job = await work.with_options(queue="unserved").aenqueue()
    await cluster.advance(seconds=1)
    assert await job.run_now()
    assert (await cluster.client().execution(job.id)).execution_id == job.id
    assert await job.reschedule(delay=HOUR)
    assert not (await cluster.client().execution(job.id)).due


@pytest.mark.parametrize("how", ["fail", "snooze"])
async def test_run_now_ends_a_backoff_or_a_snooze(cluster, how):
    job = await work.aenqueue(how)
    await cluster.advance(seconds=1)
    with pytest.raises(Conflict, match=r"run_now.*pause.*resume"):
        await job.reschedule(delay=DAY)
    assert await job.run_now()
    assert await job.result(wait=MINUTE) == 2


async def test_run_now_does_not_end_a_sleep(cluster):
    job = await later.aenqueue("sleep")
    await job.run_now()
    await cluster.advance(seconds=10)
    with pytest.raises(Conflict, match="end_sleep"):
        await job.run_now()
    with pytest.raises(Conflict, match="end_sleep"):
        await job.reschedule(delay=DAY)
    await cluster.client().end_sleep(job.id)
    assert await job.result(wait=MINUTE) == 2


async def test_paused_job_is_moved_and_stays_paused(cluster):
    job = await later.aenqueue()
    await job.pause()
    with pytest.raises(Conflict, match="resume"):
        await job.run_now()
    assert await job.reschedule(delay=-MINUTE)
    await cluster.advance(seconds=1)
    assert await job.state() == "paused"
    await job.resume()
    assert await job.result(wait=MINUTE) == 1


async def test_job_is_not_moved_past_its_expiry(cluster):
    job = await later.with_options(expires_at=cluster.now + DAY).aenqueue()
    for when in ({"delay": DAY}, {"run_at": cluster.now + DAY}):
        with pytest.raises(Conflict, match="expires"):
            await job.reschedule(**when)
    assert await job.reschedule(run_at=cluster.now - DAY)
    assert await job.result(wait=MINUTE) == 1


async def test_next_job_of_a_key_is_not_moved_past_its_expiry(cluster):
    expiring = work.with_options(expires_at=cluster.now + DAY, cleanup_timeout=MINUTE)
    first = await expiring.asend_or_start("key", "note", args=("slow",))
    await cluster.advance(seconds=1)
    await first.cancel()
    successor = await expiring.asend_or_start("key", "note")
    assert (await cluster.client().execution(successor.id)).waiting_for
    with pytest.raises(Conflict, match="expires"):
        await successor.reschedule(delay=DAY)


async def test_debounced_job_is_moved_again_after_a_merge(cluster):
    debounced, at = (
        work.with_options(debounce=Debounce(delay=HOUR, key="all")),
        cluster.now + MINUTE,
    )
    for _ in range(2):
        job = await debounced.aenqueue()
        assert await job.reschedule(run_at=at)
    assert await job.result(wait=2 * MINUTE) == 1


async def test_run_now_ends_the_backoff_of_a_debounced_job_that_ran_before_its_moved_time(cluster):
    debounced = work.with_options(debounce=Debounce(delay=timedelta(seconds=5), key="all"))
    job = await debounced.aenqueue("fail")
    await job.reschedule(delay=DAY)
    await debounced.aenqueue("fail")
    await cluster.advance(seconds=10)
    assert await job.run_now()
    assert await job.result(wait=timedelta(seconds=5)) == 2


async def test_replay_does_not_move_the_job_again(cluster):
    @task(queue="movers")
    async def mover(job_id: str) -> tuple[bool, int]:
        job = await work.ajob(job_id)
        moved = await job.reschedule(delay=2 * MINUTE)
        await current_execution().sleep("nap", 1.5 * MINUTE)
        return moved, await current_execution().wait_for("job", job)

    async with Worker(cluster.client(), tasks=[mover]):
        job = await mover.aenqueue((await later.aenqueue()).id)
        assert await job.result(wait=3 * MINUTE) == (True, 1)


@pytest.mark.parametrize(
    "use", ["continue", "replay", "checkpoints", "messages", "stream", "rerun"]
)
async def test_stored_id_still_names_a_moved_job(cluster, use):
    client, job = cluster.client(), await later.aenqueue("die")
    await job.run_now()
    await cluster.advance(seconds=1)
    if use == "continue":
        assert await (await job.continue_from()).result() == 2
    elif use == "replay":
        await client.replay([job.id])
        assert await job.result() == 2
    elif use == "rerun":
        assert (await client.wait((await client.rerun(job.id)).execution_id)).result == 2
    elif use == "stream":
        assert [each async for each in job.stream("log")] == []
    else:
        read = client.checkpoints if use == "checkpoints" else client.unread_messages
        assert [each async for each in read(job.id)] == []


async def test_run_of_a_schedule_is_refused(cluster):
    created = await cluster.client().create(schedule=Cron("@yearly"))
    with pytest.raises(Conflict, match="trigger_job"):
        await cluster.client().run_now(created.execution_id)


@pytest.mark.timeball(raise_errors=False)
def test_blocking_handle_moves_a_job_in_a_recording_cluster(timeball_recording):
    job = work.with_options(debounce=Debounce(delay=HOUR, key="all")).enqueue("fail")
    for wrong in ({}, {"delay": 60}, {"run_at": 5}, {"delay": HOUR, "run_at": datetime.now(UTC)}):
        with pytest.raises(TypeError):
            job.reschedule(**wrong)
    for state in ("retry", "succeeded"):
        assert job.run_now()
        timeball_recording.advance(seconds=1)
        assert job.state() == state


def test_run_now_runs_the_job_in_an_immediate_cluster(timeball_immediate):
    job = later.enqueue("snooze")
    for count in (1, 2):
        assert job.run_now()
        assert len(runs) == count


async def test_task_gets_its_time_in_the_zone_of_its_schedule(timeball_cluster):
    seen = set()

    @task(schedule=Cron("0 3 * * *", "Asia/Tokyo"))
    async def nightly() -> str:
        run = current_execution()
        seen.add((run.scheduled_at.hour, f"{run.scheduled_at_local:%H %Z}"))
        return f"{run.scheduled_at_local:%Z}"

    async with Worker(timeball_cluster.client(), tasks=[nightly]):
        await nightly.aput_schedule("west", Cron("0 20 * * *", "Pacific/Honolulu"))
        await timeball_cluster.advance(days=1)
        assert seen == {(18, "03 JST"), (6, "20 HST")}
        assert await (await nightly.aenqueue()).result() == "JST"
