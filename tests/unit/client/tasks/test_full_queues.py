"""`enqueue_many` refuses the jobs for which there is no room, or waits for room."""

import asyncio
import sqlite3
from contextlib import closing
from datetime import timedelta

import pytest

from timeball import App, Every, current_execution
from timeball.client import (
    KeyReused,
    NewJob,
    Outbox,
    Overloaded,
    QueueDraining,
    Unavailable,
    Worker,
    current_sync_client,
    task,
)
from timeball.client.messages import LimitUse, RateLimit
from timeball.client.testing import ImmediateCluster, RecordingCluster, VirtualCluster

DAY = timedelta(days=1)
app = App("import", queue="rows")
loaded = []


@app.task(name="load")
async def load(row: int, seconds: int = 0) -> None:
    await asyncio.sleep(seconds)
    loaded.append(row)


@app.task(name="load_all", queue="files")
async def load_all(seconds: int = 0) -> list[str]:
    try:
        jobs = await load.aenqueue_many(rows(10, seconds), when_full="wait")
    except Overloaded as error:
        jobs = error.jobs
    await current_execution().sleep("later", DAY)
    return [job.status for job in jobs]


@app.task(name="in_thread", queue="files")
def in_thread() -> None:
    load.enqueue_many(rows(10), when_full="wait")
    current_execution().sync.sleep("later", DAY)


@app.task(name="blocking", queue="files")
async def blocking() -> None:
    with pytest.raises(RuntimeError, match="aenqueue_many"):
        load.enqueue_many(rows(10), when_full="wait")


def rows(count, seconds=0):
    return [load.prepare(row, seconds) for row in range(count)]


@pytest.fixture(autouse=True)
def _nothing_loaded():
    loaded.clear()


@pytest.fixture
async def cluster():
    async with VirtualCluster(tasks=app) as started:
        await started.client().update_queue("rows", max_pending=3, max_concurrency=1)
        yield started


@pytest.fixture
def without_room_waits(monkeypatch):
    """A task gets a batch's refusals, as from a node of the previous release."""
    monkeypatch.setattr("timeball.client.api.client.lacks_room", lambda _: False)


async def test_default_raises_at_once_with_every_handle(cluster):
    with pytest.raises(Overloaded, match="3 of the 5 jobs exist") as caught:
        await load.aenqueue_many(rows(5))
    jobs = caught.value.jobs
    assert [job.status for job in jobs] == ["created"] * 3 + ["refused"] * 2
    assert 'pass when_full="wait"' in caught.value.__notes__[0]
    await jobs[2].result()
    assert loaded == [0, 1, 2]
    with pytest.raises(ValueError, match='"refuse" or "wait"'):
        await load.aenqueue_many(rows(5), when_full="block")


async def test_all_jobs_pass_through_a_small_queue_once_and_in_order(cluster, caplog):
    jobs = await load.aenqueue_many(rows(10, seconds=20), when_full="wait")
    await cluster.advance(minutes=2)
    assert sorted(loaded) == list(range(10))
    assert jobs == sorted(jobs, key=lambda job: int(job.job_id))
    assert "submitted 3 of 10 jobs" in caplog.text
    assert "submitted 9 of 10 jobs" in caplog.text
    assert "refused" not in caplog.text


async def test_jobs_that_finish_without_making_room_count_as_progress(cluster):
    await cluster.client().update_queue("rows", max_pending=8)
    await load.aenqueue_many(rows(8, seconds=20))
    await cluster.client().update_queue("rows", max_pending=1)
    began_ms = cluster.now_ms
    (job,) = await load.aenqueue_many([(8,)], when_full="wait")
    assert job.status == "created"
    assert cluster.now_ms - began_ms > 120_000


async def test_wait_ends_after_30_s_in_which_only_a_schedule_has_run(cluster):
    await load.aput_schedule("tick", Every(timedelta(seconds=5)), -1)
    began_ms = cluster.now_ms
    with pytest.raises(Overloaded, match=r"quota.* 2 of the 5 jobs exist") as raised:
        async with asyncio.timeout(100):
            await load.with_options(delay=DAY).aenqueue_many([(1,)] * 5, when_full="wait")
    assert 30_000 <= cluster.now_ms - began_ms < 33_000
    assert loaded
    assert [job.status for job in raised.value.jobs] == ["created"] * 2 + ["refused"] * 3
    assert await raised.value.jobs[0].state() == "scheduled"


