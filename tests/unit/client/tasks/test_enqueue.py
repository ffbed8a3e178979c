"""`enqueue` and `aenqueue` create one job with the current client."""

import asyncio
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from timeball.client import (
    After,
    App,
    Every,
    SyncClient,
    Worker,
    Workflow,
    configure,
    current_client,
    current_sync_client,
    use_client,
)
from timeball.client.api.connection import resolve
from timeball.client.testing import VirtualCluster
from timeball.client.worker.hosting.discovery import Discovered

app = App("shop", queue="shop")


@app.task
async def double(number: int) -> int:
    return 2 * number


@app.task
def in_thread(number: int) -> int:
    return double.enqueue(number).result()


@app.task
def in_new_thread(number: int) -> int:
    with ThreadPoolExecutor() as threads:
        return threads.submit(in_thread, number).result()


@app.task
def in_new_loop(number: int) -> int:
    return double.get_result(asyncio.run(double.aenqueue(number)).execution_id)


@app.task(schedule=Every(interval_ms=3_600_000))
async def hourly(full: bool = False) -> bool:
    return full


@app.task
def schedule_in_thread() -> bool:
    double.put_schedule("ann", Every(interval_ms=60_000), 1)
    hourly.submit(current_sync_client())

    async def in_loop():
        await hourly.submit(current_client(), full=True)

    asyncio.run(in_loop())
    return double.delete_schedule("ann")


@pytest.fixture
async def cluster():
    async with VirtualCluster(patience_s=60) as cluster:
        yield cluster


@pytest.fixture
async def client(cluster):
    with use_client(client := cluster.client()):
        yield client


@pytest.fixture
def nowhere(monkeypatch):
    """Name a cluster in the environment that is never contacted."""
    monkeypatch.setenv("TIMEBALL_URLS", "http://127.0.0.1:1")
    monkeypatch.delitem(sys.modules, "django.conf", raising=False)  # another test's project
    yield
    configure()


@pytest.mark.parametrize("parent", [in_thread, in_new_thread, in_new_loop])
async def test_a_task_enqueues_with_its_workers_client(cluster, parent, nowhere):
    client = cluster.client()
    async with Worker(client, tasks=[double, parent]):
        assert await (await parent.submit(client, 4)).result() == 8


async def test_a_task_prefers_its_workers_client_to_that_of_a_block(cluster, client):
    own = cluster.client()

    @App("other").task
    async def check() -> bool:
        with use_client(client):
            assert current_client() is client
        return current_client() is own

    async with Worker(own, tasks=[check]):
        assert await (await check.aenqueue()).result()


async def test_batches_workflows_and_results_need_no_client(client):
    workflow = Workflow(double.step(double.step(1).output))
    async with Worker(client, tasks=[double]):
        jobs = await double.aenqueue_many([(1,), {"number": 2}])
        assert [await double.aget_result(job.execution_id) for job in jobs] == [2, 4]
        run = await workflow.aenqueue(idempotency_key="once")
        assert await workflow.aget_result(run.workflow_id) == 4
        again = await asyncio.to_thread(workflow.enqueue, idempotency_key="once")
        assert await asyncio.to_thread(workflow.get_result, again.workflow_id) == 4
        assert (again.workflow_id, again.status) == (run.workflow_id, "duplicate")


async def test_a_periodic_task_is_enqueued_once(client):
    now = await hourly.aenqueue()
    later = await hourly.with_options(schedule=After(delay_ms=5_000)).aenqueue()
    await asyncio.to_thread(hourly.enqueue, full=True)
    await hourly.aenqueue_many([()])
    assert len([job async for job in client.jobs()]) == 4
    assert [each async for each in client.schedules()] == []
    first, second = [await client.execution(job.execution_id) for job in (now, later)]
    assert (first.due, second.due) == (True, False)
    assert now.warnings == []


async def test_a_task_in_a_thread_manages_schedules(client):
    async with Worker(client, tasks=[schedule_in_thread]):
        assert await (await schedule_in_thread.aenqueue()).result()
    assert len([each async for each in client.schedules()]) == 2


async def test_a_recurring_schedule_is_refused(client):
    with pytest.raises(TypeError, match="enqueue runs a task once"):
        await double.with_options(schedule=Every(interval_ms=1_000)).aenqueue(1)


async def test_blocking_the_loop_of_the_virtual_cluster_is_an_error(client):
    with pytest.raises(RuntimeError, match="aenqueue"):
        double.enqueue(1)


def port():
    return current_client().connection_settings.urls[0].rpartition(":")[2]


def test_a_block_overrides_configure_which_overrides_the_environment(nowhere, monkeypatch):
    assert port() == "1"
    assert current_client() is current_client()
    monkeypatch.setenv("TIMEBALL_URLS", "http://127.0.0.1:2")
    assert port() == "2"
    configure("http://127.0.0.1:3")
    with use_client(own := SyncClient("http://127.0.0.1:4")), ThreadPoolExecutor() as threads:
        assert threads.submit(current_sync_client).result() is own
    assert port() == "3"
    configure()
    assert port() == "2"


def test_a_worker_uses_the_configured_cluster_unless_it_is_given_one(nowhere):
    configure(url := "http://127.0.0.1:3")
    assert Worker(tasks=app).client.connection_settings.urls == (url,)
    assert Discovered().choose_cluster(resolve(None)).urls == (url,)
    given = resolve("http://127.0.0.1:4")
    assert Discovered().choose_cluster(given) is given
