"""The audit log of real nodes across a failover and a restart, and `timeball audit`."""

import asyncio
import csv
import io
import json

from click.testing import CliRunner

from support.api_keys import ADMIN, APP, ON_CALL, READER, STORED_KEYS
from support.real_clusters import RealCluster
from timeball.client import After, NewJob
from timeball.client.cli.app import main

CALL = {"task": "charge", "args": {"card": "4242-4242"}, "sensitive": ["card"]}


async def test_audit_log_has_each_acknowledged_action_once_after_a_failover_and_a_restart(tmp_path):
    async def timeball(*arguments, urls=None):
        environment = ADMIN.variables(urls or cluster.urls)
        result = await asyncio.to_thread(CliRunner().invoke, main, arguments, env=environment)
        assert result.exit_code == 0, result.output
        return result.stdout

    async def operate(job):
        await client.pause_execution(job.execution_id, reason="=1+1")
        started.set()
        await client.cancel(job.job_id)

    cluster, started = RealCluster.in_directory(tmp_path), asyncio.Event()
    async with cluster, ADMIN.client(cluster.urls, timeout_ms=120_000) as client:
        later = After(delay_ms=3_600_000)
        jobs = [await client.create(queue="mail", payload=CALL, schedule=later) for _ in range(30)]
        leader = await cluster.leader()
        follower = [
            url for name, url in zip(cluster.names, cluster.urls, strict=True) if name != leader
        ][:1]
        assert "4242-4242" not in await timeball("job", "get", jobs[0].job_id, urls=follower)
        shown = await timeball("job", "get", jobs[1].job_id, "--show-sensitive", urls=follower)
        assert "4242-4242" in shown
        async with ADMIN.client(follower) as local:
            await local.take_snapshot()

        working = asyncio.gather(*map(operate, jobs))
        await started.wait()
        await cluster.kill(leader)
        await working
        for name in set(cluster.names) - {leader}:
            await cluster.kill(name)
        await cluster.restart(*cluster.names)

        found = [one async for one in client.audit_log(consistency="strong")]
        expected = [
            (action, (x.job_id,)) for x in jobs for action in ("pauseExecution", "cancelJob")
        ]
        expected += [("revealArguments", (jobs[1].job_id,)), ("takeSnapshot", ())]
        expected += [("createApiKey", ())] * len(STORED_KEYS)
        assert sorted((one.action, one.job_ids) for one in found) == sorted(expected)
        assert {one.actor for one in found} == {(await client.identity()).key_name}

        lines = (await timeball("audit", "export", "--since", "1h")).splitlines()
        assert [json.loads(line)["entry_id"] for line in lines] == [one.entry_id for one in found]
        text = await timeball("audit", "export", "--format", "csv", "--job", jobs[0].job_id)
        rows = list(csv.DictReader(io.StringIO(text)))
        assert (rows[1]["detail"], rows[1]["job_ids"]) == ('reason="=1+1"', jobs[0].job_id)
        assert "revealArguments" in await timeball("audit", "list", "--action", "reveal")


async def test_audit_commands_warn_of_dropped_entries_on_standard_error(tmp_path):
    cluster = RealCluster.in_directory(tmp_path, names=("a",))
    with (tmp_path / "timeball.toml").open("a") as config:
        config.write("\n[limits]\nkeep_audit_bytes = 65_536\n")
    async with cluster, ON_CALL.client(cluster.urls) as on_call, APP.client(cluster.urls) as client:
        jobs = await client.create_many([NewJob()] * 150)
        await asyncio.gather(*(on_call.cancel(job.job_id) for job in jobs))
        environment = READER.variables(cluster.urls)
        for arguments in ("audit list", "audit list --json", "audit export"):
            result = await asyncio.to_thread(CliRunner().invoke, main, arguments, env=environment)
            assert result.exit_code == 0, result.output
            assert result.stderr.count("the audit log was full, and dropped") == 1
            assert "dropped" not in result.stdout
