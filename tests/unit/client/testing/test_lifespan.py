"""Test clusters run start-up and shutdown hooks, such as an application's lifespan."""

import asyncio
from contextlib import asynccontextmanager
from contextvars import ContextVar

import anyio
import pytest

from timeball.client import App, Retry
from timeball.client.testing import ImmediateCluster, SyncVirtualCluster, VirtualCluster

app = App("lifespan", retry=Retry(max_attempts=1))
pool_loop = ContextVar("pool_loop", default=None)
events = []
plain_clusters = pytest.mark.parametrize("kind", [ImmediateCluster, SyncVirtualCluster])


@pytest.fixture(autouse=True)
def _clear_events():
    events.clear()


async def lifespan():
    async with anyio.create_task_group():  # which must end in the task that began it
        token = pool_loop.set(asyncio.get_running_loop())
        events.append("open")
        yield
        pool_loop.reset(token)
        events.append("close")


@app.task(queue="queries")
async def query() -> bool:
    events.append("job")
    return pool_loop.get() is asyncio.get_running_loop()


@app.task
async def query_in_child() -> bool:
    return await (await query.aenqueue()).result()


@plain_clusters
def test_jobs_run_inside_the_lifespan_and_in_its_event_loop(kind):
    with kind(tasks=app, on_startup=[lifespan], on_shutdown=[lambda: events.append("shutdown")]):
        assert query_in_child.enqueue().result()
    assert (events, pool_loop.get()) == (["open", "job", "shutdown", "close"], None)


@pytest.mark.timeball(app, on_startup=[lifespan])
async def test_the_marker_gives_a_virtual_cluster_its_lifespan(timeball_cluster):
    assert await (await query.aenqueue()).result()


@pytest.mark.timeball(on_startup=[lifespan])
async def test_an_inline_job_of_an_async_caller_runs_in_the_lifespans_loop(timeball_immediate):
    assert await (await query_in_child.aenqueue()).result()


@plain_clusters
def test_a_job_that_a_hook_enqueues_waits_for_the_later_hooks(kind):
    with kind(tasks=app, on_startup=[query.aenqueue, lifespan]) as cluster:
        cluster.run_due()
    assert events == ["open", "job", "close"]


def test_the_job_of_a_plain_hook_runs_when_an_immediate_cluster_has_started():
    with ImmediateCluster(on_startup=[lambda: query.enqueue().id]):
        assert events == ["job"]


@plain_clusters
@pytest.mark.parametrize("when", ["on_startup", "on_shutdown"])
def test_a_failed_hook_fails_the_test_and_the_lifespan_is_closed(kind, when):
    hooks = {"on_startup": [lifespan], "on_shutdown": []}
    hooks[when].append(lambda: 1 / 0)
    with pytest.raises(ZeroDivisionError), kind(**hooks):
        pass
    assert events == ["open", "close"]


async def test_a_hook_may_return_the_lifespan():
    async with VirtualCluster(on_startup=[lambda: asynccontextmanager(lifespan)()]):
        assert events == ["open"]
    assert (events, pool_loop.get()) == (["open", "close"], None)
