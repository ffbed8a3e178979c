"""The adapter for SQLAlchemy 2.1: sessions, connections and engines, blocking and async."""

import asyncio
import itertools
import re
import sys
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import lru_cache, partial
from typing import Any
from weakref import WeakKeyDictionary

from sqlalchemy import URL, Connection, Engine, TextClause, event, text
from sqlalchemy.pool import SingletonThreadPool, StaticPool
from sqlalchemy.util import await_only, greenlet_spawn

from timeball.client.api.sync_client import run_sync
from timeball.client.outbox import adapters, held_rows
from timeball.client.outbox.adapters.base import (
    Borrowed,
    Database,
    Link,
    postgresql_link,
    returns_rows,
)
from timeball.client.outbox.table import OutboxTable, require_dialect
from timeball.client.transport.scopes import current_loop

_names: WeakKeyDictionary[Engine, str] = WeakKeyDictionary()


class _Connection(Borrowed):
    def __init__(self, given: Any) -> None:
        self._given = given
        module = sys.modules.get("sqlalchemy.ext.asyncio")
        # Another thread may be in the middle of importing it.
        names = ("AsyncSession", "AsyncConnection", "async_scoped_session")
        self.is_async = any(isinstance(given, getattr(module, name, ())) for name in names)

    async def describe(self) -> tuple[str, Database]:
        engine: Engine = await self._run(lambda connection: connection.engine)
        return engine.dialect.name, database(engine)

    async def execute(self, sql: str, parameters: Sequence[Any] = ()) -> list[Any]:
        rows: list[Any] = await self._run(partial(_execute_borrowed, sql, parameters))
        return rows

    async def driver(self) -> Any:
        return await self._run(lambda connection: connection.connection.driver_connection)

    async def note_test_rows(self, databases: Sequence[Database], keys: Sequence[str]) -> None:
        if (session := self._session()) is not None:
            if (watch := session.info.get(_TestCommits)) is None:
                watch = session.info[_TestCommits] = _TestCommits(session)
            watch.written.append((await self._run(lambda each: each), databases, keys))

    def _session(self) -> Any:
        """Return the blocking session, or None for a connection."""
        given = self._given() if callable(self._given) else self._given  # a scoped session
        return getattr(given, "sync_session", given) if hasattr(given, "flush") else None

    async def _run(self, function: Callable[[Connection], Any]) -> Any:
        given = self._given
        is_session = hasattr(given, "flush")
        if not self.is_async:
            return function(given.connection() if is_session else given)
        return await (await given.connection() if is_session else given).run_sync(function)


class _TestCommits:
    """Passes a session's rows to `held_rows` if its commit leaves the test's transaction open."""

    def __init__(self, session: Any) -> None:
        self.written: list[tuple[Connection, Sequence[Database], Sequence[str]]] = []
        event.listen(session, "after_commit", self._note_commit)
        event.listen(session, "after_transaction_end", self._note_end)

    def _note_commit(self, session: Any) -> None:
        for connection, databases, keys in () if session.in_nested_transaction() else self.written:
            if (outer := connection.get_transaction()) is not None:
                link = Link(connection.dialect.name, partial(_execute, connection), lambda: None)
                rows = OutboxTable(link).pending_among(keys)  # a savepoint may have removed some
                held_rows.treat_as_committed(databases, rows, partial(getattr, outer, "is_active"))

    def _note_end(self, _session: Any, transaction: Any) -> None:
        if transaction.parent is None:
            self.written.clear()


def commits_each_statement(connection: Connection) -> bool:
    """Whether a connection that has just written is in autocommit mode."""
    driver = connection.connection.dbapi_connection
    # Only sqlite3 has `in_transaction`, which is false after a write only in autocommit mode.
    return getattr(driver, "autocommit", False) is True or not getattr(driver, "in_transaction", 1)


def borrow(connection: object) -> Borrowed | None:
    """Wrap a session, a scoped session or a connection."""
    is_usable = hasattr(connection, "execute") and hasattr(connection, "rollback")
    return _Connection(connection) if is_usable else None


