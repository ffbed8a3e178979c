"""Jobs that a caller sends to a queue other than their task's: they run, or are warned of."""

import asyncio
import sqlite3
from contextlib import AsyncExitStack, closing

import pytest

from support.auth_nodes import AuthNodes
from support.raft_harness import virtual
from timeball.client import (
    App,
    NotFound,
    Outbox,
    Worker,
    Workflow,
    current_execution,
    task,
    use_client,
)
from timeball.client.api import queues as queue_calls
from timeball.client.testing import VirtualCluster
from timeball.client.worker.hosting.discovery import discover
from timeball.client.worker.hosting.hosted_worker import HostedWorker

app = App("shop")


@app.task(queue="mail")
async def send() -> str:
    return current_execution().queue


@app.task(queue="reports")
async def report() -> None:
    current_execution().follow_up(send.with_options(queue="nowhere").step())


@task(queue="mail")
async def bare() -> None: ...


@pytest.fixture(autouse=True)
def _nothing_was_warned_of(monkeypatch):
    monkeypatch.setattr(queue_calls, "_warned", set())
    monkeypatch.setattr(queue_calls, "_workers", {})


def hosted(client, *queues, more=()):
    """Return the worker of `timeball worker --queue …`."""
    found = discover([app, bare, *more], queues=queues)
    return HostedWorker(client).among(found.tasks).serve_tasks(found.tasks_of(queues))


async def real_client():
    client = (await AuthNodes().start()).client()
    client._warn_of = queue_calls.warn_of_queue  # as with a real cluster
    return client


@pytest.mark.parametrize("queue", ["reports", "host-7"])
async def test_worker_runs_the_tasks_of_its_app_in_each_queue_that_it_serves(queue):
    async with VirtualCluster() as cluster, hosted(client := cluster.client(), queue):
        job = await send.with_options(queue=queue).submit(client)
        assert await job.result() == queue
        with use_client(client):
            assert await send.with_options(queue=queue).ajob(job.id) == job
            with pytest.raises(NotFound):
                await App("other").task(name=send.name)(send.function).ajob(job.id)
        assert [x.queue async for x in client.tasks(task=send.name)] == []


async def test_queue_that_no_task_names_gets_all_tasks_also_by_name():
    async with VirtualCluster() as cluster, hosted(client := cluster.client(), "mail", "host-7"):
        await (await bare.with_options(queue="host-7").submit(client)).result()
        called = await client.enqueue_task(send.name, queue="host-7")
        assert await send.result(client, called.execution_id) == "host-7"
        with pytest.raises(NotFound):
            await client.enqueue_task(send.name, queue="host-8")


@pytest.mark.parametrize("fleets", [[()], [("urgent",), ("mail",)]])
async def test_deploy_that_adds_a_second_queue_declares_the_task_in_both(fleets, caplog):
    urgent = send.with_options(queue="urgent", priority=9)
    async with VirtualCluster() as cluster, AsyncExitStack() as workers:
        async with hosted(client := cluster.client()):
            await asyncio.sleep(1)
        for queues in fleets:
            await workers.enter_async_context(hosted(client, *queues, more=[urgent]))
        await asyncio.sleep(31)
        for queue, expected in {None: "mail", "mail": "mail", "urgent": "urgent"}.items():
            called = await client.enqueue_task(send.name, queue=queue)
            assert await send.result(client, called.execution_id) == expected
        assert (await client.job(called.job_id)).priority == 9
    assert caplog.messages == []


@virtual
async def test_caller_and_worker_both_say_why_a_task_without_an_app_waits(caplog):
    client = await real_client()
    async with hosted(client, "reports"):
        await asyncio.sleep(1)
        await bare.with_options(queue="reports").submit(client)
        queue_calls._warned.clear()  # the worker is another process
        await asyncio.sleep(16)
    of_caller, of_worker = caplog.messages
    assert "no worker of queue 'reports' has task 'bare'" in of_caller
    assert of_worker.startswith("a job of task 'bare' is due: no worker of queue 'reports' has")


@virtual
async def test_steps_follow_ups_and_tags_without_a_worker_are_warned_of(caplog):
    client = await real_client()
    async with Worker(client, tasks=app):
        await (await report.submit(client)).result()
        await Workflow(send.with_options(queue="mial").step()).submit(client)
        await send.with_options(requires=["gpu"]).submit(client)
        await asyncio.sleep(16)
    step, tags, follow_up = caplog.messages
    assert "no worker has ever served queue 'mial'" in step
    assert "no worker of queue 'mail' has the tags gpu" in tags
    assert "no worker has ever served queue 'nowhere'" in follow_up


@virtual
async def test_fleet_that_has_scaled_to_zero_is_not_warned_of(caplog):
    client = await real_client()
    async with Worker(client, tasks=app):
        await asyncio.sleep(1)
    await asyncio.sleep(120)
    assert (await send.submit(client)).queue_lacks == ()


def test_relay_warns_of_a_row_that_no_worker_can_take(timeball_sync_cluster, tmp_path, caplog):
    client = timeball_sync_cluster.client()
    client.stepped._warn_of = queue_calls.warn_of_queue
    outbox = Outbox(tmp_path / "shop.db")
    outbox.create_tables()
    with closing(sqlite3.connect(tmp_path / "shop.db")) as connection, connection:
        send.using(connection).enqueue()
    outbox.relay(client)
    assert "a job came through the outbox: no worker has ever served queue 'mail'" in caplog.text
