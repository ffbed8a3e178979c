"""A task gets the value of a `run.transaction` exactly if its writes have committed."""

import asyncio
import sqlite3
import threading
import time
from contextlib import closing, suppress
from functools import partial

import pytest

from support import deploy_checks
from support.tasks.replays import HOUR, MINUTE, result_of, started
from support.tasks.transactions import book_in_process, lose_checkpoint
from timeball.client import (
    BlockTimeout,
    CheckpointError,
    CheckpointMismatch,
    ExecutionCancelled,
    Retry,
    SoftTimeout,
    TransactionInDoubt,
    current_execution,
    task,
)
from timeball.client.api.stored_values import StoreCalls
from timeball.client.durable.base.variables import KEY_PREFIX_NOTE
from timeball.client.fencing import sqlite
from timeball.client.testing import ImmediateCluster, VirtualCluster

LATE = Retry(max_attempts=3, initial_ms=HOUR, max_ms=HOUR)


@pytest.fixture
def connect(tmp_path):
    with closing(sqlite3.connect(tmp_path / "db")) as connection:
        sqlite.create_tables(connection)
        connection.execute("CREATE TABLE ledger (amount int)")
    return partial(sqlite3.connect, tmp_path / "db")


def book(connection, amount=5) -> int:
    connection.execute("INSERT INTO ledger VALUES (?)", (amount,))
    return amount


def query(connect, sql="SELECT * FROM ledger"):
    with closing(connect()) as connection, connection:
        return [row[0] for row in connection.execute(sql)]


def after_first_commit(connect, action):
    actions = [action]

    class Connection(sqlite3.Connection):
        def execute(self, sql, *args):
            cursor = super().execute(sql, *args)
            if sql == "COMMIT" and actions:
                actions.pop()()
            return cursor

    return partial(connect, factory=Connection)


def inline(body, **options):
    @task
    def main():
        with suppress(Exception):
            return body(current_execution())

    with ImmediateCluster(**options):
        return main.enqueue().result()


def test_commit_whose_reply_is_lost_returns_its_value(connect):
    def body(run):
        runs.append(run)
        return run.sync.transaction("book", lossy, book)

    lossy, runs = after_first_commit(connect, lambda: 1 / 0), []
    assert (inline(body), len(runs)) == (5, 1)
    assert query(connect) == [5]


def test_unknown_outcome_of_a_transaction_cannot_be_caught(connect):
    query(connect, "DROP TABLE timeball_transactions")
    with pytest.raises(TransactionInDoubt, match="no such table"):
        inline(lambda run: run.sync.transaction("book", connect, book))
    with closing(connect()) as connection:
        assert sqlite.forget(connection, older_than_s=0) == 0


def test_older_lease_cannot_commit_what_a_newer_one_has_declined(connect):
    def body(run):
        key = run.notes[KEY_PREFIX_NOTE] + run.start_durable().key_of("book")
        row = f"'{key}', {run.token + 1}, 'failed', 0, NULL, 0"
        query(connect, f"INSERT INTO timeball_transactions VALUES ({row})")
        run.sync.transaction("book", connect, book)

    with pytest.raises(TransactionInDoubt, match="a later attempt"):
        inline(body)
    assert query(connect) == []
    with closing(connect()) as connection:
        assert sqlite.forget(connection, older_than_s=60) == 1


@pytest.mark.parametrize("then", [lambda: None, lambda: 1 / 0])
def test_function_that_commits_by_itself_is_not_retried(connect, then):
    def commits(connection):
        with connection:
            book(connection)
        then()

    with pytest.raises(CheckpointError, match="by itself"):
        inline(lambda run: run.sync.transaction("book", connect, commits), retry=True)
    assert query(connect) == [5]


def test_value_that_cannot_be_stored_rolls_back(connect):
    with pytest.raises(CheckpointError, match="cannot be stored"):
        inline(lambda run: run.sync.transaction("book", connect, lambda x: [book(x), object()]))
    assert query(connect) == []


def test_committed_value_goes_to_no_call_with_other_arguments(connect, monkeypatch):
    lose_checkpoint(monkeypatch, "book")
    with pytest.raises(CheckpointMismatch, match="other arguments"):
        inline(lambda run: run.sync.transaction("book", connect, book, run.attempt), retry=True)
    assert query(connect) == [1]


def test_connection_or_url_is_no_database(connect):
    with closing(connect()) as connection:
        for database in (connection, "user=ann password=secret"):
            with pytest.raises(TypeError, match="opens its own connection") as raised:
                inline(lambda run, given=database: run.sync.transaction("book", given, book))
    assert "secret" not in str(raised.value)


@pytest.mark.parametrize("is_plain", [False, True])
@pytest.mark.parametrize("cause", ["time limit", "cancellation"])
async def test_interrupted_retry_finds_the_earlier_commit(cause, is_plain, connect, monkeypatch):
    seen, limit = [], MINUTE if cause == "time limit" else 9 * HOUR

    async def in_loop():
        run, values = current_execution(), []
        try:
            async with run.timeout("limit", limit):
                values.append(await run.transaction("book", connect, book))
                values.append(await run.transaction("late", connect, book))
        except BlockTimeout, asyncio.CancelledError:
            await run.checkpoint("undo", seen.append, values)

    def in_thread():
        run, values = current_execution().sync, []
        try:
            with run.timeout("limit", limit):
                values.append(run.transaction("book", connect, book))
                values.append(run.transaction("late", connect, book))
        except BlockTimeout, ExecutionCancelled:
            run.checkpoint("undo", seen.append, values)

    lose_checkpoint(monkeypatch, "book")
    main = task(retry=LATE, cleanup_timeout=HOUR)(in_thread if is_plain else in_loop)
    async with started(main) as execution:
        await execution.cluster.advance(seconds=1)
        if cause == "cancellation":
            await execution.job.cancel()
        await execution.cluster.run_until_idle()
    assert (seen, query(connect)) == ([[5]], [5])


