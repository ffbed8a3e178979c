"""SIGHUP ends a node only if it has a terminal, and was not started with `nohup`."""

import asyncio
import contextlib
import os
import signal
import sys

from support.real_clusters import RealCluster

ON_TERMINAL = """
import os, sys
os.set_inheritable(os.open(sys.argv[1], os.O_RDWR), True)  # it becomes the session's terminal
os.execvp(sys.argv[2], sys.argv[2:])
"""


@contextlib.asynccontextmanager
async def after_its_terminal_has_closed(directory, *launcher):
    cluster = RealCluster.in_directory(directory, names=("a",))
    master, terminal = os.openpty()
    cluster.launcher = (sys.executable, "-c", ON_TERMINAL, os.ttyname(terminal), *launcher)
    os.close(terminal)
    async with cluster:
        os.close(master)
        yield cluster


async def test_node_without_a_terminal_goes_on_after_sighup_and_says_so(tmp_path):
    cluster = RealCluster.in_directory(tmp_path, names=("a",))
    cluster.launcher = ("env", "--default-signal=HUP")
    async with cluster, asyncio.timeout(30):
        os.killpg(cluster.pid("a"), signal.SIGHUP)  # as `systemctl kill` does
        while "certificates are reloaded by themselves" not in cluster.log_end("a"):
            assert cluster.running("a")
            await asyncio.sleep(0.05)
        assert await cluster.is_ready("a")
        assert await cluster.stop_node("a") == 0
    assert "archive" not in cluster.log_end("a").partition("SIGHUP")[2]


async def test_node_ends_with_its_terminal(tmp_path):
    async with after_its_terminal_has_closed(tmp_path, "env", "--default-signal=HUP") as cluster:
        assert await cluster.wait("a") == -signal.SIGHUP


async def test_node_under_nohup_outlives_its_terminal(tmp_path):
    async with after_its_terminal_has_closed(tmp_path, "nohup") as cluster:
        assert await cluster.is_ready("a")
        assert await cluster.stop_node("a") == 0
