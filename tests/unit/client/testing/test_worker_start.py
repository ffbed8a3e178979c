"""A virtual cluster's worker has made its declarations before the test continues."""

from functools import partial

from timeball.client import App, Worker
from timeball.client.testing import SyncVirtualCluster, VirtualCluster

app = App("shop")
tenant = app.limit("tenant", max_concurrency=1)


@app.task(limits=[tenant.per("name")])
async def export(name: str) -> None:
    pass


async def test_limit_can_be_changed_at_once():
    async with VirtualCluster(tasks=app) as cluster:
        assert await cluster.client().set_limit(tenant.key("acme"), max_concurrency=5)


def test_limit_can_be_changed_at_once_in_a_plain_test():
    with SyncVirtualCluster(tasks=app) as cluster:
        assert cluster.client().set_limit(tenant.key("acme"), max_concurrency=5)


def test_worker_starts_in_no_time_while_the_cluster_is_unreachable():
    with SyncVirtualCluster() as cluster, cluster.unreachable():
        before = cluster.now
        with cluster.working(partial(Worker, tasks=app)):
            assert cluster.now == before
