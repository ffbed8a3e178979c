"""Retries on real nodes: what a policy may be, workers that die, and many dead letters at once."""

import asyncio
import sys
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest

from support.api_keys import ADMIN, APP, DEVELOPER, WORKER, real_worker
from support.real_clusters import RealCluster
from timeball.client import NewJob, NonRetryable, Retry

pytestmark = pytest.mark.asyncio(loop_scope="session")

LOST_WORKER = """
import asyncio, os, sys
from timeball.client import Client, Worker

async def handler(context):
    if context.payload == "kill":
        os._exit(139)

async def main():
    async with Client(sys.argv[1]) as client:
        await Worker(client, "fatal", handler, concurrency=4, lease_ms=1_000, wait_ms=200).run()

asyncio.run(main())
"""


async def until(condition: Callable[[], Awaitable[bool]]) -> None:
    """Wait for a condition of the cluster, with a generous timeout."""
    async with asyncio.timeout(60):
        while not await condition():  # noqa: ASYNC110 (the condition lives in other processes)
            await asyncio.sleep(0.05)


@pytest.mark.parametrize("where", ["/v1/jobs", "/v1/jobs/batch"])
async def test_max_attempts_must_be_an_integer_of_at_least_one(
    shared_cluster: RealCluster, where: str
) -> None:
    prefix = "" if where == "/v1/jobs" else "jobs[0]."
    async with APP.session() as session, DEVELOPER.client(shared_cluster.urls) as client:
        before = (await client.cluster(consistency="strong")).totals["created"]
        for wrong in (0, -1, True, False, "3", 2**31, 2**64, 1.0, 2.5, None):
            job = {"queue": "retr", "retry": {"max_attempts": wrong}}
            body = job if where == "/v1/jobs" else {"jobs": [job]}
            for url in shared_cluster.urls:
                async with session.post(url + where, json=body) as answer:
                    problem = await answer.json(content_type=None)
                assert answer.status == 400, (wrong, problem)
                assert problem["errors"][0]["field"] == f"{prefix}retry.max_attempts", wrong
        assert (await client.cluster(consistency="strong")).totals["created"] == before
        for right in (1, 2, 10_000):
            created = await client.create(queue="retr", retry=Retry(max_attempts=right))
            view = await client.job(created.job_id, consistency="strong")
            assert view.retry.max_attempts == right


async def test_job_that_kills_its_workers_is_dead_lettered_after_max_attempts(
    tmp_path: Path,
) -> None:
    """Three workers whose supervisors start them again; the other jobs go on meanwhile."""
    cluster = RealCluster.in_directory(tmp_path)
    deaths = 0

    async def supervise() -> None:
        nonlocal deaths
        while True:
            worker = await asyncio.create_subprocess_exec(
                *(sys.executable, "-c", LOST_WORKER, ",".join(cluster.urls)),
                env=WORKER.environment(cluster.urls),
            )
            try:
                assert await worker.wait() == 139
                deaths += 1
            finally:
                if worker.returncode is None:
                    worker.kill()
                    await worker.wait()

    async with cluster, APP.client(cluster.urls, read_your_writes=True) as client:
        retry = Retry(max_attempts=5, initial_ms=50, backoff="fixed")
        killer = await client.create(queue="fatal", payload="kill", retry=retry)
        # Each of the five deaths takes an attempt of whatever that worker holds beside.
        patient = Retry(max_attempts=20, initial_ms=50, backoff="fixed")
        others = [await client.create(queue="fatal", retry=patient) for _ in range(20)]

        async def all_have_ended() -> bool:
            views = [await client.execution(job.execution_id) for job in (killer, *others)]
            return [view.state for view in views] == ["dead", *["succeeded"] * len(others)]

        async with asyncio.TaskGroup() as group:
            supervisors = [group.create_task(supervise()) for _ in range(3)]
            await until(all_have_ended)
            for task in supervisors:
                task.cancel()
        view = await client.execution(killer.execution_id, consistency="strong")
        assert view.reason == "attempts_exhausted:lease_expired"
        assert [one.outcome for one in view.attempts] == ["lease_expired"] * 5
        # A stall can end a lease before its handler starts. `test_worker_prefetch.py` counts the
        # runs of such a job in virtual time.
        assert 0 < deaths <= 5


async def test_many_dead_letters_are_replayed_and_purged_by_failure_reason(
    tmp_path: Path,
) -> None:
    failing = True

    async def handler(context):
        if failing:
            raise NonRetryable("down") if context.payload % 2 else KeyError("wrong")

    cluster = RealCluster.in_directory(tmp_path)
    async with cluster, ADMIN.client(cluster.urls, read_your_writes=True) as client:
        retry = Retry(max_attempts=1)
        await client.create_many([NewJob(payload=number, retry=retry) for number in range(2_500)])

        async def count(**wanted):
            found = [one async for one in client.dead(**wanted, page_size=1_000)]
            return len(found)

        async def reached(total: str, least: int) -> bool:
            return (await client.cluster()).totals[total] >= least

        async with real_worker(client, "default", handler, concurrency=500):
            await until(lambda: reached("died", 2_500))
            letter = await anext(client.dead(error_type="KeyError", consistency="strong"))
            *before, last = letter.attempts  # a busy worker releases what it cannot start soon
            assert {attempt.outcome for attempt in before} <= {"released"}
            assert "in handler" in last.backtrace
            assert await count(reason="non_retryable") == 1_250
            assert await client.purge_matching(error_type="NonRetryable", limit=1_100) == 1_100
            assert await count(error_type="NonRetryable", consistency="strong") == 150
            failing = False
            assert await client.replay_matching(error_type="KeyError") == 1_250
            assert await client.replay_matching(error_type="KeyError") == 0
            assert await client.purge_matching(queue="default") == 150
            await until(lambda: reached("succeeded", 1_250))
        assert await count(consistency="strong") == 0
        assert (await client.cluster(consistency="strong")).totals["purged"] == 1_250
