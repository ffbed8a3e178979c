"""Each database library writes rows in its own transactions, and a real worker relays them."""

import sqlite3
import uuid
from contextlib import asynccontextmanager, closing

import psycopg
import pytest
import sqlalchemy
from psycopg.rows import dict_row
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from support.api_keys import APP, READER, real_worker
from timeball.client import App, NotCommitted, Outbox, Workflow, use_client

pytestmark = pytest.mark.asyncio(loop_scope="session")


def engine_of(make, database):
    return make("postgresql+psycopg://", connect_args=psycopg.conninfo.conninfo_to_dict(database))


@asynccontextmanager
async def with_psycopg(database, _):
    with psycopg.connect(database, row_factory=dict_row, cursor_factory=psycopg.RawCursor) as one:
        yield database, one, one.execute


@asynccontextmanager
async def with_async_psycopg(database, _):
    async with await psycopg.AsyncConnection.connect(database) as one:
        yield (lambda: psycopg.connect(database)), one, one.execute


@asynccontextmanager
async def with_sqlite(_, path):
    with closing(sqlite3.connect(path)) as one:
        yield path, one, one.execute


class Proxy:
    """Like the wrappers of tracing libraries and of web frameworks."""

    def __init__(self, target):
        self._target = target

    def __getattr__(self, name):
        return getattr(self._target, name)

    def commit(self):
        return self._target.commit()


class DecoratedSession(AsyncSession):
    """Like SQLModel's, whose `execute` is a plain function that returns a coroutine."""

    def execute(self, *args, **kwargs):
        return super().execute(*args, **kwargs)


def proxied(connect):
    @asynccontextmanager
    async def connect_proxy(database, path):
        async with connect(database, path) as (source, connection, execute):
            yield source, Proxy(connection), execute

    return connect_proxy


def with_sqlalchemy(is_async, is_session, sqlite=False, session=None):
    @asynccontextmanager
    async def connect(database, path):
        make = create_async_engine if is_async else sqlalchemy.create_engine
        driver = "sqlite+aiosqlite" if is_async else "sqlite"
        engine = make(f"{driver}:///{path}") if sqlite else engine_of(make, database)
        kind = session or (AsyncSession if is_async else Session)
        one = kind(engine) if is_session else await done(engine.connect())
        yield engine, one, lambda sql: one.execute(sqlalchemy.text(sql))
        await done(one.close())
        await done(engine.dispose())

    return connect


async def done(value):
    return await value if hasattr(value, "__await__") else value


LIBRARIES = {
    "psycopg": with_psycopg,
    "psycopg-async": with_async_psycopg,
    "sqlite3": with_sqlite,
    "session": with_sqlalchemy(is_async=False, is_session=True),
    "connection-sqlite": with_sqlalchemy(is_async=False, is_session=False, sqlite=True),
    "async-connection": with_sqlalchemy(is_async=True, is_session=False),
    "async-session-sqlite": with_sqlalchemy(is_async=True, is_session=True, sqlite=True),
    "async-subclass": with_sqlalchemy(is_async=True, is_session=True, session=DecoratedSession),
    "session-proxy": proxied(with_sqlalchemy(is_async=False, is_session=True)),
    "psycopg-proxy": proxied(with_psycopg),
}


@pytest.mark.parametrize("library", LIBRARIES)
async def test_jobs_exist_only_for_what_the_transaction_commits(
    library, database, tmp_path, shared_cluster
):
    queue = f"outbox-{uuid.uuid4().hex}"
    async with (
        LIBRARIES[library](database, tmp_path / "db") as (source, connection, execute),
        APP.client(shared_cluster.urls) as client,
    ):
        outbox = Outbox(source)
        outbox.create_tables()
        app = App("shop", queue=queue, outbox=outbox)

        @app.task
        async def double(number: int) -> int:
            return 2 * number

        bound = double.using(connection)

        async def enqueue(number):
            return await bound.aenqueue(number) if "async" in library else bound.enqueue(number)

        with use_client(client):
            lost = await enqueue(1)
            await done(connection.rollback())
            kept = await enqueue(2)
            await done(execute("SAVEPOINT part"))
            await enqueue(3)
            await done(execute("ROLLBACK TO SAVEPOINT part"))
            many = await bound.aenqueue_many([(4,), (5,)])
            flow = Workflow(double.step(double.step(6).output))
            run = await flow.using(connection).aenqueue()
            with pytest.raises(NotCommitted):
                await many[0].result()
            await done(connection.commit())
            assert outbox.status().pending == 4
            async with real_worker(client, tasks=[double]):
                assert [await job.result() for job in many] == [8, 10]
                assert await double.aget_result(kept.execution_id) == 4
                assert await run.result() == 24
                with pytest.raises(NotCommitted, match="rolled back"):
                    await double.aget_result(lost.execution_id)
        async with READER.client(shared_cluster.urls) as reader:
            jobs = reader.jobs(queue=queue, consistency="strong")
            numbers = [job.payload["args"].get("number") async for job in jobs]
        assert sorted(filter(None, numbers)) == [2, 4, 5, 6]


async def test_relay_reconnects_after_losing_its_connection(database, shared_cluster, caplog):
    app = App("shop", queue=f"outbox-{uuid.uuid4().hex}", outbox=(outbox := Outbox(database)))
    outbox.create_tables()

    @app.task
    async def echo(text: str) -> str:
        return text

    with psycopg.connect(database, autocommit=True) as connection:
        async with APP.client(shared_cluster.urls) as client, real_worker(client, tasks=[echo]):
            for text in ("first", "second", "after the outage", "last"):
                job = await echo.using(connection).aenqueue(text)
                assert await job.result(wait_ms=30_000) == text
                if text == "second":
                    connection.execute(
                        "SELECT pg_terminate_backend(pid) FROM pg_stat_activity"
                        " WHERE datname = current_database() AND pid <> pg_backend_pid()"
                    )
    assert "cannot relay the outbox" in caplog.text
