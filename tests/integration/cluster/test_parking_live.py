"""Parked runs on real nodes: a bad deploy and its rollback, the commands, and a shell script."""

import asyncio
import json
import os
import statistics
import sys
import time
from collections import Counter
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from click.testing import CliRunner

from support.api_keys import ADMIN, key_for, real_worker
from support.real_clusters import RealCluster
from support.tasks.parked_shop import in_process, in_thread, order, ping
from timeball.client import Retry
from timeball.client.cli import main
from timeball.client.runners import CommandRunner

RUNS = int(os.environ.get("TIMEBALL_PARKED_RUNS", "10000"))
TIMEBALL = Path(sys.executable).with_name("timeball")
TESTS = Path(__file__).parents[2]


@asynccontextmanager
async def deployed(cluster, ledger, step):
    """Run a worker process whose step has this name."""
    variables = {"STEP": step, "LEDGER": str(ledger), "PYTHONPATH": str(TESTS)}
    variables["TIMEBALL_URLS"] = ",".join(cluster.urls)
    with ledger.with_name("workers.log").open("a") as log:
        worker = await asyncio.create_subprocess_exec(
            *(TIMEBALL, "worker", "support.tasks.parked_shop", "--concurrency", "50"),
            env=os.environ | cluster.client_environment | variables,
            stdout=log,
            stderr=log,
        )
    try:
        yield
    finally:
        worker.terminate()
        await worker.wait()


async def until(is_done, timeout_s=600):
    async with asyncio.timeout(timeout_s):
        while not await is_done():  # noqa: ASYNC110
            await asyncio.sleep(0.2)


async def metric(cluster, name):
    async with cluster.session() as session:
        response = await session.get(f"{cluster.url(await cluster.leader())}/metrics")
        lines = (await response.text()).splitlines()
    prefix = f'timeball_{name}{{queue="{order.queue}"}} '
    (value,) = [line.removeprefix(prefix) for line in lines if line.startswith(prefix)]
    return float(value)


async def has(cluster, name, count):
    return await metric(cluster, name) == count


async def delays_until(client, is_done):
    """Send other jobs through the same queue and worker. Return how long each has waited."""
    delays = []
    while not (delays and is_done()):
        delays.append(await (await ping.submit(client, time.time())).result())
        await asyncio.sleep(0.1)
    return sorted(delays)


def after(seconds):
    ends_s = time.monotonic() + seconds
    return lambda: time.monotonic() > ends_s


async def park(cluster, client, ledger, count):
    """Return orders that are charged, and that the next worker will replay."""
    async with deployed(cluster, ledger, "charge"):
        jobs = await order.submit_many(client, [{"number": n} for n in range(count)])
        await until(lambda: has(cluster, "suspended_executions", count))
    for start in range(0, count, 200):
        await asyncio.gather(
            *(client.send_message(x.id, "paid") for x in jobs[start : start + 200])
        )
    return jobs


@pytest.mark.timeout(2_400)
async def test_bad_deploy_parks_all_runs_through_a_failover_and_a_rollback_ends_them(tmp_path):
    ledger = tmp_path / "ledger"
    async with RealCluster.in_directory(tmp_path) as cluster, ADMIN.client(cluster.urls) as client:
        async with deployed(cluster, ledger, "charge"):
            await (await ping.submit(client, 0.0)).result()
            delays = {"before": await delays_until(client, after(5))}
        await park(cluster, client, ledger, RUNS)
        async with deployed(cluster, ledger, "bill"):

            async def has_parked_a_third():
                return await metric(cluster, "parked_executions") >= RUNS // 3

            await until(has_parked_a_third)
            leader = await cluster.leader()
            await cluster.kill(leader)
            await until(lambda: has(cluster, "parked_executions", RUNS))
            await cluster.restart(leader, timeout_s=300)  # it applies the whole journal
            delays["parked"] = await delays_until(client, after(30))
            (finding,) = [
                one for one in (await client.findings()).findings if one.cause == "parked"
            ]
            assert f"parked {RUNS:,} jobs" in finding.detail
            assert Counter(ledger.read_text().split()[::2]) == {"charge": RUNS}
        began_s = time.monotonic()
        async with deployed(cluster, ledger, "charge"):
            await (await ping.submit(client, 0.0)).result()
            cured = asyncio.create_task(until(lambda: has(cluster, "scheduled_executions", 0)))
            delays["rollback"] = await delays_until(client, cured.done)
            await cured
            await until(lambda: has(cluster, "leased_executions", 0))
        rollback_s = time.monotonic() - began_s
        assert await metric(cluster, "dead_executions") == 0
        await cluster.caught_up(timeout_s=300)
        views = [await cluster.view(name, digest=True) for name in cluster.names]
    expected = [f"{effect} {n}" for effect in ("charge", "ship") for n in range(RUNS)]
    assert sorted(ledger.read_text().splitlines()) == sorted(expected)
    print(f"The rollback has ended {RUNS:,} runs in {rollback_s:.0f} s")
    for phase, waited in delays.items():
        print(f"{phase}: others waited {statistics.median(waited):.3f} s, at most {waited[-1]:.3f}")
    digests = {(view.applied_index, view.state_digest) for view in views}
    assert len(digests) == len(dict(digests)), "nodes at one index have the same state"
    # Behind all parked runs, a job would wait for about as long as the rollback takes.
    assert max(delays["parked"][-1], delays["rollback"][-1]) < max(rollback_s / 10, 2)