@pytest.mark.parametrize("seconds", [40, 600])
async def test_wait_goes_on_while_slow_jobs_run(cluster, seconds):
    jobs = await load.aenqueue_many(rows(5, seconds), when_full="wait")
    assert [job.status for job in jobs] == ["created"] * 5


async def limited_by(kind, client):
    """Return the task, whose jobs may start three times a minute."""
    rate = RateLimit(executions=3, per_ms=60_000)
    if kind == "queue":
        await client.update_queue("rows", rate_limit=rate)
        return load
    await client.set_limit("api", rate_limit=rate)
    return load.with_options(limits=[LimitUse("api", "ann" if kind == "key" else "")])


each_rate = pytest.mark.parametrize("kind", ["queue", "limit", "key"])


@each_rate
async def test_wait_goes_on_while_a_rate_holds_the_jobs(cluster, kind):
    limited = await limited_by(kind, cluster.client())
    jobs = await limited.aenqueue_many([(row,) for row in range(12)], when_full="wait")
    assert [job.status for job in jobs] == ["created"] * 12


@each_rate
async def test_wait_for_a_rate_ends_once_the_worker_has_gone(kind):
    async with VirtualCluster() as cluster:
        client = cluster.client()
        await client.update_queue("rows", max_pending=3)
        limited = await limited_by(kind, client)
        async with Worker(client, tasks=app):
            await limited.aenqueue_many([(1,)] * 6, when_full="wait")
        with pytest.raises(Overloaded, match="0 of the 1 jobs exist"):
            async with asyncio.timeout(100):
                await limited.aenqueue_many([(1,)], when_full="wait")


async def test_wait_ends_after_30_s_without_a_worker():
    async with VirtualCluster() as cluster:
        await cluster.client().update_queue("rows", max_pending=3)
        with pytest.raises(Overloaded, match="3 of the 5 jobs exist"):
            async with asyncio.timeout(33):
                await load.aenqueue_many(rows(5), when_full="wait")


async def test_wait_ends_although_a_schedule_of_the_queue_is_always_running(cluster):
    await load.aput_schedule("poll", Every(timedelta(seconds=5)), -1, 50)
    await cluster.advance(seconds=6)
    with pytest.raises(Overloaded):
        async with asyncio.timeout(33):
            await load.with_options(delay=DAY).aenqueue_many([(1,)] * 5, when_full="wait")


@pytest.mark.usefixtures("without_room_waits")
@pytest.mark.parametrize(("slots", "outcome"), [(2, "gave up"), (3, "sent")])
async def test_jobs_that_fill_their_own_queue_wait_unless_they_take_all_its_slots(slots, outcome):
    async def fan_out() -> str:
        await asyncio.sleep(1)  # until both have a slot
        try:
            await load.aenqueue_many(rows(3, seconds=40), when_full="wait")
        except Overloaded:
            return "gave up"
        return "sent"

    shop = App("shop", queue="rows")
    parents = [shop.task(name=name)(fan_out) for name in ("first", "second")]
    async with VirtualCluster(tasks=[load, *parents]) as cluster, asyncio.timeout(1_000):
        await cluster.client().update_queue("rows", max_pending=4, max_concurrency=slots)
        jobs = [await parent.aenqueue() for parent in parents]
        assert min([await job.result() for job in jobs]) == outcome


async def test_job_that_is_refused_for_another_reason_is_not_sent_again(cluster):
    keyed = load.with_options(idempotency_key="a")
    with pytest.raises(KeyReused) as caught:
        await load.aenqueue_many([keyed.prepare(1), keyed.prepare(2)], when_full="wait")
    assert [job.status for job in caught.value.jobs] == ["created", "refused"]


@pytest.mark.parametrize("when_full", ["refuse", "wait"])
def test_draining_queue_raises_as_for_one_job(timeball_sync_cluster, when_full):
    current_sync_client().drain_queue("rows")
    with pytest.raises(QueueDraining) as caught:
        load.enqueue_many(rows(2), when_full=when_full)
    assert [job.status for job in caught.value.jobs] == ["refused"] * 2


async def test_plain_batch_raises_with_the_results_of_all_its_requests(cluster):
    client = cluster.client()
    await client.update_queue("plain", max_pending=1_100)
    with pytest.raises(Overloaded) as caught:
        await client.create_many([NewJob(queue="plain")] * 2_100)
    assert [job.status for job in caught.value.jobs] == ["created"] * 1_100 + ["refused"] * 1_000


