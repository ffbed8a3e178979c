"""A virtual cluster runs a task that requires tags, or names the tag that its worker lacks."""

from datetime import timedelta

import pytest

from timeball.client import task
from timeball.client.testing import NotIdle, SyncVirtualCluster, TimeStood, VirtualCluster


@task(requires=["gpu"])
def train() -> str:
    return "trained"


async def test_virtual_cluster_runs_a_task_that_requires_a_tag():
    async with VirtualCluster(tasks=[train]):
        assert await (await train.aenqueue()).result(wait_ms=1_000) == "trained"


def test_sync_virtual_cluster_runs_a_task_that_requires_a_tag():
    with SyncVirtualCluster(tasks=[train]):
        assert train.enqueue().result(wait_ms=1_000) == "trained"


def test_errors_name_the_tag_that_only_a_call_requires(monkeypatch):
    monkeypatch.setattr("timeball.client.testing.virtual_time.MAX_WAIT_MS", 60_000)
    with SyncVirtualCluster(tasks=[train]) as cluster:
        job = train.with_options(requires=["tpu"]).enqueue()
        with pytest.raises(NotIdle, match=r"tags=\['tpu'\]"):
            cluster.run_until_idle(within=timedelta(seconds=1))
        with pytest.raises(TimeStood, match=r"tags=\['tpu'\]"):
            job.result()
