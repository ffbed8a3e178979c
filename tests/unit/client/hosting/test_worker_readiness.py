"""A worker is ready once the cluster has applied or refused its declarations."""

import asyncio
import logging
from contextlib import asynccontextmanager

import pytest

from timeball.client import App, Every, errors
from timeball.client.testing import VirtualCluster
from timeball.client.worker.hosting.health.probe import Probe
from timeball.client.worker.hosting.hosted_worker import HostedWorker

app = App("shop")
app.queue("default", max_concurrency=5)


@app.task(name="report", schedule=Every(interval_ms=3_600_000))
async def report() -> None:
    logging.getLogger(__name__).info("the job runs")


@pytest.fixture
async def client(caplog):
    caplog.set_level(logging.INFO)
    async with VirtualCluster() as cluster:
        yield cluster.client()


@asynccontextmanager
async def hosted(client):
    worker = HostedWorker(client, tasks=app)
    worker.observe(probe := Probe())
    async with worker:
        yield lambda: probe.report().condition.problem


def fail(client, method, error):
    async def failing(*_, **__):
        raise error

    setattr(client, method, failing)


@pytest.mark.parametrize("kind", ["tasks", "schedules", "queues"])
async def test_a_worker_is_not_ready_until_it_has_declared(client, kind, caplog):
    fail(client, f"declare_{kind}", errors.Unavailable("no leader"))
    async with hosted(client) as problem:
        await asyncio.sleep(5)
        assert problem() == f"declaring its {kind}"
        assert "is ready" not in caplog.text
        delattr(client, f"declare_{kind}")
        await asyncio.sleep(5)
        assert (problem(), caplog.text.count("is ready")) == ("", 1)
        assert (await client.enqueue_task("report", {})).status == "created"


@pytest.mark.parametrize(
    "error", [errors.PermissionDenied, errors.NotFound, errors.Conflict, errors.Overloaded]
)
async def test_a_worker_whose_declarations_are_refused_is_ready(client, error, caplog):
    for kind in ("tasks", "schedules", *([] if error is errors.Overloaded else ["queues"])):
        fail(client, f"declare_{kind}", error("refused"))
    async with hosted(client) as problem:
        await asyncio.sleep(1)
        assert (problem(), caplog.text.count("is ready")) == ("", 1)


async def test_a_worker_is_ready_before_its_first_job(client, caplog):
    declare = client.declare_tasks

    async def slowly(request):
        await asyncio.sleep(1)
        return await declare(request)

    client.declare_tasks = slowly
    await report.aenqueue()
    async with hosted(client):
        await asyncio.sleep(2)
    assert caplog.text.index("is ready") < caplog.text.index("the job runs")


async def test_tasks_are_declared_soon_after_an_overload_has_ended(client):
    fail(client, "declare_tasks", errors.Overloaded("busy"))
    async with hosted(client):
        await asyncio.sleep(1)
        del client.declare_tasks
        await asyncio.sleep(2)
        assert (await client.enqueue_task("report", {})).status == "created"
