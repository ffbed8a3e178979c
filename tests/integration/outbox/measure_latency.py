"""Benchmarks, which run only by name: `pytest -s tests/integration/outbox/measure_latency.py`.

PostgreSQL has fsync on, and each flush takes 5 ms longer. A worker in another process relays the
rows and runs their tasks, which return its monotonic clock. Both take about a minute together;
`ROUNDS` and `HALF_S` change the number of rounds and the seconds of each half of one.
"""

import os
import random
import statistics
import subprocess
import sys
import time
from importlib import import_module
from itertools import chain
from pathlib import Path

import psycopg
import pytest

from support.api_keys import APP, WORKER
from timeball.client import use_client

PROJECT = Path(__file__).with_name("project")
ROUNDS = int(os.environ.get("ROUNDS", "4"))
HALF_S = float(os.environ.get("HALF_S", "2.5"))
WRITERS = 16
PAUSE_S = 0.15
"""The mean pause between two jobs. It is long, so that the relay's polls are far apart."""


@pytest.fixture(scope="session")
def postgres_options():
    return ("fsync=on", "commit_delay=5000", "commit_siblings=0")


@pytest.fixture
def shop(shared_cluster, database, monkeypatch):
    """The application, while its worker runs."""
    monkeypatch.setenv("DATABASE", database)
    APP.export(monkeypatch, shared_cluster.urls)
    monkeypatch.setenv("PYTHONPATH", str(PROJECT))
    monkeypatch.syspath_prepend(PROJECT)
    monkeypatch.delitem(sys.modules, "outbox_shop", raising=False)
    shop = import_module("outbox_shop")
    (outbox := shop.app.outboxes[0]).create_tables()
    command = [sys.executable, "-m", "timeball.client.cli", "worker", "outbox_shop"]
    env = WORKER.environment(shared_cluster.urls)
    with subprocess.Popen([*command, "--log-level=warning"], cwd=PROJECT, env=env) as worker:
        try:
            while not outbox.status().relay:
                time.sleep(0.05)
            yield shop
        finally:
            worker.terminate()


def test_commit_to_start_takes_at_most_twice_a_direct_enqueue(shop, shared_cluster, database):
    def direct():
        return time.monotonic(), shop.confirm.enqueue(1)

    def relayed():
        job = shop.confirm.using(connection).enqueue(1)
        connection.commit()
        return time.monotonic(), job

    def run(way, seconds=HALF_S):
        jobs, until = [], time.monotonic() + seconds
        while time.monotonic() < until:
            jobs.append(way())
            time.sleep(random.uniform(0.5, 1.5) * PAUSE_S)
        return [1_000 * (job.result() - began) for began, job in jobs]

    with (
        psycopg.connect(database) as connection,
        APP.sync_client(shared_cluster.urls) as client,
        use_client(client),
    ):
        run(relayed, 0.5), run(direct, 0.5)  # to warm up
        rounds = [(run(direct), run(relayed)) for _ in range(ROUNDS)]
    for one, other in rounds:
        print(f"direct {statistics.median(one):.2f} ms, outbox {statistics.median(other):.2f} ms")
    cuts = [statistics.quantiles(chain(*way), n=10) for way in zip(*rounds, strict=True)]
    for name, cut in zip(("direct", "outbox"), cuts, strict=True):
        print(f"{name}: median {cut[4]:.2f} ms, p90 {cut[8]:.2f} ms")
    assert cuts[1][4] <= 2 * cuts[0][4]


def test_transactions_that_enqueue_commit_nearly_as_fast_as_with_a_plain_insert(shop, database):
    with psycopg.connect(database) as connection:
        connection.execute("CREATE TABLE orders (number int)")
        connection.execute("CREATE TABLE plain_jobs (id bigserial PRIMARY KEY, body text)")
    command = [sys.executable, PROJECT / "outbox_writers.py", *map(str, (WRITERS, ROUNDS, HALF_S))]
    rates = list(map(float, subprocess.check_output(command).split()))
    plain, enqueuing = rates[::2], rates[1::2]
    for one, other in zip(plain, enqueuing, strict=True):
        print(f"commits per second: plain {one:.0f}, outbox {other:.0f}")
    ratio = sum(enqueuing) / sum(plain)
    print(f"ratio {ratio:.2f}; {shop.app.outboxes[0].status().pending} rows are still pending")
    assert ratio >= 0.8
