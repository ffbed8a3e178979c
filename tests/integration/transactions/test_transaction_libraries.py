"""`run.transaction` with each library, on a real PostgreSQL or SQLite and a real worker."""

import asyncio
import sqlite3
import threading
import time
import uuid
from contextlib import AsyncExitStack, asynccontextmanager, closing, suppress
from datetime import timedelta
from decimal import Decimal
from functools import partial

import psycopg
import pytest
from psycopg.conninfo import conninfo_to_dict
from psycopg_pool import AsyncConnectionPool, ConnectionPool
from sqlalchemy import URL, create_engine, text
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import sessionmaker

from support.api_keys import APP, real_worker
from support.tasks.transactions import lose_checkpoint
from timeball.client import BlockTimeout, Retry, current_execution, task
from timeball.client.fencing import postgres as fencing
from timeball.client.fencing import sqlite
from timeball.client.testing import ImmediateCluster

LEDGER = "CREATE TABLE ledger (amount int)"
SLOW_COMMIT = """
CREATE FUNCTION slow() RETURNS trigger LANGUAGE plpgsql AS
    'BEGIN PERFORM pg_advisory_xact_lock(1); RETURN NULL; END';
CREATE CONSTRAINT TRIGGER slow AFTER INSERT ON ledger INITIALLY DEFERRED
    FOR EACH ROW EXECUTE FUNCTION slow();
SELECT pg_advisory_lock(1)
"""
COMMITTING = "SELECT 1 FROM pg_stat_activity WHERE wait_event = 'advisory' AND query = 'COMMIT'"
LIBRARIES = [
    *["psycopg", "pool", "engine postgresql+psycopg", "session postgresql+psycopg"],
    *["async psycopg", "async pool", "async engine postgresql+psycopg"],
    *["async session postgresql+asyncpg", "sqlite3", "session sqlite"],
    "async engine sqlite+aiosqlite",
]
RETRY = Retry(max_attempts=3, initial_ms=1, max_ms=1)


@pytest.fixture
def admin(database):
    with psycopg.connect(database) as connection:
        fencing.create_tables(connection)
        connection.autocommit = True
        connection.execute(LEDGER)
        yield connection


@asynccontextmanager
async def opened(library, database, path=None, **options):
    is_async, name = library.startswith("async"), library.split()[-1]
    async with AsyncExitStack() as stack:
        if name == "sqlite3":
            yield partial(sqlite3.connect, path)
        elif name == "psycopg":
            yield partial((psycopg.AsyncConnection if is_async else psycopg).connect, database)
        elif library == "pool":
            yield stack.enter_context(ConnectionPool(database, min_size=1, open=False))
        elif name == "pool":
            pool = AsyncConnectionPool(database, min_size=1, open=False)
            yield await stack.enter_async_context(pool)
        else:
            parts = conninfo_to_dict(database)
            url = URL.create(name, parts.pop("user"), database=parts.pop("dbname"), query=parts)
            url = f"{name}:///{path}" if "sqlite" in name else url
            engine = (create_async_engine if is_async else create_engine)(url, **options)
            (stack.push_async_callback if is_async else stack.callback)(engine.dispose)
            maker = async_sessionmaker if is_async else sessionmaker
            yield maker(engine) if "session" in library else engine


def execute(connection, sql):
    return connection.execute(text(sql) if hasattr(connection, "begin") else sql)


def book(connection, amount) -> Decimal:
    execute(connection, f"INSERT INTO ledger VALUES ({amount})")
    return Decimal(100) / amount


async def abook(connection, amount) -> Decimal:
    await execute(connection, f"INSERT INTO ledger VALUES ({amount})")
    return Decimal(100) / amount


def amounts(connection):
    return sorted(amount for (amount,) in connection.execute("SELECT * FROM ledger"))


@asynccontextmanager
async def running(cluster, function):
    options = task(queue=uuid.uuid4().hex, retry=RETRY, cleanup_timeout=timedelta(minutes=1))
    main = options(function)
    async with APP.client(cluster.urls) as client, real_worker(client, tasks=[main]):
        yield await main.submit(client)


async def until(is_reached):
    async with asyncio.timeout(30):
        while not is_reached():  # noqa: ASYNC110
            await asyncio.sleep(0.01)


@pytest.mark.parametrize("library", LIBRARIES)
async def test_each_library_commits_once_and_rolls_back_on_error(
    library, shared_cluster, database, admin, tmp_path, monkeypatch
):
    function = abook if "async" in library else book

    async def in_loop():
        run = current_execution()
        with suppress(ZeroDivisionError):
            await run.transaction("bad", source, function, 0)
        return repr(await run.transaction("book", source, function, 4)), run.attempt

    def in_thread():
        run = current_execution()
        with suppress(ZeroDivisionError):
            run.sync.transaction("bad", source, function, 0)
        return repr(run.sync.transaction("book", source, function, amount=4)), run.attempt

    lose_checkpoint(monkeypatch, "book")
    with closing(sqlite3.connect(tmp_path / "db")) as file:
        sqlite.create_tables(file)
        file.execute(LEDGER)
        async with opened(library, database, tmp_path / "db") as source:
            for body in (in_loop, in_thread):
                async with running(shared_cluster, body) as job:
                    assert list(await job.result()) == ["Decimal('25')", 2]
        assert amounts(file if "sqlite" in library else admin) == [4, 4]


