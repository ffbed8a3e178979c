"""What an adapter provides: the application's connection, and connections of the outbox's own."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, Protocol

_ACTIVE = 1
_IN_TRANSACTION = 2
"""Values of libpq's `PQtransactionStatus`."""


class Link:
    """A connection that commits each statement."""

    def __init__(
        self, dialect: str, execute: Callable[..., list[Any]], close: Callable[[], Any]
    ) -> None:
        self.dialect = dialect
        self._execute = execute
        self.close = close

    def execute(self, sql: str, parameters: Sequence[Any] = ()) -> list[Any]:
        """Run a statement and return its rows."""
        return self._execute(sql, parameters)


def returns_rows(sql: str) -> bool:
    """Whether a statement of the outbox has a result. A cursor in pipeline mode cannot tell."""
    return sql.startswith("SELECT") or " RETURNING " in sql


def postgresql_link(
    execute: Callable[..., list[Any]],
    close: Callable[[], Any],
    driver: Any,
    *,
    needs_transaction: bool = False,
) -> Link:
    """Take over a new connection in autocommit mode. `driver` is the DB-API connection under it.

    It leaves nothing in the server's session, which a pooler may pass on: no prepared statement
    and no setting. It works at read committed whatever the default is, because a serializable
    read of the pending rows would make the application's transactions fail.

    `needs_transaction` is for a driver that prepares and runs a statement in two round trips.
    Outside a transaction, a pooler may send them to different sessions.
    """

    def at_read_committed(sql: str, parameters: Sequence[Any]) -> list[Any]:
        execute("BEGIN ISOLATION LEVEL READ COMMITTED", ())
        if not sql.startswith("SELECT"):  # a process that freezes must not keep its locks
            execute("SET LOCAL idle_in_transaction_session_timeout = '3s'", ())
        # An error needs no rollback, because every user of a link closes it after one.
        rows = execute(sql, parameters)
        execute("COMMIT", ())
        return rows

    if needs_transaction:
        return Link("postgresql", at_read_committed, close)
    if hasattr(driver, "prepare_threshold"):
        driver.prepare_threshold = None
    try:
        [(level,)] = execute("SELECT current_setting('transaction_isolation')", ())
    except BaseException:
        close()
        raise
    return Link("postgresql", execute if level == "read committed" else at_read_committed, close)


def in_transaction(driver: Any) -> bool:
    """Whether a connection of psycopg or asyncpg has a transaction. No I/O; from any thread."""
    if hasattr(driver, "is_in_transaction"):
        return not driver.is_closed() and bool(driver.is_in_transaction())
    status = getattr(getattr(driver, "info", None), "transaction_status", None)
    # A running statement may be the commit. `own_rows` must wait for its end before it reads the
    # rows.
    return status in (_ACTIVE, _IN_TRANSACTION)


class Engine(Protocol):
    """An `Engine` or `AsyncEngine` of SQLAlchemy, which need not be installed."""

    @property
    def url(self) -> Any:
        """The database's URL."""


@dataclass(frozen=True)
class Database:
    """A database's name for messages, which has no password, and how to connect to it."""

    name: str
    connect: Callable[[], Link] = field(repr=False)
    in_test_thread: Callable[..., Awaitable[Any]] = asyncio.to_thread
    """Calls a function in a thread that sees the rows of the running test."""


class Borrowed:
    """The application's connection, which is never committed, rolled back or closed here.

    Each method is a coroutine. It never suspends unless `is_async`.
    """

    is_async = False
    wrapper: object = None
    """The proxy through which the connection was found. It may lead to another one next time."""

    async def describe(self) -> tuple[str, Database]:
        raise NotImplementedError

    async def execute(self, sql: str, parameters: Sequence[Any] = ()) -> list[Any]:
        """Run a statement and return its rows."""
        raise NotImplementedError

    async def driver(self) -> Any:
        """Return the DB-API connection that the last statement ran on, for `in_transaction`."""
        raise NotImplementedError

    def for_async_caller(self) -> Borrowed:
        """Return the form that `aenqueue` uses."""
        return self

    async def note_test_rows(self, databases: Sequence[Database], keys: Sequence[str]) -> None:
        """In a test, call this after an insert that is meant for one of `databases`."""

    async def relay_at_commit(self, relay: Callable[[Link], object]) -> bool:  # noqa: ARG002
        """In a test, which has no worker: call `relay` after the commit. False if it cannot."""
        return False
