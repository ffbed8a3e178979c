"""Clusters that share a database never skip each other's writes, and no job repeats its own."""

import sqlite3
from contextlib import closing

import pytest

from compatibility.digests.processes import extract
from support.directories import until
from timeball.client import At, Cron, Retry, SyncClient
from timeball.client.fencing import sqlite
from timeball.cluster.dev.local_cluster import free_ports

pytestmark = pytest.mark.slow

TASKS = """
import os, sqlite3
from timeball import App, current_execution

app = App("bank")

def connect():
    return sqlite3.connect("bank.db")

def debit(connection):
    connection.execute("INSERT INTO debits VALUES (1)")

def note_keys():
    run = current_execution()
    with open("keys", "a") as file:
        print(run.idempotency_key, run.checkpoint_key, file=file)

@app.task(name="pay")
def pay():
    current_execution().sync.transaction("debit", connect, debit)
    current_execution().sync.checkpoint("charge", note_keys)

def commit_and_crash():
    # The transaction commits, and the worker dies before it can store the checkpoint.
    class Dying(sqlite3.Connection):
        def close(self):
            os._exit(9)
    return sqlite3.connect("bank.db", factory=Dying)

@app.task(name="unlucky")
def unlucky():
    run = current_execution()
    with open("keys", "a") as file:
        print(run.idempotency_key, run.key_for("charge"), file=file)
    run.sync.transaction("debit", commit_and_crash if run.attempt < 3 else connect, debit)
"""
PAY = {"task": "pay", "args": {}}
PAST = "2020-01-01T00:00:00Z"


@pytest.fixture
def bank(product):
    product.write("tasks.py", TASKS)
    with closing(sqlite3.connect(product.root / "bank.db")) as database:
        sqlite.create_tables(database)
        database.execute("CREATE TABLE debits (amount)")
        yield lambda: database.execute("SELECT count(*) FROM debits").fetchone()[0]


def work(product, url):
    product.timeball("worker", "tasks", "--until-empty", TIMEBALL_URLS=url)


def distinct_keys(product):
    return len({key for line in product.lines("keys") for key in line.split()})


def test_two_directories_that_run_one_cron_both_write(product, bank):
    ids = set()
    for name in ("one", "other"):
        url = f"dir:{product.root / name}"
        with SyncClient(url) as client:
            job = client.create(payload=PAY, schedule=Cron("0 0 1 1 *"))
            client.backfill_job(job.job_id, start=PAST, until=PAST)
            ids.add(job.job_id)
            work(product, url)
    assert len(ids) == 1, "the ids must collide for this test to show anything"
    assert (bank(), distinct_keys(product)) == (2, 4)


def test_two_restores_of_one_backup_share_only_the_keys_of_its_jobs(product, bank):
    with SyncClient(product.url) as client:
        client.create(payload=PAY)
        product.timeball("cluster", "backup", "jobs.backup")
    ids = set()
    for name in ("one", "other"):
        url = f"dir:{product.root / name}"
        product.timeball("restore", "jobs.backup", "--into", url)
        with SyncClient(url) as client:
            ids.add(client.create(payload=PAY, schedule=At(PAST)).execution_id)
            work(product, url)
    assert len(ids) == 1, "the ids must collide for this test to show anything"
    assert len(product.lines("keys")) == 4
    assert (bank(), distinct_keys(product)) == (3, 6)


def test_recovery_keeps_the_keys_of_its_jobs_and_gives_new_jobs_another_identity(product):
    def claim_key(client):
        (delivery,) = client.claim(worker="w", queue="default", wait_ms=10_000).executions
        return delivery.idempotency_key

    with SyncClient(product.url) as client:
        client.create(payload=1)
        before = claim_key(client)
    product.wait_until_no_process_is_left()
    (metadata,) = product.jobs.rglob("metadata")
    metadata.write_bytes(b"damaged")
    product.timeball("recover", product.url)
    with SyncClient(product.url) as client:
        assert claim_key(client) == before
        client.create(payload=2)
        assert claim_key(client).rpartition("-")[2] != before.rpartition("-")[2]


@pytest.mark.parametrize("is_created_before_the_upgrade", [True, False])
def test_attempts_on_old_and_new_workers_have_one_key_and_one_transaction(
    product, bank, is_created_before_the_upgrade
):
    old = {"PYTHONPATH": str(extract("0.24.0", product.root / "released"))}
    (port,) = free_ports(1)
    url = f"http://127.0.0.1:{port}"

    def serve(**release):
        variables = {"TIMEBALL_DATA_DIR": str(product.root / "node"), "PORT": str(port)}
        server = product.start("-m", "timeball.client.cli", "server", **variables, **release)
        until(lambda: "is listening" in server.output())
        return server

    def attempt(code, **release):
        worker = ("worker", "tasks", "--until-empty", "--lease", "2s")
        product.timeball(*worker, code=code, TIMEBALL_URLS=url, **release)

    server = serve(**old) if is_created_before_the_upgrade else serve()
    with SyncClient(url) as client:
        job = client.create(payload={"task": "unlucky", "args": {}}, retry=Retry(initial_ms=1))
        attempt(9, **old)
        server.terminate()
        product.finish(server)
        serve()
        attempt(9)
        attempt(0, **old)
        assert client.execution(job.execution_id).state == "succeeded"
    first, *others = product.lines("keys")
    assert (bank(), others) == (1, [first, first])
    assert (first.split()[0] == job.execution_id) is is_created_before_the_upgrade
