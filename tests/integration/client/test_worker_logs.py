"""`timeball worker` logs a failing command's output without letting it forge a record."""

import asyncio
import json
import re
import sys

import pytest

from timeball.client import Client, Retry
from timeball.cluster.dev.local_cluster import LocalCluster

MAIN = "from timeball.client.cli import main; main()"
COMMAND = r"printf 'first\nFORGED ERROR\n' >&2; exit 1"


@pytest.mark.parametrize("log_format", ["text", "json"])
async def test_every_worker_log_line_is_a_record_with_a_timezone_aware_timestamp(
    tmp_path, log_format
):
    async with (
        LocalCluster.in_directory(tmp_path, names=("a",)) as cluster,
        Client(cluster.urls) as client,
    ):
        await client.create(retry=Retry(max_attempts=1))
        worker = await asyncio.create_subprocess_exec(
            *(sys.executable, "-P", "-c", MAIN, "worker", "--url", cluster.url("a")),
            *("--exec", COMMAND, "--log-format", log_format),
            stderr=asyncio.subprocess.PIPE,
        )
        try:
            async with asyncio.timeout(60):
                while not (await client.queue("default")).dead:  # noqa: ASYNC110
                    await asyncio.sleep(0.1)
        finally:
            worker.terminate()
            lines = (await worker.communicate())[1].decode().splitlines()
    assert any(r"first\nFORGED" in line for line in lines), lines
    for line in lines:
        time = json.loads(line)["time"] if log_format == "json" else line.split()[0]
        assert re.fullmatch(r"[-\d]{10}T[:.\d]{12}[+-]\d\d:\d\d", time)