def database(given: Any) -> Database:
    """Describe the database of an `Engine` or `AsyncEngine`. Raises ValueError."""
    engine: Engine = getattr(given, "sync_engine", given)
    require_dialect(engine.dialect.name)
    if engine not in _names:
        _names[engine] = _name_of(engine.url)
    return Database(_names[engine], partial(_connect, engine))


def _name_of(url: URL) -> str:
    host = url.host and url.host.rpartition("@")[2]  # of a password with an "@"
    # The query may contain a password too, which `hide_password` does not cover.
    return url.set(host=host, query={}).render_as_string(hide_password=True)


def _connect(engine: Engine) -> Link:
    """Connect as the engine does, but outside its pool, which belongs to the application's loop."""
    with ExitStack() as stack:
        loop = asyncio.new_event_loop() if engine.dialect.is_async else None
        if loop is not None:
            stack.callback(loop.close)

        def run(function: Callable[..., Any], *args: Any) -> Any:
            if loop is None:
                return function(*args)
            # SQLAlchemy's blocking interface can drive an async driver only inside its own
            # greenlet.
            complete = partial(loop.run_until_complete, greenlet_spawn(function, *args))
            if current_loop() is None:
                return complete()
            with ThreadPoolExecutor(1) as thread:  # a thread runs one loop at a time
                return thread.submit(complete).result()

        pool = engine.pool
        if not isinstance(pool, StaticPool | SingletonThreadPool):  # these are in-memory databases
            pool = pool.recreate()
            stack.callback(run, pool.dispose)
        connection = run(Connection, engine, run(pool.connect))
        stack.callback(run, connection.close)

        def execute_and_commit(sql: str, parameters: Sequence[Any]) -> list[Any]:
            with connection.begin():
                return _execute(connection, sql, parameters)

        if engine.dialect.name == "sqlite":
            return Link("sqlite", partial(run, execute_and_commit), stack.pop_all().close)
        run(partial(connection.execution_options, isolation_level="AUTOCOMMIT"))
        driver = connection.connection.driver_connection
        if engine.dialect.driver == "asyncpg":
            execute = partial(run, _execute_asyncpg, driver)
            return postgresql_link(execute, stack.pop_all().close, driver, needs_transaction=True)
        return postgresql_link(partial(run, _execute, connection), stack.pop_all().close, driver)


def _execute(connection: Connection, sql: str, parameters: Sequence[Any]) -> list[Any]:
    result = connection.execute(
        _text(sql), {f"p{n}": value for n, value in enumerate(parameters, 1)}
    )
    return list(result) if result.returns_rows else []


def _execute_borrowed(sql: str, parameters: Sequence[Any], connection: Connection) -> list[Any]:
    """SQLAlchemy reads no result in psycopg's pipeline mode, so the driver does that itself."""
    driver = connection.connection.driver_connection
    if not getattr(getattr(driver, "pgconn", None), "pipeline_status", 0):
        return _execute(connection, sql, parameters)
    if not connection.in_transaction():
        connection.begin()  # as any statement would, or `commit` does nothing
    borrowed = adapters.borrow(driver)
    running = borrowed.execute(sql, parameters)
    return await_only(running) if borrowed.is_async else run_sync(running)


def _execute_asyncpg(driver: Any, sql: str, parameters: Sequence[Any]) -> list[Any]:
    """Use an unnamed statement. SQLAlchemy would name it, and expect it to exist the next time."""
    if not (parameters or returns_rows(sql)):
        await_only(driver.execute(sql))
        return []
    statement = await_only(driver.prepare(_numbered(sql, "$"), name=""))
    return list(map(tuple, await_only(statement.fetch(*parameters))))


@lru_cache(maxsize=8)
def _text(sql: str) -> TextClause:
    return text(_numbered(sql, ":p"))


def _numbered(sql: str, prefix: str) -> str:
    numbers = itertools.count(1)
    return re.sub(r"\?", lambda _: f"{prefix}{next(numbers)}", sql)