@pytest.mark.parametrize("library", ["psycopg", "async psycopg"])
@pytest.mark.parametrize("cause", ["job", "run.timeout", "asyncio.timeout"])
async def test_task_that_is_interrupted_during_the_commit_gets_the_value(
    cause, library, shared_cluster, database, admin
):
    seen, runs, ends = [], [], []

    async def body():
        run, values = current_execution(), []
        limit = asyncio.timeout(0.1 if runs and cause == "asyncio.timeout" else None)
        runs.append((run, asyncio.current_task(), limit))
        stored = timedelta(seconds=2.5 if cause == "run.timeout" else 100)
        try:
            async with run.timeout("limit", stored), limit:
                function = abook if "async" in library else book
                values.append(await run.transaction("book", source, function, 4))
                await run.receive("never")
        except (TimeoutError, asyncio.CancelledError) as error:
            await run.checkpoint("undo", seen.append, values)
            ends.append(type(error))

    admin.execute(SLOW_COMMIT)
    async with opened(library, database) as source, running(shared_cluster, body) as job:
        await until(lambda: admin.execute(COMMITTING).fetchall())
        [(_, handler, limit)] = runs
        if cause == "job":
            await job.cancel()
        elif cause == "asyncio.timeout":
            limit.reschedule(0)
        await until(handler.cancelling)
        admin.execute("SELECT pg_advisory_unlock(1)")
        await until(lambda: ends)
    expected = {"job": asyncio.CancelledError, "run.timeout": BlockTimeout}.get(cause, TimeoutError)
    assert (seen, amounts(admin), ends) == ([[25]], [4], [expected])


@pytest.mark.parametrize("library", ["pool", "async pool", "async session postgresql+asyncpg"])
async def test_cancellation_before_the_commit_rolls_back(library, shared_cluster, database, admin):
    written, cancelled = threading.Event(), threading.Event()

    def slow(connection):
        book(connection, 1)
        written.set()
        cancelled.wait(30)

    async def aslow(connection):
        await abook(connection, 1)
        written.set()
        await execute(connection, "SELECT pg_sleep(100)")

    async def body():
        run, (first, then) = current_execution(), (aslow, abook) if is_async else (slow, book)
        branch = asyncio.create_task(run.transaction("slow", source, first))
        await until(written.is_set)
        branch.cancel()
        await asyncio.sleep(0)
        cancelled.set()
        await run.transaction("next", source, then, 2)

    is_async = "async" in library
    async with opened(library, database) as source, running(shared_cluster, body) as job:
        await job.result()
    assert amounts(admin) == [2]


@pytest.mark.parametrize(
    "library", ["engine postgresql+psycopg", "async session postgresql+asyncpg"]
)
async def test_serialization_failures_use_no_attempt(library, shared_cluster, database, admin):
    reads = []

    def count(connection) -> int:
        reads.append(seen := execute(connection, "SELECT count(*) FROM ledger").scalar())
        while len(reads) < 4:
            time.sleep(0.01)
        book(connection, seen + 1)
        return seen + 1

    async def acount(connection) -> int:
        reads.append(seen := (await execute(connection, "SELECT count(*) FROM ledger")).scalar())
        await until(lambda: len(reads) >= 4)
        await abook(connection, seen + 1)
        return seen + 1

    async def body():
        run, function = current_execution(), acount if "async" in library else count
        values = await asyncio.gather(*(run.transaction(x, source, function) for x in "abcd"))
        return [sorted(values), run.attempt]

    async with (
        opened(library, database, isolation_level="SERIALIZABLE") as source,
        running(shared_cluster, body) as job,
    ):
        assert await job.result() == [[1, 2, 3, 4], 1]
    assert amounts(admin) == [1, 2, 3, 4]
    assert len(reads) > 4


@pytest.mark.parametrize(
    ("library", "options", "function", "message"),
    [
        ("engine postgresql+psycopg", {"isolation_level": "AUTOCOMMIT"}, book, "autocommit"),
        ("async engine postgresql+asyncpg", {"isolation_level": "AUTOCOMMIT"}, abook, "SAVEPOINT"),
        ("session postgresql+psycopg", {}, lambda session: session.commit(), "by itself"),
        ("async pool", {}, book, "async def"),
        ("async engine postgresql+psycopg", {}, book, "async def"),
        ("psycopg", {}, abook, "async def"),
    ],
)
async def test_misuse_fails_even_if_it_is_caught(
    library, options, function, message, database, admin
):
    @task
    async def body():
        with suppress(Exception):
            args = [1] if function in (book, abook) else []
            await current_execution().transaction("book", source, function, *args)

    async with opened(library, database, **options) as source:
        with ImmediateCluster(), pytest.raises(Exception, match=message):
            await body.aenqueue()
    assert amounts(admin) == []


def test_forget_cleans_the_table_if_it_exists(database, admin):
    admin.execute("INSERT INTO timeball_transactions VALUES ('k', 1, 'done', 0, '', '2020-01-01')")
    with psycopg.connect(database) as connection:
        assert fencing.forget(connection, older_than_s=60) == 1
        admin.execute("DROP TABLE timeball_transactions")
        assert fencing.forget(connection, older_than_s=60) == 0
