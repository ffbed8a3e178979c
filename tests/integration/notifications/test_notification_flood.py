"""A flood of failures on three real nodes, through the commands that a user would run.

The full size: FLOOD_FAILURES=10000 FLOOD_SECONDS=60 FLOOD_GROUP=1m pytest -s THIS_FILE
"""

import asyncio
import os
import re
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner

from support.api_keys import TESTER, WORKER, key_for
from support.real_clusters import RealCluster
from timeball.client import Failure, NewJob, Retry
from timeball.client.cli import main

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

FAILURES = int(os.environ.get("FLOOD_FAILURES", "200"))
SECONDS = float(os.environ.get("FLOOD_SECONDS", "0"))
GROUP = os.environ.get("FLOOD_GROUP", "1s")
BATCH = 50


async def flood(cluster, client, webhook):
    """Let the jobs die at a steady rate, and kill the leader half-way, after a message."""
    clock, batches = asyncio.get_running_loop().time, FAILURES // BATCH
    began_s = clock()
    for number in range(batches):
        await asyncio.sleep(began_s + SECONDS * number / batches - clock())
        while number == batches // 2 and not counts(webhook.texts):  # noqa: ASYNC110
            await asyncio.sleep(0.05)
        await client.create_many([NewJob(task="charge", retry=Retry(1))] * BATCH)
        claimed = await client.claim(worker="w", max_executions=BATCH, lease_ms=60_000)
        failures = [Failure(one.execution_id, one.token, "Declined") for one in claimed.executions]
        failing = asyncio.create_task(client.fail(failures))
        if number == batches // 2:
            await cluster.kill(await cluster.leader())
        await failing
    while (await client.cluster(consistency="strong")).totals["died"] < FAILURES:
        left = (await client.claim(worker="w", max_executions=BATCH, wait_ms=100)).executions
        await client.fail([Failure(one.execution_id, one.token, "Declined") for one in left])
    return clock() - began_s


def counts(texts):
    """A delivery may be repeated. Different messages differ in their examples."""
    found = (re.match(r"\*?([\d,]+) (more )?jobs? died", text) for text in dict.fromkeys(texts))
    return [int(each[1].replace(",", "")) for each in found if each]


def bodies(smtp):
    return [message.get_body(("plain",)).get_content() for message in smtp.messages]


async def test_flood_across_a_failover_gives_few_messages_that_add_up(tmp_path, smtp, webhook):
    async with RealCluster.in_directory(tmp_path) as cluster:

        async def notify(words, code=0):
            env = key_for(f"notify {words}").variables(cluster.urls)
            result = await asyncio.to_thread(
                CliRunner().invoke, main, ["notify", *words.split()], env=env
            )
            assert result.exit_code == code, result.output
            return result.output

        rule = f"--on job-died --group {GROUP}"
        assert "notify worker" in await notify(f"put mail {rule} --mail ops@example.com")
        await notify(f"put chat {rule} --slack")
        assert "exactly one of" in await notify(f"put both {rule} --slack --runner", code=2)
        assert "start a worker" in await notify("test mail --wait 1ms", code=1)
        worker = await asyncio.create_subprocess_exec(
            *(Path(sys.executable).with_name("timeball"), "notify", "worker"),
            env=WORKER.environment(cluster.urls)
            | smtp.environ("starttls")
            | {"TIMEBALL_SLACK_URL": webhook.url},
        )
        try:
            assert "delivered" in await notify("test chat --wait 2m")
            async with TESTER.client(cluster.urls, timeout_ms=60_000) as client:
                took_s = await flood(cluster, client, webhook)
            while min(sum(counts(bodies(smtp))), sum(counts(webhook.texts))) < FAILURES:
                assert worker.returncode is None
                await asyncio.sleep(0.05)
            assert "ops@example.com" in await notify("list")
            assert "deleted" in await notify("delete mail")
        finally:
            worker.terminate()
            await worker.wait()
    for received in (counts(bodies(smtp)), counts(webhook.texts)):
        print(f"{FAILURES:,} failures in {took_s:.1f} s: {received}")
        assert sum(received) == FAILURES
        assert len(received) <= 6
    assert "Declined" in webhook.texts[1]
