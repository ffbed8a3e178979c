"""The app in the guide for users of Celery behaves as its comments say."""

import asyncio
import sys
from datetime import timedelta
from types import ModuleType
from uuid import uuid4

import pytest

from support import samples
from support.building import ROOT
from timeball.client import (
    Retry,
    RetryLater,
    TaskFailed,
    Worker,
    current_execution,
    current_sync_client,
)
from timeball.client.testing import VirtualCluster

FILES = samples.files_of(ROOT / "docs/guides/coming-from-celery.md")


@pytest.fixture
def app(monkeypatch):
    monkeypatch.setitem(sys.modules, "tasks", tasks := ModuleType("tasks"))
    exec(FILES["tasks.py"], vars(tasks))
    return tasks.app


@pytest.mark.timeball(start="2026-03-02T06:50Z")
def test_callers_and_the_schedule_run_on_a_worker(app, timeball_sync_cluster):
    cluster = timeball_sync_cluster
    with cluster.working(
        lambda client: Worker(client, tasks=app, lease_ms=120_000, wait_ms=60_000)
    ):
        exec(FILES["callers.py"], {})
        cluster.advance(minutes=11)
    sent = {each.result for each in cluster.client().executions(queue="mail", state="succeeded")}
    assert sent == {"sent to ann", "sent to bob", "sent to ops"}


@pytest.mark.timeball(raise_errors=False, retry=True)
def test_errors_of_the_app_are_not_retried(app, timeball_immediate):
    @app.task
    def broken() -> None:
        raise OSError(f"attempt {current_execution().attempt}")

    with pytest.raises(TaskFailed, match="OSError: attempt 1"):
        broken.enqueue().result()


async def test_a_task_of_the_app_that_overruns_runs_once(app):
    @app.task(timeout_ms=1_000, retry_on=ConnectionError, retry=Retry(max_attempts=4))
    async def slow() -> None:
        await asyncio.sleep(5)

    async with VirtualCluster() as cluster, Worker(client := cluster.client(), tasks=[slow]):
        with pytest.raises(TaskFailed) as caught:
            await (await slow.submit(client)).result()
    assert len(caught.value.execution.attempts) == 1


def test_a_job_is_found_by_an_id_of_ones_own(app, timeball_sync_cluster, monkeypatch):
    monkeypatch.setitem(sys.modules, "exports", exports := ModuleType("exports"))
    exec(FILES["exports.py"], vars(exports))
    with timeball_sync_cluster.working(lambda client: Worker(client, tasks=[exports.export])):
        token, _ = exports.start(), exports.start()
        assert exports.find(token).result() == f"{token}.csv"
        assert exports.find(uuid4()) is None


def test_the_eager_fixture_waits_for_no_delay_or_retry(app):
    @app.task(retry=Retry(max_attempts=6))
    def busy() -> int:
        if (run := current_execution()).attempt < run.max_attempts:
            raise RetryLater(timedelta(minutes=1))
        return run.attempt

    exec(FILES["conftest.py"].replace("@pytest.fixture(autouse=True)", ""), conftest := {})
    for _ in conftest["eager"]():
        job = busy.with_options(delay=timedelta(seconds=10)).enqueue()
        assert (job.state(), job.result()) == ("succeeded", 6)


def test_the_length_of_a_queue_counts_the_due_jobs(app, timeball_sync_cluster):
    sys.modules["tasks"].send.enqueue("ann")
    sys.modules["tasks"].send.with_options(delay=timedelta(hours=1)).enqueue("bob")
    timeball_sync_cluster.advance(seconds=1)
    assert current_sync_client().queue("mail").ready == 1
