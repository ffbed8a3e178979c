"""A rolling deploy under load, with real nodes and workers: three versions, a rollback, a failover.

`TIMEBALL_DEPLOY_ORDERS=1000 pytest -s` runs it with that many orders in each of its seven stages,
and with two workers of each version.
"""

import asyncio
import os
from collections import Counter, defaultdict
from pathlib import Path

import msgspec
import pytest

from support.api_keys import ADMIN, DEVELOPER, WORKER
from support.real_clusters import RealCluster
from support.tasks.deployed_shop import SUFFIX, shop, work
from timeball.bench.harness.runner import Runner

ORDERS = int(os.environ.get("TIMEBALL_DEPLOY_ORDERS", "10"))
WORKERS = 1 if ORDERS <= 10 else 2
ORDERS_PER_S = 100


class Deploy:
    def __init__(self, runner, cluster, client, admin):
        self.client, self.admin, self.jobs, self.held = client, admin, [], []
        self.pool = runner.workers(work, cluster.urls, 10_000)
        self.workers = defaultdict(list)
        self.orders = 0

    async def load(self, release, during=None):
        """Web servers of a release submit orders, the first of which outlasts the deploy."""
        tasks = shop(release).tasks
        channel = {} if release == 1 else {"channel": "sms"}

        async def submit(number, place):
            await asyncio.sleep(place / ORDERS_PER_S)
            job = await tasks["order"].submit(self.client, number, place % 10 == 0)
            self.held += [job] * (place % 10 == 0)
            notice = await tasks["notify"].submit(self.client, number, **channel)
            self.jobs += [job, notice]

        first, self.orders = self.orders, self.orders + ORDERS
        submits = [submit(first + place, place) for place in range(ORDERS)]
        await asyncio.gather(*submits, *filter(None, [during]))

    async def start(self, release):
        self.pool.setup = msgspec.structs.replace(self.pool.setup, release=release)
        self.workers[release] += [await self.pool.add() for _ in range(WORKERS)]
        await self.until(release, lambda version: len(version.workers) == WORKERS)

    async def until(self, release, condition):
        name = f"shop@{release}"
        while not any(x.name == name and condition(x) for x in await self.client.versions()):  # noqa: ASYNC110
            await asyncio.sleep(0.05)

    async def roll_out(self, release):
        await self.start(release)
        await self.admin.drain_version(f"shop@{release - 1}")

    async def roll_back(self):
        await self.admin.resume_version("shop@2")
        await self.admin.drain_version("shop@3")

    async def retire(self, release):
        await self.until(release, lambda version: version.runs == 0)
        await asyncio.gather(*(worker.end() for worker in self.workers[release]))


@pytest.mark.slow
@pytest.mark.timeout(120 + ORDERS)
async def test_no_job_dies_and_no_pinned_run_changes_its_version(tmp_path, monkeypatch):
    paths = [str(Path(__file__).parents[2]), os.environ.get("PYTHONPATH")]
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join(filter(None, paths)))
    async with Runner(tmp_path, lambda _: None) as runner:
        cluster = await runner.enter_async_context(RealCluster.in_directory(tmp_path))
        client = await runner.client(cluster.urls, timeout_ms=60_000, **DEVELOPER.options)
        admin = await runner.client(cluster.urls, timeout_ms=60_000, **ADMIN.options)
        WORKER.export(monkeypatch, cluster.urls)

        async def fail_over():
            await cluster.kill(leader := await cluster.leader())
            await cluster.restart(leader)

        deploy = Deploy(runner, cluster, client, admin)
        await deploy.start(1)
        await deploy.load(1)
        await deploy.load(2)  # the web servers go first, and pass an argument that no worker has
        await deploy.load(2, during=deploy.roll_out(2))
        await deploy.load(1, during=deploy.roll_out(3))
        await deploy.load(3, during=fail_over())
        await deploy.load(1, during=deploy.roll_back())
        holding = {version.name: version.runs for version in await client.versions()}
        for job in deploy.held[:]:
            await job.send_message("go", None)
        deploy.held.clear()
        await deploy.load(2, during=asyncio.gather(deploy.retire(1), deploy.retire(3)))
        for job in deploy.held:
            await job.send_message("go", None)
        outcomes = Counter()
        for job in deploy.jobs:
            view = await client.wait(job.execution_id, wait_ms=60_000)
            outcomes[view.state] += 1
            outcomes.update(x.outcome for x in view.attempts if x.error_type == "InvalidArguments")
        assert [x async for x in client.executions(queue="shop", state="dead")] == []
    releases = defaultdict(set)
    for path in tmp_path.glob(f"*{SUFFIX}"):
        for number, release in map(str.split, path.read_text().splitlines()):
            releases[number].add(release)
    by_release = Counter("+".join(sorted(each)) for each in releases.values())
    print(f"jobs: {dict(outcomes)}; runs by version: {dict(by_release)}; held at once: {holding}")
    assert outcomes.keys() == {"succeeded", "released"}, "some jobs are declined, and none fails"
    assert outcomes["succeeded"] == 2 * len(releases) == 2 * deploy.orders
    assert by_release.keys() == {"1", "2", "3"}
    assert [runner.logged_errors(name) for name in cluster.names] == [[]] * 3