@pytest.mark.parametrize("has_committed", [False, True])
async def test_other_branch_waits_for_the_outcome_of_a_cancelled_transaction(
    connect, has_committed
):
    loop, limits, cancelled, seen = asyncio.get_running_loop(), [], threading.Event(), []

    def interrupt():
        loop.call_soon_threadsafe(limits[0].reschedule, 0)
        assert cancelled.wait(30)

    def interrupted(connection):
        interrupt()
        return book(connection)

    args = (after_first_commit(connect, interrupt), book)

    async def body(run):
        try:
            async with asyncio.timeout(None) as limit:
                limits.append(limit)
                call = run.transaction("book", *(args if has_committed else (connect, interrupted)))
                await asyncio.gather(call, asyncio.sleep(1))
        except TimeoutError:
            cancelled.set()
            await run.checkpoint("give up", seen.append, "gave up")

    await result_of(body)
    assert (seen, query(connect)) == (([], [5]) if has_committed else (["gave up"], []))


async def test_soft_timeout_interrupts_the_function_of_a_transaction(connect):
    def slow(connection):
        book(connection)
        time.sleep(30)

    @task(soft_timeout_ms=1_500)
    def main():
        with pytest.raises(SoftTimeout):
            current_execution().sync.transaction("book", connect, slow)

    await result_of(main)
    assert query(connect) == []


async def test_deploy_check_never_connects_for_a_transaction(connect):
    def version(database, *names):
        async def order():
            run = current_execution()
            for name in names:
                with suppress(TimeoutError):
                    async with asyncio.timeout(0 if name == "cut short" else None):
                        await run.transaction(name, database, book)
            await run.receive("approval")

        return deploy_checks.release(order)

    connections = []
    async with VirtualCluster(patience_s=60) as cluster:
        await deploy_checks.started(client := cluster.client(), version(connect, "old"))
        spy = partial(connections.append, 1)
        assert not await deploy_checks.findings(client, version(None, "old"))  # not opened yet
        found = await deploy_checks.findings(client, version(spy, "old", "cut short", "new"))
    assert (connections, query(connect)) == ([], [5])
    assert "would be parked" in found


@pytest.mark.parametrize("run_in", ["thread", "process"])
async def test_virtual_clusters_that_share_a_database_each_commit(connect, run_in):
    main = book_in_process if run_in == "process" else task(book_in_process.function)
    for _ in range(2):
        async with VirtualCluster(tasks=[main], patience_s=60):
            await (await main.aenqueue(str(connect.args[0]))).result()
    assert query(connect) == [5, 5]


def test_immediate_clusters_that_share_a_database_each_commit(connect):
    for _ in range(2):
        inline(lambda run: run.sync.transaction("book", connect, book), start="2026-01-01T00:00Z")
    assert query(connect) == [5, 5]


def test_swallowed_error_that_has_rolled_back_returns_no_value(connect):
    def swallows(connection):
        book(connection)
        with suppress(sqlite3.IntegrityError):
            connection.execute("INSERT OR ROLLBACK INTO ledger (rowid) VALUES (1)")
        return book(connection)

    with pytest.raises(CheckpointError, match="by itself"):
        inline(lambda run: run.sync.transaction("book", connect, swallows))
    assert query(connect) == []


def book_with_receipt(connection, size) -> bytes:
    return bytes(book(connection, size))


@pytest.fixture
def no_store(monkeypatch):
    async def find_store(*_):
        return None

    monkeypatch.setattr(StoreCalls, "_find_store", find_store)


@pytest.mark.usefixtures("no_store")
@pytest.mark.parametrize(("size", "fitting"), [(1_100_000, 0), (1_000_000, 16)])
def test_value_that_cannot_be_stored_is_rolled_back(connect, size, fitting):
    def body(run):
        for _ in range(fitting + 1):
            run.sync.transaction("book", connect, book_with_receipt, size)

    with pytest.raises(CheckpointError) as raised:
        inline(body)
    assert len(query(connect)) == fitting
    assert "rolled back" in str(raised.value)


@pytest.mark.usefixtures("with_store")
async def test_large_value_commits_if_there_is_an_object_store(connect):
    async def body(run):
        return len(await run.transaction("book", connect, book_with_receipt, 17_000_000))

    assert [await result_of(body)] == query(connect) == [17_000_000]


@pytest.mark.slow
def test_session_with_only_binds_is_refused_for_that_reason(connect):
    from sqlalchemy import MetaData, NullPool, Table, create_engine
    from sqlalchemy.orm import sessionmaker

    engine = create_engine("sqlite://", creator=connect, poolclass=NullPool)
    sessions = sessionmaker(binds={Table("ledger", MetaData()): engine})

    @task
    def main():
        current_execution().sync.transaction("book", sessions, book)

    with ImmediateCluster(), pytest.raises(CheckpointError, match="`binds=` alone"):
        main.enqueue().result()
