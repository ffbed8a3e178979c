"""Real nodes log lost peers, quorum and leader as JSON, and `timeball cluster` exits with 3."""

import asyncio
import json
import signal
from datetime import datetime

from click.testing import CliRunner

from support.api_keys import READER
from support.real_clusters import RealCluster
from timeball.client.cli import main

LIMIT_S = 40


async def status(url, *, exit_code, reason="", options=()):
    """Run `timeball cluster` until it exits with this code and gives this reason."""
    async with asyncio.timeout(LIMIT_S):
        while True:
            arguments, env = ["cluster", *options], READER.variables(url)
            result = await asyncio.to_thread(CliRunner().invoke, main, arguments, env=env)
            if result.exit_code == exit_code and reason in result.stderr:
                return result
            await asyncio.sleep(0.1)


async def logged(cluster, name, level, start):
    """Wait for a record. Every line of the log must be JSON with a zoned time."""
    async with asyncio.timeout(LIMIT_S):
        while True:
            lines = cluster.log_path(name).read_text().split("\n")[:-1]
            for record in map(json.loads, lines):
                assert datetime.fromisoformat(record["time"]).utcoffset() is not None
                assert record["node"] == name
                if record["level"] == level and record["message"].startswith(start):
                    return
            await asyncio.sleep(0.1)


async def test_outages_and_recoveries_are_logged_and_reported(tmp_path, monkeypatch):
    monkeypatch.setenv("TIMEBALL_LOG_FORMAT", "json")
    async with RealCluster.in_directory(tmp_path) as cluster:
        leader = await cluster.leader()
        observer, other = (name for name in cluster.names if name != leader)
        url = cluster.url(observer)
        assert (await status(url, exit_code=0)).stderr == ""
        await asyncio.sleep(0.5)  # the monitor checks four times a second

        cluster.signal(other, signal.SIGSTOP)  # its connections stay open
        try:
            reason = f"Degraded: node {other} is unreachable from node {observer}"
            result = await status(url, exit_code=3, reason=reason, options=["--json"])
            assert json.loads(result.stdout)["node"] == observer
            await logged(cluster, observer, "warning", f"peer {other} is unreachable")

            await cluster.kill(leader)
            result = await status(url, exit_code=3, reason="there is no leader")
            assert f"there is no quorum: node {observer} reaches 1 of 3" in result.stderr
            await logged(cluster, observer, "warning", "no quorum: 1 of 3")
            await logged(cluster, observer, "warning", "no leader")
        finally:
            cluster.signal(other, signal.SIGCONT)

        await cluster.restart(leader)
        await status(url, exit_code=0)
        for start in (f"peer {other} is reachable again", "quorum restored", "leader available"):
            await logged(cluster, observer, "info", start)
