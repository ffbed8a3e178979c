"""A benchmark, which runs only by name: `pytest -s tests/integration/outbox/measure_latency.py`.

It compares the time to a task's start from a direct `enqueue`, and from the call that commits an
outbox row. The worker is another process, and returns its monotonic clock.
"""

import os
import statistics
import subprocess
import sys
import time
from importlib import import_module
from itertools import chain
from pathlib import Path

import psycopg

from timeball.client import SyncClient, use_client

PROJECT = Path(__file__).with_name("project")
ROUNDS = int(os.environ.get("ROUNDS", "6"))
JOBS = 50
PAUSE_S = 0.02


def test_commit_to_start_takes_at_most_twice_a_direct_enqueue(
    shared_cluster, database, monkeypatch
):
    monkeypatch.setenv("DATABASE", database)
    monkeypatch.setenv("TIMEBALL_URLS", ",".join(shared_cluster.urls))
    monkeypatch.syspath_prepend(PROJECT)
    shop = import_module("outbox_shop")
    shop.app.outboxes[0].create_tables()

    def direct():
        return time.monotonic(), shop.confirm.enqueue(1)

    def relayed():
        job = shop.confirm.using(connection).enqueue(1)
        began = time.monotonic()
        connection.commit()
        return began, job

    def run(way):
        jobs = []
        for _ in range(JOBS):
            jobs.append(way())
            time.sleep(PAUSE_S)
        return [1_000 * (job.result() - began) for began, job in jobs]

    command = [sys.executable, "-m", "timeball.client.cli", "worker", "outbox_shop"]
    with (
        subprocess.Popen([*command, "--log-level=warning"], cwd=PROJECT) as worker,
        psycopg.connect(database) as connection,
        SyncClient(shared_cluster.urls) as client,
        use_client(client),
    ):
        try:
            run(relayed), run(direct)  # to warm up
            rounds = [(run(direct), run(relayed)) for _ in range(ROUNDS)]
        finally:
            worker.terminate()
    for one, other in rounds:
        print(f"direct {statistics.median(one):.2f} ms, outbox {statistics.median(other):.2f} ms")
    cuts = [statistics.quantiles(chain(*way), n=100) for way in zip(*rounds, strict=True)]
    for name, cut in zip(("direct", "outbox"), cuts, strict=True):
        print(f"{name}: median {cut[49]:.2f} ms, p99 {cut[98]:.2f} ms")
    assert cuts[1][49] <= 2 * cuts[0][49]
