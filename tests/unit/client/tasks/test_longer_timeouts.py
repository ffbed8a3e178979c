"""A job that has died of its timeout runs again with the longer timeout of its fixed task."""

import asyncio
from datetime import timedelta

import pytest

from support.archive.history_nodes import history_nodes  # noqa: F401
from support.raft_harness import virtual
from timeball import App, Cron, Retry, Workflow, current_execution
from timeball.client import Failure, Worker
from timeball.client.messages import TaskDeclarations
from timeball.client.tasks.declarations import task_declarations

SECOND, MINUTE = timedelta(seconds=1), timedelta(minutes=1)
HOURLY = Cron("@hourly")

pytestmark = pytest.mark.timeball(raise_errors=False)


def deploy(version="1", schedule=None, **options):
    """Return a version of a task that needs 45 s, and of its parent."""
    app = App("etl", version=version)

    @app.task(name="load", retry=Retry(1), schedule=schedule, **options)
    async def load(fails: bool = False) -> None:
        if fails:
            raise OSError("no file")
        await asyncio.sleep(45)

    @app.task(name="parent", retry=Retry(1))
    async def parent() -> None:
        await current_execution().call("load", load.step())

    return load, parent


async def latest(client, task="load"):
    ended = [x async for x in client.executions(task=task) if x.finished_at]
    return max(ended, key=lambda x: x.finished_at)


@pytest.mark.parametrize("option", ["timeout", "soft_timeout"])
@pytest.mark.parametrize("kind", ["job", "step", "child", "run", "rerun", "continuation"])
async def test_it_has_the_longer_timeout_after_the_fix(timeball_cluster, kind, option):
    cluster, client = timeball_cluster, timeball_cluster.client()
    schedule = HOURLY if kind == "run" else None
    load, parent = deploy(schedule=schedule, **{option: SECOND})
    async with Worker(client, tasks=[load, parent]):
        if kind == "step":
            await Workflow(load.step()).aenqueue()
        elif kind != "run":
            await (parent if kind == "child" else load).aenqueue()
        await cluster.advance(minutes=61 if kind == "run" else 1)
    dead = await latest(client, "parent" if kind == "child" else "load")
    assert dead.state == "dead"
    async with Worker(client, tasks=deploy("2", schedule, **{option: MINUTE})):
        await cluster.advance(seconds=5)
        again = {"rerun": client.rerun, "continuation": client.continue_execution}
        if kind == "step":
            await client.retry_workflow(dead.workflow_id)
        else:
            await again.get(kind, client.retry_execution)(dead.execution_id)
        await cluster.advance(minutes=2)
    assert (await latest(client)).state == "succeeded"


@pytest.mark.parametrize(
    ("options", "fails", "fixed"),
    [
        pytest.param({"pinned": True}, False, MINUTE, id="a pinned run"),
        pytest.param({}, True, MINUTE, id="another error"),
        pytest.param({}, False, SECOND / 2, id="a shorter timeout"),
        pytest.param({}, False, None, id="no timeout"),
    ],
)
async def test_other_retries_keep_their_timeout(timeball_cluster, options, fails, fixed):
    cluster, client = timeball_cluster, timeball_cluster.client()
    load, parent = deploy(timeout=SECOND, **options)
    async with Worker(client, tasks=[load, parent]):
        await load.aenqueue(fails)
        await cluster.advance(minutes=1)
    dead = await latest(client)
    async with Worker(client, tasks=deploy("2", timeout=fixed, **options)):
        await cluster.advance(seconds=5)
    await client.retry_execution(dead.execution_id)
    assert (await client.job(dead.job_id)).timeout_ms == 1_000


@pytest.mark.parametrize("kind", ["job", "step", "run", "command"])
@virtual
async def test_a_dead_letter_in_the_archive_has_the_longer_timeout(history_nodes, kind):  # noqa: F811
    nodes = history_nodes(keep=1)
    client = await nodes.ready()
    (load, _), (fixed, _) = deploy(timeout=SECOND), deploy(timeout=MINUTE)
    job = {"payload": {"task": "load"}, "retry": Retry(1), "timeout_ms": 1_000}
    if kind == "step":
        await client.create_workflow(Workflow(load.step()).steps)
    elif kind == "job":
        await client.create(**job)
    else:
        job |= {"payload": "ls"} if kind == "command" else {}
        await client.put_job("tick", schedule=Cron("* * * * *", max_runs=2), **job)

    async def claim():
        (lease,) = (await client.claim(worker="w", queue="default", wait_ms=60_000)).executions
        return lease

    first = await claim()
    await asyncio.sleep(5)  # nobody reports, so the leader ends the attempt
    await nodes.run(2, error="Other")
    assert not nodes.in_memory(first.execution_id)
    await client.declare_tasks(TaskDeclarations(tuple(task_declarations([fixed]))))
    if kind == "command":  # it has no task, so its schedule gets the fix
        await client.update_job(first.job_id, timeout_ms=60_000)
    if kind == "step":
        await client.retry_workflow(first.step.workflow_id)
    else:
        await client.retry_execution(first.execution_id)
    second = await claim()
    assert (first.timeout_ms, second.timeout_ms) == (1_000, 60_000)
    if kind == "run":  # the schedule has its own timeout, and its later runs keep that
        await client.fail([Failure(second.execution_id, second.token)])
        assert (await claim()).timeout_ms == 1_000
