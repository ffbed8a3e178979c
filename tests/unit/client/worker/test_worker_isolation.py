"""A handler cannot harm its worker, and misuse of a worker gets a clear error; in virtual time."""

import asyncio
import logging
import sys

import pytest

from timeball.client import Client, Retry, RetryLater, SyncClient, Worker, task
from timeball.client.testing import VirtualCluster

ONCE = Retry(max_attempts=1)


@pytest.fixture
async def cluster():
    async with VirtualCluster(temporary_store=False) as cluster:
        yield cluster


async def nothing(context):
    """Succeed."""


@pytest.mark.parametrize("run_in", ["loop", "thread"])
@pytest.mark.parametrize(
    ("result", "cause"),
    [
        (object(), "object"),
        pytest.param("x" * 1_100_000, "1100005 bytes", id="large"),
        ({1.5: "a"}, "rejected"),
    ],
    ids=["object", "large", "key"],
)
async def test_job_whose_result_cannot_be_stored_is_not_retried(
    cluster, caplog, run_in, result, cause
):
    client, runs = cluster.client(), []

    def plain(context):
        runs.append(context.payload)
        return result if context.payload == "bad" else "stored"

    async def coroutine(context):
        return plain(context)

    jobs = [await client.create(payload=payload) for payload in ("good", "bad", "good")]
    async with Worker(client, "default", coroutine if run_in == "loop" else plain):
        await cluster.run_until_idle()
    before, bad, after = [await client.execution(job.execution_id) for job in jobs]
    assert sorted(runs) == ["bad", "good", "good"]
    assert before.result == after.result == "stored"
    [attempt] = bad.attempts
    assert attempt.error_type == "ResultNotStored"
    assert cause in attempt.message
    [record] = caplog.records
    assert bad.execution_id in record.message
    assert cause in record.message


async def leave():
    sys.exit(3)


async def leave_in_gather():
    await asyncio.gather(leave(), asyncio.sleep(1))


async def leave_in_task_group():
    async with asyncio.TaskGroup() as group:
        group.create_task(leave())


async def interrupt():
    raise KeyboardInterrupt


@pytest.mark.parametrize("misbehave", [leave, leave_in_gather, leave_in_task_group, interrupt])
async def test_an_exit_in_an_async_handler_fails_only_its_attempt(cluster, misbehave):
    async def handler(context):
        await (misbehave() if context.payload else asyncio.sleep(5))

    client = cluster.client()
    neighbour, bad = [await client.create(payload=flag, retry=ONCE) for flag in (False, True)]
    async with Worker(client, "default", handler):
        await cluster.run_until_idle()
    assert (await client.execution(neighbour.execution_id)).state == "succeeded"
    [attempt] = (await client.execution(bad.execution_id)).attempts
    assert attempt.outcome == "failed"
    assert ("KeyboardInterrupt" if misbehave is interrupt else "SystemExit") in attempt.backtrace


async def test_a_failure_is_logged_with_task_execution_attempt_and_traceback(cluster, caplog):
    @task(retry=Retry(max_attempts=2))
    async def charge(planned: bool) -> None:
        raise RetryLater(after_ms=10**18) if planned else ValueError("no such card")

    client = cluster.client()
    job, postponed = await charge.submit(client, False), await charge.submit(client, True)
    async with Worker(client, tasks=[charge]):
        await cluster.advance(seconds=5)
    assert [(record.name, record.levelno, record.message) for record in caplog.records] == [
        (
            "timeball.worker",
            logging.ERROR,
            f"task 'charge' (execution {job.execution_id}, attempt {attempt} of 2) failed: "
            "ValueError: no such card",
        )
        for attempt in (1, 2)
    ]
    assert "in charge" in caplog.text
    assert (await client.execution(postponed.execution_id)).attempts[0].outcome == "failed"


def test_worker_misuse_raises_an_error_with_the_remedy():
    def generator(context):
        yield

    with SyncClient() as blocking, pytest.raises(TypeError, match="asynchronous Client"):
        Worker(blocking, "q", nothing)
    with pytest.raises(TypeError, match="generator"):
        Worker(Client(), "q", generator)
    worker = Worker(Client(), "q", nothing)
    with pytest.raises(RuntimeError, match=r"asyncio\.run\(worker\.run\(\)\)"):
        worker.start()
    with pytest.raises(TypeError, match="async with"), worker:
        pass


async def test_closing_the_client_of_a_running_worker_ends_it_with_a_plain_error(cluster):
    client = cluster.client()
    running = asyncio.create_task(Worker(client, "default", nothing).run())
    await cluster.advance(seconds=1)
    await client.close()
    with pytest.raises(RuntimeError, match="closed"):
        await running
