"""Each transfer is applied once while workers are killed and frozen and the leader fails.

`TRANSFERS=2000 pytest -s` on this file runs the full size.
"""

import asyncio
import os
import signal
import time
from collections import Counter
from contextlib import suppress
from itertools import cycle
from pathlib import Path

import psycopg
import pytest

from support.api_keys import APP, WORKER
from support.real_clusters import RealCluster
from support.restarted_programs import Programs
from timeball.client import Retry, task
from timeball.client.fencing import postgres as fencing

TRANSFERS = int(os.environ.get("TRANSFERS", "20"))
WORK = ("-m", "timeball.client.cli", "worker", "transfer_bank", "--lease=2s", "--log-level=error")
FROZEN_S = 3
FAULTS = [(x, name) for x in ("after", "inside", "before") for name in ("SIGKILL", "SIGSTOP")]
SCHEMA = """
CREATE TABLE accounts AS SELECT id, 0 AS balance FROM generate_series(0, 99) AS id;
CREATE TABLE transfers (id serial, number int)
"""


@task(name="transfer", retry=Retry(max_attempts=50, initial_ms=10, max_ms=100))
async def transfer(number: int, method: str) -> int:
    """The workers run the task of this name in `transfer_bank`."""


async def supervise(workers):
    """Replace the killed workers, and wake the frozen ones once their leases have expired."""
    wake_at = {}
    while True:
        workers.restart_killed()
        for one in workers.processes:
            with suppress(ChildProcessError):
                if os.waitid(os.P_PID, one.pid, os.WSTOPPED | os.WNOHANG):  # noqa: ASYNC222
                    wake_at[one] = time.monotonic() + FROZEN_S
            if one in wake_at and wake_at[one] <= time.monotonic():
                del wake_at[one]
                one.send_signal(signal.SIGCONT)
        await asyncio.sleep(0.05)


@pytest.mark.timeout(120 + TRANSFERS // 5)
async def test_transactions_apply_each_transfer_once_and_checkpoints_do_not(database, tmp_path):
    """Even numbers use a transaction. Odd ones are the control, and have the same faults."""
    (faults := tmp_path / "faults").mkdir()
    numbers, step = range(2 * TRANSFERS), min(TRANSFERS // 2 * 2, 334)
    for number, (point, name) in zip(numbers[::step], cycle(FAULTS)):
        for each in (number, number + step // 4 * 2 + 1):
            (faults / f"{each} {point}").write_text(name)
    with psycopg.connect(database) as connection:
        fencing.create_tables(connection)
        connection.execute(SCHEMA)
    async with (
        RealCluster.in_directory(tmp_path / "cluster") as cluster,
        APP.client(cluster.urls) as client,
    ):
        methods = zip(numbers, cycle(["transaction", "checkpoint"]))
        jobs = await asyncio.gather(*(transfer.submit(client, *each) for each in methods))
        variables = {"DATABASE": database, "FAULTS": str(faults)}
        variables["PYTHONPATH"] = str(Path(__file__).with_name("project"))
        variables |= WORKER.variables(cluster.urls)
        workers = Programs(2, WORK, variables, tmp_path / "workers.log")
        try:
            async with asyncio.TaskGroup() as group:
                supervisor = group.create_task(supervise(workers))
                with psycopg.connect(database, autocommit=True) as connection:
                    for count in numbers[5::1_400]:
                        reached = "SELECT 1 FROM transfers HAVING count(*) >= %s"
                        while not connection.execute(reached, (count,)).fetchall():  # noqa: ASYNC110
                            await asyncio.sleep(0.1)
                        await cluster.kill(leader := await cluster.leader())
                        await cluster.start_node(leader)
                results = [await job.result(wait_ms=300_000) for job in jobs]
                supervisor.cancel()
        finally:
            workers.kill()
    with psycopg.connect(database) as connection:
        connection.isolation_level = psycopg.IsolationLevel.REPEATABLE_READ
        rows = connection.execute("SELECT number, id FROM transfers ORDER BY number").fetchall()
        sums = connection.execute("SELECT sum(balance), sum(abs(balance)) FROM accounts").fetchone()
    repeats = sum(number % 2 for number, _ in rows) - TRANSFERS
    raised = Counter(path.read_text() for path in faults.glob("*.*"))
    print(f"{TRANSFERS} transfers of each kind, {dict(raised)}; the control repeated {repeats}")
    assert [row for row in rows if row[0] % 2 == 0] == list(enumerate(results))[::2]
    assert sums == (0, 2 * len(rows))
    assert repeats > 0
