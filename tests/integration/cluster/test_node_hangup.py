"""A node does not outlive its terminal. Under systemd, the shipped unit starts it again."""

import signal

from support.real_clusters import RealCluster


async def test_node_ends_on_sighup(tmp_path):
    async with RealCluster.in_directory(tmp_path, names=("a",)) as cluster:
        cluster.signal("a", signal.SIGHUP)
        assert await cluster.wait("a") == -signal.SIGHUP
