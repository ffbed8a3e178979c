"""GET /v1/cluster/nodes and /v1/attention on three real nodes with TLS and API keys."""

import pytest

from timeball.client import Client
from timeball.cluster.dev.local_cluster import LocalCluster

pytestmark = pytest.mark.asyncio(loop_scope="session")


async def test_one_node_reports_all_nodes_even_without_a_quorum(tmp_path, monkeypatch):
    async with LocalCluster.in_directory(tmp_path, secure=True) as cluster:
        for name, value in cluster.client_environment.items():
            monkeypatch.setenv(name, value)
        async with Client([cluster.url("a")]) as client:
            assert (await client.identity()).key_name == "admin"
            await client.create(queue="mail")
            statuses = await client.node_statuses()
            assert statuses.node == "a"
            assert [status.view.node for status in statuses.nodes] == ["a", "b", "c"]
            for status in statuses.nodes:
                assert status.view.disk_free_bytes > 0
                assert status.view.queues == []

            await cluster.kill("b")
            await cluster.kill("c")
            own, *others = (await client.node_statuses()).nodes
            assert own.view is not None
            assert [(status.view, status.problem) for status in others] == [
                (None, f"{cluster.url(name)}: no response") for name in "bc"
            ]
            titles = {finding.title for finding in (await client.findings()).findings}
            assert titles >= {"Node b is unreachable", "Node c is unreachable"}
