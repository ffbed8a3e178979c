"""Erasing on real nodes: what is left in responses, backups and files, and what it costs.

To measure it at full size, on a quiet machine:

    ERASE_JOBS=1000000 pytest -s tests/integration/cluster/test_erase_live.py -k archived_jobs
"""

import asyncio
import json
import os
import time

import pytest
from click.testing import CliRunner

from support import personal_data
from support.api_keys import ADMIN, ON_CALL
from support.archive.durable_runs import Run
from support.personal_data import backup_contains, call, contains
from support.real_clusters import RealCluster
from timeball.client import NewJob, Success
from timeball.client.cli import main
from timeball.client.messages import MAX_BATCH, After

NAME, OTHER = "Ada1815", "Bob1900"
LISTS = "jobs executions dead workflows schedules bulk audit history/executions history/names"
JOBS = int(os.environ.get("ERASE_JOBS", "5000"))
CUSTOMERS = 1_000
"""The jobs of each are spread over the whole archive."""


def files_with(directory, name):
    files = [path for path in directory.rglob("*") if path.is_file()]
    return [path for path in files if contains(path.read_bytes(), name)]


async def command(cluster, words, typed=None, code=0, key=ADMIN):
    def run():
        variables = key.variables(cluster.urls)
        return CliRunner().invoke(main, words.split(), input=typed, env=variables)

    result = await asyncio.to_thread(run)
    assert result.exit_code == code, result.output
    return result.output


async def responses(cluster, name):
    async with ADMIN.session() as session:
        texts = []
        for path in LISTS.split():
            async with session.get(f"{cluster.url(name)}/v1/{path}?consistency=strong") as response:
                assert response.status == 200, path
                texts.append(await response.text())
    return "".join(texts)


@pytest.mark.timeout(600)
async def test_an_erased_customer_is_in_no_response_backup_or_file(tmp_path, monkeypatch):
    directory, store, backup = tmp_path / "cluster", tmp_path / "store", tmp_path / "backup"
    directory.mkdir()
    monkeypatch.setenv("TIMEBALL_STORE", str(store))
    async with RealCluster.in_directory(directory) as cluster, ADMIN.client(cluster.urls) as client:
        for name in (OTHER, NAME):
            for plant in personal_data.KINDS:
                await plant(client, name)
            await (await Run.start(client, payload=call(name))).complete(name * 20_000)
        for node in cluster.names:
            assert NAME in await responses(cluster, node)
        await client.compact()
        holders = {path.name.partition("-")[0] for path in files_with(tmp_path, NAME)}
        assert {"snapshot", "archive.db"} < holders
        others = await client.erase_jobs(args={"customer": OTHER}, dry_run=True)

        await cluster.kill(absent := await cluster.leader())
        output = await command(cluster, f"job erase --arg customer={NAME} --yes")
        assert "3 workflows, 3 ended schedules, 1 value in the object store erased" in output
        await cluster.restart(absent)
        await command(cluster, "cluster compact")

        for node in cluster.names:
            text = await responses(cluster, node)
            assert (NAME in text, OTHER in text) == (False, True)
            async with ADMIN.client(cluster.url(node)) as own:
                await own.backup(backup, overwrite=True)
            assert (backup_contains(backup, NAME), backup_contains(backup, OTHER)) == (False, True)
        assert files_with(tmp_path, NAME) == []
        assert len(files_with(store, OTHER)) == 1
        assert await client.erase_jobs(args={"customer": OTHER}, dry_run=True) == others


async def test_the_command_asks_first_and_names_what_remains(tmp_path):
    cluster = RealCluster.in_directory(tmp_path, names=["a"])
    async with cluster, ADMIN.client(cluster.urls) as client:
        for _ in range(2):
            await (ended := await Run.start(client, payload=call(7))).complete()
        waiting = await client.create(queue="later", payload=call(7))
        assert "either IDs or filters" in await command(cluster, "job erase --yes", code=2)
        erase = "job erase --arg customer=7"
        assert "needs the role admin" in await command(cluster, erase, code=1, key=ON_CALL)
        assert "2 executions would be erased" in await command(cluster, f"{erase} --dry-run")
        assert "Erase them?" in await command(cluster, erase, "n\n", code=1)
        done = json.loads(await command(cluster, f"job erase {ended.id} --yes --json"))
        assert done["erased"] == [ended.id]
        output = await command(cluster, erase, "y\n", code=1)
        assert "1 execution erased" in output
        assert waiting.execution_id in output
        await client.cancel(waiting.job_id)
        assert "1 execution erased" in await command(cluster, f"{erase} --yes")


async def run_jobs(client, count):
    for start in range(0, count, MAX_BATCH):
        numbers = range(start, min(start + MAX_BATCH, count))
        await client.create_many([NewJob(payload=call(n % CUSTOMERS, headers={})) for n in numbers])
        left = len(numbers)
        while left:
            claimed = await client.claim(worker="w", queue="default", max_executions=left)
            await client.complete([Success(x.execution_id, x.token) for x in claimed.executions])
            left -= len(claimed.executions)


async def measure_lag(client, lags_ms):
    while True:
        await client.create(queue="steady", schedule=After(delay_ms=50))
        run = await Run.claim(client, "steady")
        lags_ms.append(time.time_ns() // 1_000_000 - run.delivery.due_ms)
        await run.complete()


@pytest.mark.timeout(3_600)
async def test_an_erase_among_many_archived_jobs_and_a_compaction_cause_no_election(tmp_path):
    async with RealCluster.in_directory(tmp_path) as cluster, ADMIN.client(cluster.urls) as client:
        await run_jobs(client, JOBS)
        term = (await client.cluster(consistency="strong")).term
        figures, results, measured = {"jobs": JOBS}, {}, []
        measuring = asyncio.create_task(measure_lag(client, measured))
        for name, action in (
            ("idle", lambda: asyncio.sleep(2)),
            ("erase", lambda: client.erase_jobs(args={"customer": 7})),
            ("compact", client.compact),
        ):
            first, began_s = len(measured), time.monotonic()
            results[name] = await action()
            figures[f"{name}_s"] = round(time.monotonic() - began_s, 1)
            await asyncio.sleep(1)  # the followers' archives work on
            lags_ms = sorted(measured[first:]) or [0]
            figures[f"{name}_lag_ms"] = {"p50": lags_ms[len(lags_ms) // 2], "max": lags_ms[-1]}
        measuring.cancel()
        figures["erased"] = len(results["erase"].erased)
        figures["elections"] = (await client.cluster(consistency="strong")).term - term
    print(json.dumps(figures))
    assert figures["erased"] == len(range(7, JOBS, CUSTOMERS))
    assert (results["erase"].warnings, results["compact"].pending) == ([], [])
    assert figures["elections"] == 0
