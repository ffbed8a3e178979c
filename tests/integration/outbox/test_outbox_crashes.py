"""Every committed transaction has exactly one job, while processes are killed at random.

`OUTBOX_TRANSACTIONS=10000 pytest -s` on this file runs the full size, for a few minutes a route.
"""

import asyncio
import os
import random
import signal
from collections import Counter
from pathlib import Path

import psycopg
import pytest

from support.api_keys import APP, READER, WORKER
from support.real_clusters import RealCluster
from support.restarted_programs import Programs
from timeball.client import Outbox

TRANSACTIONS = int(os.environ.get("OUTBOX_TRANSACTIONS", "300"))
WINDOW_MS = 1_000
LIMITS = {"idempotency_window_ms": WINDOW_MS, "request_memory_ms": WINDOW_MS}
PROJECT = Path(__file__).with_name("project")
SUBMITTER = (PROJECT / "outbox_shop.py", str(TRANSACTIONS), "0.02")
WORK = ("-m", "timeball.client.cli", "worker", "outbox_shop", "--lease=2s", "--log-level=error")


def last_number(database):
    with psycopg.connect(database) as connection:
        return connection.execute("SELECT last_value FROM numbers").fetchone()[0]


@pytest.mark.timeout(120 + TRANSACTIONS // 20)
@pytest.mark.parametrize("route", ["database", "pgbouncer"])
async def test_each_committed_transaction_has_one_job_whatever_is_killed(route, request, tmp_path):
    database = request.getfixturevalue(route)
    (outbox := Outbox(database)).create_tables()
    with psycopg.connect(database) as connection:
        connection.execute("CREATE TABLE orders (number int); CREATE SEQUENCE numbers")
    faults = Counter()
    async with RealCluster.in_directory(tmp_path / "cluster", limits=LIMITS) as cluster:
        variables = {"DATABASE": database, "PYTHONPATH": str(PROJECT), "FAULT_RATE": "0.01"}
        submitters = Programs(
            2, SUBMITTER, variables | APP.variables(cluster.urls), tmp_path / "submitters.log"
        )
        workers = Programs(
            2, WORK, variables | WORKER.variables(cluster.urls), tmp_path / "workers.log"
        )

        async def kill_submitter():
            random.choice(submitters.processes).kill()

        async def kill_relay():
            random.choice(workers.processes).kill()

        async def kill_leader():
            await cluster.kill(leader := await cluster.leader())
            await cluster.start_node(leader)

        async def relay_nothing():
            workers.kill()
            await asyncio.sleep(1.5 * WINDOW_MS / 1_000)

        async def wake_frozen_relays():
            workers.send(signal.SIGCONT)

        async def until(is_reached, wake=False):
            while True:
                submitters.restart_killed()
                workers.restart_killed()
                if is_reached():
                    return
                if wake:
                    await wake_frozen_relays()
                await asyncio.sleep(0.1)

        try:
            kinds = [kill_submitter, kill_relay, kill_leader, relay_nothing, wake_frozen_relays]
            rounds = range(max(TRANSACTIONS // 500, 1))
            plan = [fault for _ in rounds for fault in random.sample(kinds, len(kinds))]
            numbers = sorted(random.sample(range(1, TRANSACTIONS), len(plan)))
            await until(lambda: outbox.status().relay, wake=True)
            for number, fault in zip(numbers, plan, strict=True):
                await until(lambda number=number: last_number(database) >= number)
                await fault()
                faults[fault.__name__] += 1
            await until(lambda: all(one.poll() == 0 for one in submitters.processes))
            await until(lambda: not (outbox.status().pending or outbox.rows("sent")), wake=True)
        finally:
            submitters.kill()
            workers.kill()
        async with READER.client(cluster.urls) as client:
            found = client.jobs(page_size=1_000, consistency="strong")
            jobs = Counter([job.payload["args"]["order"] async for job in found])
    with psycopg.connect(database) as connection:
        orders = Counter(number for (number,) in connection.execute("SELECT * FROM orders"))
    faults.update(line for line in workers.log.read_text().splitlines() if "fault:" in line)
    faults["kill_submitter"] += submitters.log.read_text().count("fault:")
    print(f"{orders.total()} of {TRANSACTIONS} committed, {jobs.total()} jobs; {dict(faults)}")
    assert jobs == orders
    assert orders.total() >= TRANSACTIONS * 2 // 3 - faults["kill_submitter"]
    assert not any(order % 3 == 0 for order in orders)