async def test_middleware_without_a_batch_form_sees_each_job_of_a_batch(cluster):
    seen = []

    async def note(job, call_next):
        seen.append(job.payload.args["row"])
        return await call_next(job)

    later = load.with_options(delay=DAY)
    with pytest.raises(Overloaded) as caught:
        await later.submit_many(cluster.client(middleware=[note]), [(row,) for row in range(5)])
    assert seen == [0, 1, 2, 3, 4]
    assert [job.status for job in caught.value.jobs] == ["created"] * 3 + ["refused"] * 2


@pytest.mark.usefixtures("without_room_waits")
async def test_replay_gets_the_jobs_that_a_refused_call_has_created(cluster):
    @task(queue="parents")
    async def fan_out() -> list[str]:
        try:
            jobs = await load.with_options(delay=2 * DAY).aenqueue_many([(1,)] * 5)
        except Overloaded as error:
            jobs = error.jobs
        await current_execution().sleep("later", DAY)
        return [job.status for job in jobs]

    async with Worker(cluster.client(), tasks=[fan_out], lease_ms=120_000, wait_ms=60_000):
        assert await (await fan_out.aenqueue()).result() == ["created"] * 3 + ["refused"] * 2


async def test_error_of_an_outage_says_how_many_jobs_exist(cluster):
    await cluster.client().update_queue("rows", state="paused")
    sending = asyncio.create_task(load.aenqueue_many(rows(5), when_full="wait"))
    await asyncio.sleep(2)
    cluster.way.cut()
    with pytest.raises(Unavailable, match="3 of the 5 jobs were already submitted"):
        await sending
    cluster.way.mend()


@pytest.mark.parametrize("task", [load_all, in_thread])
async def test_replay_of_a_durable_task_repeats_no_job(cluster, task):
    await (await task.aenqueue()).result()
    assert sorted(loaded) == list(range(10))


@pytest.mark.usefixtures("without_room_waits")
async def test_replay_gives_up_the_jobs_that_its_task_had_given_up(cluster):
    await cluster.client().update_queue("rows", state="paused")
    job = await load_all.aenqueue()
    await cluster.advance(minutes=5)
    await cluster.client().update_queue("rows", state="active")
    assert await job.result() == ["created"] * 3 + ["refused"] * 7
    await cluster.advance(seconds=5)
    assert sorted(loaded) == [0, 1, 2]


@pytest.mark.usefixtures("without_room_waits")
async def test_replay_does_not_wait_for_room_again(cluster):
    job = await load_all.aenqueue(seconds=20)
    await cluster.advance(minutes=5)
    await cluster.client().end_sleep(job.execution_id, "later")
    began_ms = cluster.now_ms
    assert await job.result() == ["created"] * 10
    assert cluster.now_ms - began_ms < 5_000
    assert sorted(loaded) == list(range(10))


async def test_blocking_wait_is_refused_in_an_async_task(cluster):
    await (await blocking.aenqueue()).result()
    assert not loaded


def test_hooks_and_an_apps_middleware_see_each_job_once():
    seen = []

    async def middleware(job, call_next):
        seen.append("middleware")
        return await call_next(job)

    task = App("hooked", queue="rows", create_middleware=[middleware]).task(name="hooked")(
        load.function
    )
    task.before_enqueue(lambda job: seen.append("hook"))
    with RecordingCluster() as cluster:
        cluster.client().update_queue("rows", max_pending=1)
        with pytest.raises(Overloaded, match="1 of the 3 jobs exist"):
            task.enqueue_many([(1,)] * 3, when_full="wait")
    assert seen == ["hook"] * 3 + ["middleware"] * 3


def test_immediate_cluster_makes_room():
    with ImmediateCluster(app) as cluster:
        cluster.client().update_queue("rows", max_pending=3)
        load.enqueue_many(rows(10), when_full="wait")
    assert loaded == list(range(10))


def test_outbox_takes_all_calls_with_their_options(tmp_path):
    path = tmp_path / "shop.db"
    outbox = Outbox(path)
    outbox.create_tables()
    with RecordingCluster(app) as cluster, closing(sqlite3.connect(path)) as connection:
        with pytest.raises(TypeError, match="whole batch"):
            load.enqueue_many([load.using(connection).prepare(1)])
        calls = [load.with_options(priority=row).prepare(row) for row in range(3)]
        with connection:
            load.using(connection).enqueue_many(calls, when_full="wait")
        outbox.relay()
        cluster.run_until_idle()
    assert loaded == [2, 1, 0]
