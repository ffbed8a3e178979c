"""A task that asks gets its reply, however busy the asked job is."""

import asyncio
from datetime import timedelta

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


@task(retry=Retry(max_attempts=1))
async def asks_its_neighbour(clears_after_s: int = 0) -> None:
    run = current_execution()

    async def clear_inbox() -> None:
        await run.sleep("wait", timedelta(milliseconds=clears_after_s * 1_000))
        await run.receive("unread")
        await (await run.receive_request("question")).reply()

    asking = run.ask("ask", await run.receive("neighbour", str), "question")
    await (asyncio.gather(asking, clear_inbox()) if clears_after_s else asking)


async def ring_of_full_inboxes(size, clears_after_s=0):
    """Let each job ask the next, and return their executions a while later."""
    async with VirtualCluster(tasks=[asks_its_neighbour], patience_s=60) as cluster:
        client = cluster.client()
        jobs = [await asks_its_neighbour.submit(client, clears_after_s) for _ in range(size)]
        await cluster.advance(seconds=5)
        for job in jobs:
            await job.send_message("unread")
        for place, job in enumerate(jobs):
            await job.send_message("neighbour", jobs[place - 1].id)
        await cluster.advance(seconds=30)
        return [await client.execution(job.id) for job in jobs]


@pytest.mark.parametrize("size", [2, 3])
async def test_ask_fails_if_jobs_wait_for_room_in_each_others_inboxes(monkeypatch, size):
    monkeypatch.setattr(durable, "MAX_UNREAD_MESSAGES", 1)
    views = await ring_of_full_inboxes(size)
    assert {view.state for view in views} == {"dead"}
    assert any("deadlock" in str(view.attempts[-1]) for view in views)


async def test_asks_go_on_waiting_if_another_branch_will_clear_the_inbox(monkeypatch):
    monkeypatch.setattr(durable, "MAX_UNREAD_MESSAGES", 1)
    views = await ring_of_full_inboxes(2, clears_after_s=10)
    assert {view.state for view in views} == {"succeeded"}