def command(url, words, typed=None, code=0):
    result = CliRunner().invoke(main, words.split(), input=typed, env=key_for(words).variables(url))
    assert result.exit_code == code, result.output
    return result.output


async def test_commands_list_parked_runs_and_act_on_one_or_many(tmp_path):
    ledger = tmp_path / "ledger"
    cluster = RealCluster.in_directory(tmp_path, names=["a"])
    async with cluster, ADMIN.client(cluster.urls) as client:

        async def run(words, typed=None, code=0):
            return await asyncio.to_thread(command, cluster.urls[0], words, typed, code)

        jobs = await park(cluster, client, ledger, 6)
        async with deployed(cluster, ledger, "bill"):
            await until(lambda: has(cluster, "parked_executions", 6))
        first, second, third, *_ = (one.id for one in jobs)
        listed = await run("parked list --limit 5")
        assert (listed.count("'charge'"), listed.count("'bill'")) == (5, 5)
        assert "There are more" in listed
        difference = json.loads(await run("parked list --json"))[0]["parked"]["difference"]
        details = await run(f"execution get {first}")
        assert all(text in details for text in ("stored call", "new call", difference))
        assert "or --all" in await run("parked go-on --yes", code=2)
        assert "goes on" in await run(f"parked go-on {first}")
        assert "it is not parked" in await run(f"parked go-on {first}", code=1)
        retry = "parked retry --from-checkpoint charge"
        assert "--keep-messages" in await run(f"{retry} {second}", code=1)
        assert "is retried" in await run(f"{retry} {second} --keep-messages")
        assert "cancelled" in await run(f"job cancel {third}")
        assert "3 left alone (has_messages)" in await run(f"{retry} --all --dry-run")
        assert "3 matched, 3 would be cancelled" in await run("job cancel --state parked --dry-run")
        assert "3 matched, 3 let go on" in await run(
            f"parked go-on --difference {difference}", "y\n"
        )
        assert "go_on" in await run("bulk list")
        async with deployed(cluster, ledger, "bill"):
            # A worker that stops would leave their last steps to the next one.
            await asyncio.gather(*(one.result() for one in jobs if one.id != third))
    assert Counter(ledger.read_text().split()[::2]) == {"charge": 11, "ship": 5}


async def test_tasks_in_threads_and_processes_are_parked_without_a_failure_hook(tmp_path):
    ledger = tmp_path / "ledger"
    cluster = RealCluster.in_directory(tmp_path, names=["a"])
    async with cluster, ADMIN.client(cluster.urls) as client:
        async with deployed(cluster, ledger, "charge"):
            jobs = [await in_thread.submit(client, 1), await in_process.submit(client, 2)]
            await until(lambda: has(cluster, "suspended_executions", 2))
        for job in jobs:
            await client.send_message(job.id, "paid")
        async with deployed(cluster, ledger, "bill"):
            await until(lambda: has(cluster, "parked_executions", 2))
    assert sorted(ledger.read_text().splitlines()) == ["charge 1", "charge 2"]


async def test_shell_script_with_a_renamed_step_is_parked_and_can_go_on(tmp_path):
    def script(step):
        return CommandRunner(
            f"cd '{tmp_path}'\n"
            f"timeball durable checkpoint {step} -- sh -c 'echo {step} >> effects'\n"
            "timeball durable receive paid\n"
            "echo end >> effects"
        )

    cluster = RealCluster.in_directory(tmp_path, names=["a"])
    async with cluster, ADMIN.client(cluster.urls) as client:
        job = await client.create(queue="scripts", retry=Retry(max_attempts=1))

        async def is_shown_as(state):
            return (await client.execution(job.execution_id)).shown_state == state

        async with real_worker(client, "scripts", script("charge")):
            await until(lambda: is_shown_as("suspended"), 60)
        await client.send_message(job.execution_id, "paid")
        async with real_worker(client, "scripts", script("bill")):
            await until(lambda: is_shown_as("parked"), 60)
            assert (tmp_path / "effects").read_text().split() == ["charge"]
            await client.go_on(job.execution_id)
            await until(lambda: is_shown_as("succeeded"), 60)
    assert (tmp_path / "effects").read_text().split() == ["charge", "bill", "end"]
