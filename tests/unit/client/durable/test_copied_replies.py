"""A task that asks gets its reply, however busy the asked job is."""

import asyncio

import pytest

from support.tasks.accounts import account
from timeball.client import Conflict, Retry, Worker, current_execution, task
from timeball.client.testing import VirtualCluster
from timeball.cluster.state.model import requests
from timeball.cluster.state.schema import durable


@task
async def statements() -> None:
    run = current_execution()
    for _ in range(10):
        request = await run.receive_request("withdraw", int)
        await request.reply([request.value, "x" * 1_000])
    run.restart()


@task(retry=Retry(max_attempts=1))
async def asker(job_id: str, number: int) -> list[int | str] | int:
    return await current_execution().ask("ask", job_id, "withdraw", number)


async def test_130_askers_get_replies_that_the_asked_job_has_dropped(monkeypatch):
    monkeypatch.setattr(requests, "KEPT_REPLY_BYTES", 4_500)
    async with VirtualCluster(patience_s=60) as cluster:
        client = cluster.client()
        asked = await statements.submit(client)
        jobs = await asyncio.gather(*(asker.submit(client, asked.id, n) for n in range(130)))
        for served in (asker, statements):
            async with Worker(client, tasks=[served], concurrency=130):
                await cluster.advance(seconds=10)
        async with Worker(client, tasks=[asker], concurrency=130):
            assert [(await job.result())[0] for job in jobs] == list(range(130))


async def test_ask_of_a_task_waits_while_the_inbox_is_full(monkeypatch):
    monkeypatch.setattr(durable, "MAX_UNREAD_MESSAGES", 1)
    async with VirtualCluster(patience_s=60) as cluster:
        client = cluster.client()
        asked = await account.submit(client, 3)
        jobs = [await asker.submit(client, asked.id, 1) for _ in range(3)]
        async with Worker(client, tasks=[asker], concurrency=1):
            await cluster.advance(seconds=20)
            with pytest.raises(Conflict) as caught:
                await asked.ask("withdraw", 1)
            async with Worker(client, tasks=[account]):
                assert sorted([await job.result() for job in jobs]) == [0, 1, 2]
        assert caught.value.reason == "inbox_full"


@task(retry=Retry(max_attempts=1))
async def calls_its_asker() -> None:
    run = current_execution()
    await run.call("child", asker.step(run.execution_id, 1))


async def test_ask_fails_if_the_job_with_the_full_inbox_waits_for_the_asker(monkeypatch):
    monkeypatch.setattr(durable, "MAX_UNREAD_MESSAGES", 1)
    async with VirtualCluster(patience_s=60) as cluster:
        client = cluster.client()
        job = await calls_its_asker.submit(client)
        await client.send_message(job.id, "unread")
        async with Worker(client, tasks=[asker, calls_its_asker]):
            await cluster.advance(seconds=30)
        view = await client.execution(job.id)
    assert view.state == "dead"
    assert "deadlock" in str(view.attempts[-1])
