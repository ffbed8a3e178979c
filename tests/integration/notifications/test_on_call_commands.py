"""The command line, given the names and ids that a person on call has at hand."""

import asyncio

import pytest
from click.testing import CliRunner

from support.api_keys import DEVELOPER, key_for
from support.real_clusters import RealCluster
from timeball.client import Cron
from timeball.client.cli import main

pytestmark = pytest.mark.slow


async def test_commands_point_out_a_short_task_name_and_take_an_execution_id(tmp_path):
    async with (
        RealCluster.in_directory(tmp_path, names=["a"]) as node,
        DEVELOPER.client(node.urls) as client,
    ):

        async def run(line):
            env = key_for(line).variables(node.urls)
            result = await asyncio.to_thread(CliRunner().invoke, main, line.split(), env=env)
            assert result.exit_code == 0, result.output
            return result

        job = await client.create(payload={"task": "shop.charge", "args": {"order": 1}})
        for line in ("execution search", "job cancel", "notify put r --on job-died --slack"):
            assert "Use shop.charge" in (await run(f"{line} --task charge")).stderr
        assert (await run("execution search --task shop.charge --state dead")).stderr == ""
        nightly = await client.put_job("default.shop.backup", schedule=Cron("0 3 * * *"))
        rule = "notify put r --on schedule-overdue --slack --schedule"
        assert "Use default.shop.backup" in (await run(f"{rule} backup")).stderr
        assert "Use" not in (await run(f"{rule} default.shop.backup")).stderr
        await run(f"{rule} default.shop.backup --by 06:00")
        assert "not done by 06:00" in (await run("notify list")).stdout
        await client.cancel(nightly.job_id)

        await client.cancel(job.job_id)
        await run(f"job rerun {job.execution_id} --arg order=2")
        (copy,) = [one async for one in client.jobs(state="active")]
        assert copy.payload["args"] == {"order": 2}
