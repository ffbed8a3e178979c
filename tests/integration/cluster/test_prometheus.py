"""A real Prometheus scrapes a secure cluster with the shipped configuration.

Every query of the dashboard must return data, and every metric that an alert or the guide names
must exist.
"""

import asyncio
import contextlib
import hashlib
import json
import math
import re
import secrets
import shutil
from pathlib import Path

import aiohttp
import yaml

from support.programs import program
from timeball.client import Client, Cron, Retry, messages
from timeball.client.messages import ServedQueue, StoreProblem
from timeball.cluster.dev.local_cluster import LocalCluster, free_ports
from timeball.cluster.state.schema.feature_levels import SUPPORTED_LEVEL

ROOT = Path(__file__).resolve().parents[3]
CONFIGS = ROOT / "configs"
DASHBOARD = json.loads((CONFIGS / "grafana-dashboard.json").read_text())
GUIDE = (ROOT / "docs" / "guides" / "monitoring.md").read_text()
VARIABLES = {"$job": "timeball", "$queue": ".*", "$__rate_interval": "1m"}
LIMIT_S = 60


def secure_cluster(directory):
    """Return a cluster that has a key with the read role, and that key."""
    key = secrets.token_urlsafe(32)
    config = LocalCluster.in_directory(directory, secure=True).config
    digest = hashlib.sha256(key.encode()).hexdigest()
    with config.open("a") as file:
        file.write(f'\n[[auth.keys]]\nname = "prometheus"\nrole = "read"\nsha256 = "{digest}"\n')
    return LocalCluster(config), key


@contextlib.asynccontextmanager
async def prometheus(directory, cluster, key):
    """Follow the guide's steps, with a shorter interval; yield a function that calls the API."""
    directory.mkdir()
    config = yaml.safe_load((CONFIGS / "prometheus.yml").read_text())
    config["global"] = {"scrape_interval": "1s", "evaluation_interval": "1s"}
    targets = [url.removeprefix("https://") for url in cluster.urls]
    config["scrape_configs"][0]["static_configs"][0]["targets"] = targets
    config["scrape_configs"][1]["static_configs"][0]["targets"] = []
    (directory / "prometheus.yml").write_text(yaml.safe_dump(config))
    (directory / "prometheus.key").write_text(f"{key}\n")
    shutil.copy(CONFIGS / "alerts.yml", directory)
    shutil.copy(cluster.ca_file, directory / "ca.pem")
    address = f"127.0.0.1:{free_ports(1)[0]}"
    with (directory / "log").open("wb") as log:
        process = await asyncio.create_subprocess_exec(
            program("prometheus"),
            "--config.file=prometheus.yml",
            "--storage.tsdb.path=data",
            f"--web.listen-address={address}",
            cwd=directory,
            stderr=log,
        )

    async def api(path, **parameters):
        while process.returncode is None:
            with contextlib.suppress(aiohttp.ClientConnectorError):
                async with session.get(f"http://{address}/api/v1/{path}", params=parameters) as got:
                    if got.status != 503:  # still starting
                        assert got.status == 200, await got.text()
                        return (await got.json())["data"]
            await asyncio.sleep(0.1)
        raise AssertionError((directory / "log").read_text())

    try:
        async with aiohttp.ClientSession() as session:
            yield api
    finally:
        with contextlib.suppress(ProcessLookupError):
            process.kill()
        await process.wait()


def substitute(expression):
    for name, value in VARIABLES.items():
        expression = expression.replace(name, value)
    return expression


async def values(api, expression, by="instance"):
    """Wait until a query returns numbers, and return them by a label."""
    try:
        async with asyncio.timeout(LIMIT_S):
            while True:
                result = (await api("query", query=substitute(expression)))["result"]
                found = {each["metric"].get(by): float(each["value"][1]) for each in result}
                if any(map(math.isfinite, found.values())):
                    return found
                await asyncio.sleep(0.2)
    except TimeoutError:
        raise AssertionError(f"no data: {expression}") from None


