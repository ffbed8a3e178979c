"""Real node processes whose wall clocks are set ten years ahead."""

import asyncio
import os
import struct
import time
from pathlib import Path

import pytest
from click.testing import CliRunner

from support.api_keys import READER, WORKER, key_for
from support.real_clusters import RealCluster
from timeball.client import After, Client, Every
from timeball.client.cli import main

pytestmark = pytest.mark.real_commands  # `SHIFTED_CLOCK` reads the command line
WEEK_MS = 7 * 86_400_000
DECADE_S = 3_650 * 86_400
SHIFTED_CLOCK = """
import os, struct, sys, time
import support.patient_nodes.sitecustomize  # which this file hides
if "--node" in sys.orig_argv:
    name = sys.orig_argv[sys.orig_argv.index("--node") + 1]
    file = os.open(os.path.join(os.path.dirname(__file__), name), os.O_RDONLY | os.O_CREAT)
    real_ns = time.time_ns
    time.time_ns = lambda: real_ns() + struct.unpack("q", os.pread(file, 8, 0) or bytes(8))[0]
"""


@pytest.fixture
def set_clock(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    """Sets the wall clock of one node some seconds ahead of the machine's."""
    directory = tmp_path / "clocks"
    directory.mkdir()
    (directory / "sitecustomize.py").write_text(SHIFTED_CLOCK)
    monkeypatch.setenv("PYTHONPATH", str(directory), prepend=os.pathsep)

    def set_clock(name: str, ahead_s: int) -> None:
        file = os.open(directory / name, os.O_WRONLY | os.O_CREAT)
        os.pwrite(file, struct.pack("q", ahead_s * 10**9), 0)
        os.close(file)

    return set_clock


async def get(url: str) -> tuple[int, str]:
    async with READER.session() as session, session.get(url) as response:
        return response.status, await response.text()


async def command(url: str, *arguments: str, exit_code: int = 0) -> str:
    result = await asyncio.to_thread(
        CliRunner().invoke, main, arguments, env=key_for(arguments).variables(url)
    )
    assert result.exit_code == exit_code, result.output
    return result.output


async def claimed(client: Client, queue: str, wait_ms: int) -> list[str]:
    claim = await client.claim(worker="w", queue=queue, max_executions=9, wait_ms=wait_ms)
    return [delivery.execution_id for delivery in claim.executions]


async def test_leader_clock_ten_years_ahead_does_not_make_jobs_fire_early(
    tmp_path: Path, set_clock
) -> None:
    cluster = RealCluster.in_directory(tmp_path / "cluster")
    async with cluster, WORKER.client(cluster.urls) as client:
        await client.create(queue="next-week", schedule=After(delay_ms=WEEK_MS))
        await client.create(queue="recurring", schedule=Every(interval_ms=500))
        wrong = await cluster.leader()
        set_clock(wrong, DECADE_S)
        during = await client.create(queue="delayed", schedule=After(delay_ms=1_000))
        assert await claimed(client, "next-week", wait_ms=1_500) == []
        async with asyncio.timeout(20):
            while True:
                leader = await cluster.leader()
                shown = await command(cluster.url(leader), "cluster", exit_code=3)
                if leader != wrong and f"node {wrong} is 3650 days ahead" in shown:
                    break
        _, metrics = await get(f"{cluster.url(wrong)}/metrics")
        assert "\ntimeball_clock_skew_seconds 3.153" in metrics
        _, metrics = await get(f"{cluster.url(leader)}/metrics")
        assert f'timeball_peer_clock_skew_seconds{{peer="{wrong}"}} 3.153' in metrics

        set_clock(wrong, 0)
        assert (await client.cluster()).log_time_ms <= time.time() * 1000
        assert await claimed(client, "delayed", wait_ms=10_000) == [during.execution_id]
        assert await claimed(client, "recurring", wait_ms=10_000)
        assert await claimed(client, "next-week", wait_ms=0) == []


async def test_log_time_in_the_future_is_reported_and_fixed_by_repair_time(
    tmp_path: Path, set_clock
) -> None:
    cluster = RealCluster.in_directory(tmp_path / "cluster", names=("a",))
    url = cluster.url("a")
    async with cluster, WORKER.client(url) as client:
        next_week = await client.create(queue="next-week", schedule=After(delay_ms=WEEK_MS))
        set_clock("a", DECADE_S)
        await client.create(queue="recurring", schedule=Every(interval_ms=200))
        set_clock("a", 0)
        delayed = await client.create(queue="delayed", schedule=After(delay_ms=200))
    async with cluster, WORKER.client(url) as client:
        await cluster.caught_up()
        status, problem = await get(f"{url}/readyz")
        assert status == 503
        assert "log time is 3650 days ahead" in problem
        assert "timeball cluster repair-time" in await command(url, "cluster", exit_code=3)

        assert "set back by 3649 days" in await command(url, "cluster", "repair-time")
        await cluster.wait_ready()
        assert await get(f"{url}/readyz") == (200, "ready\n")
        assert await claimed(client, "delayed", wait_ms=10_000) == [delayed.execution_id]
        assert await claimed(client, "recurring", wait_ms=10_000)
        assert await claimed(client, "next-week", wait_ms=0) == []
        assert (await client.job(next_week.job_id)).next_fires == next_week.next_fires
        assert await command(url, "cluster", "repair-time") == "log time is not ahead\n"
