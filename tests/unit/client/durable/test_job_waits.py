"""`run.wait_for`, with a real node and worker in virtual time."""

import asyncio
import sqlite3
from contextlib import asynccontextmanager, closing
from dataclasses import dataclass
from datetime import timedelta

import pytest

from timeball.client import (
    After,
    App,
    BlockTimeout,
    JobFailed,
    NonRetryable,
    Outbox,
    TaskFailed,
    Worker,
    current_execution,
    task,
)
from timeball.client.testing import ImmediateCluster, VirtualCluster

HOUR = timedelta(hours=1)


@dataclass
class Report:
    pages: int


@task
async def report(pages: int) -> Report:
    await current_execution().sleep("work", timedelta(seconds=30))
    if not pages:
        raise NonRetryable("no pages")
    return Report(pages)


@task
async def reader(pages: int) -> int:
    job = await report.aenqueue(pages)
    return (await current_execution().wait_for("report", job)).pages


@task
def blocking_reader(pages: int) -> int:
    return current_execution().sync.wait_for("report", report.enqueue(pages)).pages


@task
async def follower() -> str:
    run = current_execution()
    try:
        return str(await run.wait_for("other", await run.receive("id", str)))
    except JobFailed as error:
        return f"{error.state} {error.error_type}"


@asynccontextmanager
async def working(*tasks, concurrency=10):
    async with VirtualCluster(patience_s=60, temporary_store=False) as cluster:
        client = cluster.client()
        async with Worker(client, tasks=[report, follower, *tasks], concurrency=concurrency):
            yield client


async def following(client, other_id):
    job = await follower.submit(client)
    await job.send_message("id", other_id)
    await asyncio.sleep(1)
    return job


@pytest.mark.parametrize("waiting", [reader, blocking_reader])
async def test_waiters_free_their_slots_and_get_the_typed_result(waiting):
    async with working(waiting, concurrency=1) as client:
        jobs = [await waiting.submit(client, pages) for pages in (1, 2, 3)]
        assert [await job.result() for job in jobs] == [1, 2, 3]


def test_an_inline_test_runs_the_awaited_job():
    with ImmediateCluster():
        assert blocking_reader.enqueue(4).result() == 4


@pytest.mark.parametrize("has_ended", [False, True])
async def test_the_error_of_the_job_is_raised(has_ended):
    async with working() as client:
        dying = await report.submit(client, 0)
        await asyncio.sleep(60 * has_ended)
        assert await (await following(client, dying.id)).result() == "dead NonRetryable"


async def test_a_job_id_finds_a_job_that_is_rescheduled_meanwhile():
    async with working() as client:
        other = await report.with_options(delay=HOUR).submit(client, 5)
        waiter = await following(client, other.job_id)
        await client.update_job(other.job_id, schedule=After(timedelta(minutes=1)))
        assert await waiter.result() == "{'pages': 5}"


async def test_a_job_that_does_not_exist_fails_the_wait():
    async with working() as client:
        assert await (await following(client, "1-1")).result() == "dead ChildUnknown"


async def test_cancelling_either_job_does_not_cancel_the_other():
    async with working() as client:
        other = await report.submit(client, 1)
        cancelled, staying = [await following(client, other.id) for _ in range(2)]
        await cancelled.cancel(force=True)
        await asyncio.sleep(1)
        assert await other.state() == "suspended"
        await other.cancel()
        assert await staying.result() == "cancelled ChildCancelled"


async def test_a_wait_that_loses_a_race_or_times_out_leaves_the_job_running():
    @task
    async def impatient() -> int:
        run, job = current_execution(), await report.aenqueue(6)
        winner, _ = await run.first(
            run.wait_for("race", job), run.sleep("limit", timedelta(seconds=5))
        )
        assert winner == "limit"
        with pytest.raises(BlockTimeout):
            async with run.timeout("limit", timedelta(seconds=5)):
                await run.wait_for("limited", job)
        return (await run.wait_for("patient", job)).pages

    async with working(impatient) as client:
        assert await (await impatient.submit(client)).result() == 6


@pytest.mark.parametrize("length", [1, 2, 5])
async def test_the_wait_that_closes_a_cycle_fails(length):
    async with working() as client:
        jobs = [await follower.submit(client) for _ in range(length)]
        for job, other in zip(jobs, [*jobs[1:], jobs[0]], strict=True):
            await job.send_message("id", other.id)
            await asyncio.sleep(1)
        assert {await job.result(wait=HOUR) for job in jobs} == {"dead Deadlock"}


async def test_a_child_that_waits_for_its_parent_fails():
    @task
    async def child(parent_id: str) -> None:
        await current_execution().wait_for("parent", parent_id)

    @task
    async def parent() -> None:
        run = current_execution()
        await run.call("child", child.step(run.execution_id))

    async with working(parent, child) as client:
        with pytest.raises(TaskFailed, match="waits for this task in turn"):
            await (await parent.submit(client)).result(wait=HOUR)


async def test_a_replayed_waiter_waits_again_and_does_not_replay_the_job():
    async with working(reader) as client:
        waiter = await reader.submit(client, 0)
        for _ in range(2):
            with pytest.raises(TaskFailed, match=r"the job of wait_for 'report' .* no pages"):
                await waiter.result()
            await client.replay([waiter.id])
        (other,) = [each async for each in client.executions(task=report.name)]
        assert (other.state, other.attempts_used) == ("dead", 1)


def test_the_handle_of_an_outbox_row_can_be_awaited(tmp_path):
    app = App("rows", outbox=Outbox(path := str(tmp_path / "app.db")))
    Outbox(path).create_tables()

    @app.task
    def count() -> Report:
        return Report(8)

    def enqueue():
        with closing(sqlite3.connect(path)) as connection, connection:
            return count.using(connection).enqueue()

    @app.task
    def waiting() -> int:
        run = current_execution().sync
        return run.wait_for("count", run.checkpoint("enqueue", enqueue)).pages

    with ImmediateCluster([app]):
        assert waiting.enqueue().result() == 8
