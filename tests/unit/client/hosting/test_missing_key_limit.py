"""A task with `hold_key` runs no job in a queue that has no limit per key."""

import asyncio
from datetime import timedelta

import pytest

from support.auth_nodes import AuthNodes
from support.deploy_checks import findings
from support.raft_harness import virtual
from timeball.client import App, Retry, Worker, current_execution
from timeball.client.testing import ImmediateCluster, NotIdle, VirtualCluster

REMEDY = "declare app.queue('ledger', max_concurrency_per_key=1)"
IN_ORDER = list(range(30))


def bank(**limits):
    """Return an app whose earlier jobs take longer, so that they end in order only in turns."""
    app = App("bank", queue="ledger")
    if limits:
        app.queue("ledger", **limits)
    app.booked = []

    @app.task(name="book", hold_key=True, concurrency_key="ann", retry=Retry(max_attempts=1))
    async def book(number: int) -> None:
        await asyncio.sleep(0.1 / (number + 1))
        app.booked.append(number)

    app.book = book
    return app


def errors(caplog):
    return [each.getMessage() for each in caplog.records if each.levelname == "ERROR"]


async def submit_all(client, task):
    for number in IN_ORDER:
        await task.submit(client, number)


@pytest.fixture
async def cluster():
    async with VirtualCluster() as cluster:
        yield cluster


@pytest.mark.parametrize("prefetch", [None, 0, 4])
@pytest.mark.parametrize("set_by", ["operator", "another app"])
async def test_jobs_wait_for_the_limit_and_then_run_in_order(cluster, caplog, prefetch, set_by):
    app, client = bank(), cluster.client()
    other = App("admin", queue="ledger")
    other.queue("ledger", max_concurrency_per_key=1)
    other.task(name="audit")(lambda: None)
    await submit_all(client, app.book)
    first, second = (Worker(cluster.client(), tasks=app, prefetch=prefetch) for _ in range(2))
    async with first, second:
        with pytest.raises(NotIdle):
            await cluster.run_until_idle(within=timedelta(seconds=35))
        assert app.booked == []
        assert ["task 'book'" in x and REMEDY in x for x in errors(caplog)] == [True, True]
        if set_by == "operator":
            await client.update_queue("ledger", max_concurrency_per_key=1)
        else:
            async with Worker(client, tasks=other):
                await cluster.advance(seconds=1)
        await cluster.run_until_idle(within=timedelta(seconds=20))
    assert app.booked == IN_ORDER


async def test_other_tasks_of_the_queue_go_on_while_the_jobs_wait(cluster):
    app, client = bank(), cluster.client()

    @app.task
    async def ping() -> str:
        return "pong"

    await submit_all(client, app.book)
    async with Worker(client, tasks=app):
        assert await (await ping.submit(client)).result(wait_ms=1_000) == "pong"
        await cluster.advance(hours=1)
        assert app.booked == []
        await client.update_queue("ledger", max_concurrency_per_key=1)
        await cluster.advance(seconds=20)
        assert app.booked == IN_ORDER


@virtual
async def test_worker_whose_key_cannot_read_queues_waits_for_the_limit_too():
    nodes, app = await AuthNodes().start(), bank()
    await submit_all(nodes.client(), app.book)
    async with Worker(nodes.client(await nodes.create_key("worker", "work")), tasks=app):
        await asyncio.sleep(5)
        assert app.booked == []
        await nodes.client().update_queue("ledger", max_concurrency_per_key=1)
        await asyncio.sleep(20)
    assert app.booked == IN_ORDER


async def test_limit_that_a_test_sets_after_the_workers_start_delays_nothing(caplog):
    app = bank()
    async with VirtualCluster(tasks=app) as cluster:
        await cluster.client().update_queue("ledger", max_concurrency_per_key=1)
        await submit_all(cluster.client(), app.book)
        await cluster.run_until_idle(within=timedelta(seconds=5))
    assert (app.booked, errors(caplog)) == (IN_ORDER, [])


@pytest.mark.parametrize("queues", [[], ["eu"]])
async def test_task_that_is_always_sent_to_another_queue_needs_a_limit_only_there(
    cluster, caplog, queues
):
    app = bank()
    app.queue("eu", max_concurrency_per_key=1)
    app.task(name="audit", queue="eu")(lambda: None)
    await submit_all(cluster.client(), app.book.with_options(queue="eu"))
    async with app.running(queues=queues):
        await cluster.run_until_idle(within=timedelta(seconds=5))
    assert (app.booked, errors(caplog)) == (IN_ORDER, [])


async def test_worker_that_starts_in_an_outage_runs_the_jobs_afterwards(cluster, caplog):
    app = bank(max_concurrency_per_key=1)
    await submit_all(cluster.client(), app.book)
    with cluster.unreachable():
        (worker := Worker(cluster.client(), tasks=app)).start()
        await cluster.advance(minutes=1)
    await cluster.run_until_idle()
    await worker.stop()
    assert (app.booked, errors(caplog)) == (IN_ORDER, [])


@pytest.mark.parametrize("options", [{"hold_key": False}, {"concurrency_key": ""}])
async def test_job_that_holds_no_key_needs_no_limit(cluster, options):
    app, client = bank(), cluster.client()
    async with Worker(client, tasks=app):
        await (await app.book.with_options(**options).submit(client, 0)).result(wait_ms=1_000)


async def test_cancelled_run_cleans_up_after_the_limit_was_removed(cluster):
    app, client, cleaned = App("bank"), cluster.client(), []

    @app.task(hold_key=True, concurrency_key="ann", cleanup_timeout=timedelta(minutes=1))
    async def transfer() -> None:
        run = current_execution()
        try:
            await run.sleep("wait", timedelta(days=1))
        except BaseException:
            if run.cleaning_up:
                cleaned.append(True)
            raise

    await client.update_queue("default", max_concurrency_per_key=1)
    job = await transfer.submit(client)
    async with Worker(client, tasks=app):
        await cluster.advance(seconds=5)
        await client.update_queue("default", max_concurrency_per_key=None)
        await job.cancel()
        await cluster.advance(seconds=5)
    assert cleaned == [True]


def test_inline_cluster_raises_unless_the_queue_has_the_limit():
    app = bank()
    with ImmediateCluster(), pytest.raises(RuntimeError, match="task 'book' has hold_key"):
        app.book.enqueue(0)
    assert app.booked == []
    app = bank(max_concurrency_per_key=1)
    with ImmediateCluster():
        app.book.enqueue(0)
    assert app.booked == [0]


async def test_deploy_check_warns_unless_the_code_or_the_cluster_has_the_limit(cluster):
    client = cluster.client()
    found = await findings(client, bank(max_concurrency=5).book)
    assert found.startswith("warning: task 'book' has hold_key")
    assert found.endswith(REMEDY)
    assert await findings(client, bank(max_concurrency_per_key=1).book) == ""
    await client.update_queue("ledger", max_concurrency_per_key=1)
    assert await findings(client, bank().book) == ""
