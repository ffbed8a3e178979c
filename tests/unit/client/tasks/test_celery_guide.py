"""The app in the guide for users of Celery behaves as its comments say."""

import asyncio
import sys
from types import ModuleType
from uuid import uuid4

import pytest

from support import samples
from support.building import ROOT
from timeball.client import Retry, TaskFailed, Worker, current_execution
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
