"""A worker says so if jobs of its task wait in the queue that the task has left."""

import asyncio

import pytest

from timeball import App
from timeball.client import Worker
from timeball.client.api import queues as queue_calls
from timeball.client.testing import VirtualCluster
from timeball.client.worker.hosting.hosted_worker import HostedWorker


@pytest.fixture
async def client(monkeypatch):
    monkeypatch.setattr(queue_calls, "_warned", set())
    monkeypatch.setattr(queue_calls, "_queues_of_apps", set())
    async with VirtualCluster() as cluster:
        yield cluster.client()


def program(app="shop", **queues):
    """Return the tasks of a new process, whose queues are given by task name."""

    async def function() -> None: ...

    queue_calls._queues_of_apps.clear()
    own = App(app)
    return [own.task(name=name, queue=queue)(function) for name, queue in queues.items()]


async def run_until_empty(client, tasks):
    worker = HostedWorker(client, tasks=tasks)
    worker.until_empty = True
    await worker.begin(1_000).task


async def leave_jobs(client, tasks):
    await run_until_empty(client, tasks)
    jobs = [await task.submit(client) for task in tasks]
    await asyncio.sleep(120)
    return jobs


async def test_worker_names_each_moved_task_and_how_to_move_its_jobs(client, caplog):
    await leave_jobs(client, program(send="default", bill="default"))
    await run_until_empty(client, program(send="mail", bill="mail"))
    for name, line in zip(("bill", "send"), sorted(caplog.messages), strict=True):
        assert f"`timeball job move --queue default --task {name} --to mail`" in line


async def test_worker_says_it_once_when_the_old_workers_have_gone(client, caplog):
    (old,) = program(send="default")
    async with Worker(client, tasks=[old]):
        await asyncio.sleep(1)
        new = await Worker(client, tasks=program(send="mail")).__aenter__()
        await (await old.submit(client)).result()
        await asyncio.sleep(60)
    assert "job move" not in caplog.text
    await old.submit(client)
    await asyncio.sleep(120)
    await new.__aexit__(None, None, None)
    assert caplog.text.count("job move") == 1


async def test_worker_is_silent_about_a_namesake_in_the_queue_of_another_app(client, caplog):
    await run_until_empty(client, program(send="default"))
    await asyncio.sleep(120)
    await run_until_empty(client, program(send="mail"))
    await leave_jobs(client, program("blog", send="default", publish="posts"))
    await run_until_empty(client, program(send="mail"))
    assert caplog.messages == []


async def test_worker_is_silent_about_a_task_that_another_app_has_moved(client, caplog):
    await leave_jobs(client, program("blog", send="default"))
    await run_until_empty(client, program("blog", send="posts"))
    caplog.clear()
    queue_calls._warned.clear()
    await run_until_empty(client, program(send="mail"))
    assert caplog.messages == []


async def test_worker_is_silent_about_a_queue_that_its_program_still_has(client, caplog):
    (job,) = await leave_jobs(client, program(send="default"))
    send, bill = program(send="mail", bill="default")
    await run_until_empty(client, [send])
    assert caplog.messages == []
    await run_until_empty(client, [send, bill])
    assert await job.state() == "succeeded"
