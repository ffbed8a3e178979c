"""A worker waits while the cluster has no room for a checkpoint or a suspension."""

import asyncio

import pytest

from timeball.client import Overloaded, Retry, Worker, current_execution, task
from timeball.client.testing import VirtualCluster
from timeball.cluster.state.apply.durable import overdraft


def fill_the_budget(patch, cluster, client):
    patch.setattr(cluster._node.group.state._store.memory, "new_work_limit", 0)
    patch.setattr(overdraft, "_left_in_cluster", lambda *_: 0)


def reject_requests(patch, cluster, client):
    async def overloaded(*_, **__):
        raise Overloaded("too many requests", status=429)

    patch.setattr(client, "write_checkpoints", overloaded)
    report = client._report

    def report_unless_suspension(kind, *args, **options):
        return (overloaded if kind == "suspend" else report)(kind, *args, **options)

    patch.setattr(client, "_report", report_unless_suspension)  # the worker has bound `suspend`


@pytest.mark.parametrize("refuse", [fill_the_budget, reject_requests])
@pytest.mark.parametrize("refused", ["checkpoint", "suspension"])
async def test_a_refused_write_is_repeated_without_its_function_or_an_attempt(refuse, refused):
    calls = []

    def charge() -> str:
        calls.append("charge")
        return "paid"

    @task(retry=Retry(max_attempts=1))
    async def order() -> str:
        run = current_execution()
        calls.append("run")
        if refused == "checkpoint":
            return await run.checkpoint("charge", charge)
        if not run.restart_value(str, ""):
            run.restart(charge())  # the one suspension that needs room
        return run.restart_value(str, "")

    async with VirtualCluster(patience_s=60) as cluster:
        client, workers_client = cluster.client(), cluster.client()
        job = await order.submit(client)
        async with Worker(workers_client, tasks=[order], lease_ms=5_000):
            with pytest.MonkeyPatch.context() as patch:
                refuse(patch, cluster, workers_client)
                await cluster.advance(seconds=20)
                waiting = await client.execution(job.execution_id)
                assert (len(waiting.attempts), waiting.checkpoints) == (1, 0)
                assert (waiting.state == "scheduled") is (refuse is fill_the_budget)
            assert await job.result() == "paid"
        ended = await client.execution(job.execution_id)
    again = ["run", "charge"] if refused == "suspension" else ["run"]  # `charge` is no checkpoint
    again *= refuse is fill_the_budget
    assert calls == ["run", "charge", *again] + ["run"] * (refused == "suspension")
    assert ended.attempts_used == 1
    assert not any(attempt.error_type for attempt in ended.attempts)


async def test_a_stopping_worker_gives_up_a_refused_restart_without_an_attempt():
    @task(retry=Retry(max_attempts=1))
    async def poll() -> str:
        run = current_execution()
        return run.restart_value(str, "") or run.restart("second generation")

    async with VirtualCluster(patience_s=60) as cluster:
        client = cluster.client()
        job = await poll.submit(client)
        async with Worker(client, tasks=[poll]) as worker:
            with pytest.MonkeyPatch.context() as patch:
                fill_the_budget(patch, cluster, client)
                await cluster.advance(seconds=0.5)
                stopped = asyncio.create_task(worker.stop())
                await cluster.advance(seconds=2)
            await stopped
        async with Worker(client, tasks=[poll]):
            assert await job.result() == "second generation"
        ended = await client.execution(job.execution_id)
    assert [attempt.suspended for attempt in ended.attempts] == [False, True, False]