async def run_jobs(client):
    """Run three jobs in the queue `mail`: two succeed and one dies."""
    deliveries = []
    for _ in range(3):
        await client.create(queue="mail", task="send", retry=Retry(max_attempts=1))
        deliveries += (await client.claim(worker="w", queue="mail", wait_ms=20_000)).executions
    *good, bad = deliveries
    await asyncio.sleep(0.15)
    await client.complete([messages.Success(each.execution_id, each.token) for each in good])
    await client.fail([messages.Failure(bad.execution_id, bad.token)])


async def fail_a_schedule(client):
    once = Retry(max_attempts=1)
    job = await client.put_job("digest", queue="reports", schedule=Cron("0 9 1 1 *"), retry=once)
    await client.trigger_job(job.job_id)
    [run] = (await client.claim(worker="w", queue="reports", wait_ms=20_000)).executions
    await client.fail([messages.Failure(run.execution_id, run.token)])


async def test_the_dashboard_and_the_alerts_work_on_a_real_cluster(tmp_path):
    cluster, key = secure_cluster(tmp_path / "cluster")
    async with (
        cluster,
        prometheus(tmp_path / "prometheus", cluster, key) as api,
        Client(cluster.urls, api_key=cluster.api_key, ca_file=cluster.ca_file) as client,
    ):
        await client.create(queue="mail", schedule=messages.After(delay_ms=3_600_000))
        await values(api, 'count(timeball_queue_attempts_total{outcome="failed"} == 0) == 3')
        while (await client.cluster()).feature_level < SUPPORTED_LEVEL:  # noqa: ASYNC110
            await asyncio.sleep(0.05)
        await run_jobs(client)
        await client.set_limit("tenant", max_concurrency=1)

        attempts = 'sum by (outcome) (timeball_queue_attempts_total{queue="mail"})'
        await values(api, f"sum({attempts}) >= 3")
        counts = await values(api, attempts, "outcome")
        assert counts == {"succeeded": 2, "failed": 1, "expired": 0, "released": 0}
        await values(api, 'sum(timeball_queue_executions_total{outcome="dead"}) == 1')
        await values(api, "sum(timeball_queue_fire_lag_seconds_count) == 3")
        await values(api, "sum(timeball_queue_attempt_duration_seconds_count) == 3")
        await values(api, "0.3 < sum(timeball_queue_attempt_duration_seconds_sum) < 180")

        queries = [
            each["expr"] for panel in DASHBOARD["panels"] for each in panel.get("targets", ())
        ]
        assert len(queries) > 20
        for query in (*queries, *re.findall(r"```promql\n(.*?)```", GUIDE, re.DOTALL)):
            await values(api, query)
        for variable in DASHBOARD["templating"]["list"][1:]:
            selector, label = re.fullmatch(
                r"label_values\((.*), (\w+)\)", variable["query"]
            ).groups()
            assert (await values(api, selector, label)).keys() <= {"timeball", "mail"}

        await client.create(queue="mail")  # so that there is an oldest due job
        await fail_a_schedule(client)
        await client.create(queue="reports")
        await client.pause_queue("reports")  # so that a job is held back
        failing, served = StoreProblem("/values", "down"), [ServedQueue(queue="stored")]
        documents = (CONFIGS / "alerts.yml").read_text() + GUIDE
        named = re.findall(r"\btimeball_\w+", documents)
        for name in sorted(set(named)):
            await client.describe_worker("failing", served, store_problem=failing)
            await values(api, f'count({{__name__=~"{name}(_count)?"}})')

        for name in cluster.names[1:]:
            await cluster.kill(name)
        await values(api, 'ALERTS{alertname="TimeballNoLeader"}')
        await values(api, 'count(ALERTS{alertname="TimeballNodeDown"}) == 2')
        await values(api, "timeball_raft_quorum_seen == 0")  # the key works without a quorum
        await values(api, 'ALERTS{alertname="TimeballDeadLetters", queue="mail"}')
        rules = [rule for group in (await api("rules"))["groups"] for rule in group["rules"]]
        assert {rule["health"] for rule in rules} == {"ok"}
