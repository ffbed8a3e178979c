"""Warnings on an execution, and the progress that its reports carry."""

import pytest

from timeball.client import current_execution, task
from timeball.client.messages import Success
from timeball.client.testing import ImmediateCluster, VirtualCluster


@pytest.fixture
async def cluster():
    async with VirtualCluster(patience_s=60) as cluster:
        yield cluster


async def view_of(cluster, job):
    return await cluster.client().execution(job.execution_id)


async def test_a_stale_report_stores_no_warning(cluster):
    client = cluster.client()
    job = await client.create()
    (delivery,) = (await client.claim(worker="w", wait_ms=1_000)).executions
    await client.complete([Success(job.execution_id, delivery.token + 1, warnings=("late",))])
    assert (await view_of(cluster, job)).warnings == ()


@pytest.mark.parametrize(
    "value", ["x" * 2_000, float("nan"), object()], ids=["large", "nan", "type"]
)
def test_invalid_progress_does_not_fail_the_job(value):
    @task
    def report() -> None:
        current_execution().progress(1)
        current_execution().progress(value)

    with ImmediateCluster() as cluster:
        view = cluster.client().execution(report.enqueue().execution_id)
    assert (view.state, view.progress) == ("succeeded", 1)
    assert view.warnings[0].startswith("a progress value was ignored")


async def test_a_completion_counts_although_its_progress_is_too_large(cluster):
    client = cluster.client()
    job = await client.create()
    (delivery,) = (await client.claim(worker="w", wait_ms=1_000)).executions
    await client.complete([Success(job.execution_id, delivery.token, progress="x" * 2_000)])
    view = await view_of(cluster, job)
    assert view.state == "succeeded"
    assert view.warnings[0].startswith("the last progress was not stored")
