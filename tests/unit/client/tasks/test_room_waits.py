"""A job does not die because a queue has no room for what it enqueues."""

import asyncio
from collections import Counter
from datetime import timedelta

import pytest

from timeball.client import App, NewStep, Retry, TaskFailed, Worker, current_client, task
from timeball.client.messages import LimitUse
from timeball.client.testing import VirtualCluster
from timeball.client.worker import task_waits

DAY = timedelta(days=1)
ROWS = 12
app = App("import", queue="rows")
runs = Counter()


@pytest.fixture(autouse=True)
def _nothing_has_run():
    runs.clear()


@app.task(name="load")
async def load(row: int) -> None:
    await asyncio.sleep(1)
    runs[row] += 1


async def one_by_one(child, rows):
    for row in rows:
        await child.aenqueue(row)


async def as_batch(child, rows):
    jobs = await child.aenqueue_many([(row,) for row in rows])
    assert [job.status for job in jobs] == ["created"] * len(rows)


async def as_workflows(child, rows):
    for row in rows:
        job = child._job_of_call((row,), {k: v for k, v in child.options.items() if v is not None})
        step = NewStep(queue=job.queue, payload=job.payload, task=job.task, limits=job.limits)
        await current_client().create_workflow({"load": step})


WAYS = {way.__name__: way for way in (one_by_one, as_batch, as_workflows)}


@app.task(name="fan_out", retry=Retry(1))
async def fan_out(way: str, first: int = 0, limit: str = "") -> None:
    runs[f"parent {first}"] += 1
    child = load.with_options(limits=[LimitUse(limit)]) if limit else load
    await WAYS[way](child, range(first, first + ROWS))


from_files = app.task(name="in_files", queue="files", retry=Retry(1))(fan_out.function)


def once(parents=1):
    firsts = range(0, parents * ROWS, ROWS)
    return Counter([*range(parents * ROWS), *(f"parent {first}" for first in firsts)])


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("needed", ["nothing", "its slot", "its queue's limit", "a named limit"])
async def test_a_fan_out_passes_through_a_small_queue_once(way, needed):
    async with VirtualCluster() as cluster, asyncio.timeout(600):
        client = cluster.client()
        await client.update_queue("rows", max_pending=3)
        parent, limit = fan_out, ""
        if needed in ("nothing", "a named limit"):
            parent = from_files
        if needed == "a named limit":
            await client.set_limit(limit := "database", max_concurrency=1)
            parent = parent.with_options(limits=[LimitUse(limit)])
        if needed == "its queue's limit":
            await client.update_queue("rows", max_concurrency=1)
        slots = 1 if needed == "its slot" else 10
        async with Worker(client, tasks=app, concurrency=slots):
            await (await parent.submit(client, way, limit=limit)).result()
            await asyncio.sleep(30)
    assert runs == once()


async def test_many_fan_outs_into_their_own_queue_all_finish():
    async with VirtualCluster() as cluster, asyncio.timeout(3_000):
        client = cluster.client()
        await client.update_queue("rows", max_pending=6)
        jobs = [await fan_out.submit(client, "as_batch", n * ROWS) for n in range(6)]
        async with Worker(client, tasks=app, concurrency=2):
            for job in jobs:
                await job.result()
            await asyncio.sleep(30)
    assert runs == once(6)


async def test_a_wait_is_logged_and_ends_when_the_quota_is_raised(caplog):
    caplog.set_level("INFO", "timeball.worker")
    async with VirtualCluster() as cluster, Worker(cluster.client(), tasks=app):
        client = cluster.client()
        await client.update_queue("rows", max_pending=1)
        await load.with_options(delay=DAY).submit(client, -1)
        job = await from_files.submit(client, "as_batch")
        await asyncio.sleep(120)
        assert "waits for room: queue 'rows' has reached its quota" in caplog.text
        await client.update_queue("rows", max_pending=None)
        await job.result()
        await asyncio.sleep(30)
    assert runs == once()


async def test_a_job_that_itself_fills_its_queue_does_not_wait_for_ever(monkeypatch):
    monkeypatch.setattr("timeball.client.api.room_waits.OWN_QUEUE_MS", 60_000)
    async with VirtualCluster() as cluster:
        client = cluster.client()
        job = await fan_out.submit(client, "as_batch")
        await client.update_queue("rows", max_bytes=1)
        async with Worker(client, tasks=app):
            with pytest.raises(TaskFailed, match="has reached its quota"):
                await job.result(wait_ms=200_000)
    assert runs == {"parent 0": 1}


async def test_a_job_that_cannot_give_up_its_slot_does_not_hang(monkeypatch):
    monkeypatch.setattr(task_waits, "MAX_WAITERS", 0)
    async with VirtualCluster() as cluster:
        client = cluster.client()
        await client.update_queue("rows", max_pending=3)
        async with Worker(client, tasks=app, concurrency=1):
            job = await fan_out.submit(client, "as_batch")
            with pytest.raises(TaskFailed, match=f"3 of the {ROWS} jobs exist"):
                await job.result(wait_ms=100_000)
            await asyncio.sleep(10)
    assert runs == Counter([0, 1, 2, "parent 0"])


@pytest.mark.parametrize(
    ("attempts", "room", "starts"),
    [(2, 0, None), (1, 0, 1), (2, 1, 2)],
    ids=["snoozes", "one attempt", "after an enqueue"],
)
async def test_a_job_that_cannot_wait_in_its_call_snoozes_if_that_repeats_nothing(
    attempts, room, starts, monkeypatch
):
    """As for a blocking call in async code, which a virtual cluster does not allow."""
    monkeypatch.setattr("timeball.client.api.room_waits.can_wait", lambda *_: False)

    @task(queue="files", retry=Retry(attempts))
    async def parent() -> None:
        runs["parent"] += 1
        for _ in range(room):
            await current_client().create(queue="other")
        await load.aenqueue(0)

    async with VirtualCluster(tasks=[load, parent]) as cluster:
        await cluster.client().update_queue("rows", max_bytes=1)
        job = await parent.aenqueue()
        await asyncio.sleep(100)
        await cluster.client().update_queue("rows", max_bytes=None)
        if starts is None:
            await job.result()
            await asyncio.sleep(10)
            assert 3 < runs["parent"] < 10
            assert runs[0] == 1
        else:
            with pytest.raises(TaskFailed, match="Overloaded"):
                await job.result()
            assert runs == {"parent": starts}
