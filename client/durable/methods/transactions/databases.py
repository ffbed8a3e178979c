"""Opens a connection to the user's database and begins a transaction, with each library.

The outbox's adapters run the statements. With a blocking library no coroutine here suspends.
"""

import inspect
import sqlite3
import threading
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import AsyncExitStack, closing, contextmanager
from typing import Any, NamedTuple

from timeball.client.durable.errors import CheckpointError, CheckpointTypeError
from timeball.client.outbox.adapters import Borrowed, borrow
from timeball.client.runtime import django_project

_EXPECTED = (
    "run.transaction opens its own connection to PostgreSQL or SQLite, so it takes a SQLAlchemy "
    "engine, sessionmaker or scoped session, a psycopg pool, a function that connects, or a Django "
    "alias"
)
_NESTED = "run.transaction must commit by itself, but its connection is in a transaction already"
MIXED = (
    "run.transaction needs an `async def` function for an async database, and a plain function "
    "for a blocking one"
)
_creating_session = threading.Lock()


class Transaction(NamedTuple):
    """An open transaction: what the user's function gets, and how to run a statement in it."""

    connection: Any
    execute: Callable[[str, Sequence[Any]], Awaitable[list[Any]]]


async def begin(database: Any, is_async: bool, stack: AsyncExitStack) -> Transaction:
    """Begin a transaction. The stack commits it or rolls it back, and releases its connection."""
    if isinstance(database, str) and _is_django_alias(database):
        return await _begin_django(database, stack)
    # The libraries are optional, so attributes identify them. These are a scoped session's.
    if hasattr(database, "session_factory") and hasattr(database, "registry"):
        return await _begin_scoped(database, is_async, stack)
    if not hasattr(database, "rollback"):  # a connection may be in use by other tasks
        # A SQLAlchemy engine has a dialect, and a psycopg pool has `getconn`.
        if hasattr(database, "dialect"):
            return await _begin(database.connect, is_async, stack)
        if hasattr(database, "getconn") and hasattr(database, "connection"):
            return await _begin(database.connection, is_async, stack)
        if callable(database):
            return await _begin(database, is_async, stack)
    # A string is not shown, because a URL may have a password.
    got = "a string that is no alias" if isinstance(database, str) else type(database).__name__
    raise CheckpointTypeError(f"{_EXPECTED}; got {got}")


async def _begin(connect: Callable[[], Any], is_async: bool, stack: AsyncExitStack) -> Transaction:
    async def enter(manager: Any) -> Any:
        if hasattr(manager, "__aenter__"):
            if is_async:
                return await stack.enter_async_context(manager)
        elif hasattr(manager, "__enter__"):
            entered = stack.enter_context(manager)  # in any case, so that it is closed
            if not is_async:
                return entered
        else:
            raise CheckpointTypeError(f"{_EXPECTED}; it has returned {type(manager).__name__}")
        raise CheckpointTypeError(MIXED)

    if inspect.iscoroutine(opened := connect()):
        if not is_async:
            opened.close()
            raise CheckpointTypeError(MIXED)
        opened = await opened
    if isinstance(opened, sqlite3.Connection):  # its own `with` does not close it
        connection: Any = stack.enter_context(closing(opened))
    else:
        connection = await enter(opened)
    try:
        borrowed = borrow(connection)
    except TypeError:
        got = f"{type(connection).__module__}.{type(connection).__name__}"
        raise CheckpointTypeError(f"{_EXPECTED}; it has returned {got}") from None
    # SQLAlchemy's connections and sessions have `begin`. The last case is psycopg's.
    if hasattr(connection, "begin"):
        if connection.in_transaction():
            raise CheckpointError(f"{_NESTED}; pass the engine or the sessionmaker itself")
        await enter(connection.begin())
        await _prepare_sqlalchemy(borrowed)
    elif isinstance(connection, sqlite3.Connection):
        await enter(_sqlite_transaction(connection))
    else:
        # After a statement such as SET, psycopg's block would only be a savepoint.
        if is_async:
            await connection.commit()
        else:
            connection.commit()
        await enter(connection.transaction())
    return Transaction(connection, borrowed.execute)


async def _begin_scoped(scoped: Any, is_async: bool, stack: AsyncExitStack) -> Transaction:
    """Use the scope's own session, which the function may also reach through its models."""
    if borrow(scoped).is_async != is_async:
        raise CheckpointTypeError(MIXED)

    async def call(method: Callable[[], Any]) -> None:
        if is_async:
            await method()
        else:
            method()

    # In Flask, the threads of a task's concurrent calls have the same scope.
    with _creating_session:
        is_new = not scoped.registry.has()
        session = scoped()
        turn = session.info.setdefault(__name__, threading.RLock())
    # A session is not thread-safe, so those calls take turns until the stack has committed.
    stack.enter_context(turn)
    if is_new and is_async:  # its scope may be the asyncio task of this call, which now ends
        stack.push_async_callback(scoped.remove)
    if (earlier := getattr(session, "sync_session", session).get_transaction()) is not None:
        if earlier.origin.name != "AUTOBEGIN" or session.in_nested_transaction():
            raise CheckpointError(f"{_NESTED}; call it outside session.begin()")
        try:  # any query of the task has begun one
            await call(session.commit)
        except Exception:
            await call(session.rollback)
            raise
    block = session.begin()
    if is_async:
        await stack.enter_async_context(block)
    else:
        stack.enter_context(block)
    borrowed = borrow(session)
    await _prepare_sqlalchemy(borrowed)
    return Transaction(session, borrowed.execute)


async def _prepare_sqlalchemy(borrowed: Borrowed) -> None:
    from sqlalchemy.exc import UnboundExecutionError

    try:
        dialect, _ = await borrowed.describe()
    except UnboundExecutionError:
        raise CheckpointTypeError(
            "run.transaction commits to one database, but this session has no default engine. "
            "`binds=` alone names none: use sessionmaker(bind=engine) for the one that it writes to"
        ) from None
    except ValueError:
        raise CheckpointTypeError(f"{_EXPECTED}; this engine has another dialect") from None
    driver = await borrowed.driver()
    if getattr(driver, "autocommit", None) is True:
        # The call's row and the function's writes would not commit together.
        raise CheckpointError("run.transaction needs an engine that is not in autocommit mode")
    if dialect == "sqlite" and not driver.in_transaction:  # the driver begins only at a write
        await borrowed.execute("BEGIN IMMEDIATE")


@contextmanager
def _sqlite_transaction(connection: sqlite3.Connection) -> Iterator[None]:
    """With `autocommit=False` a transaction is always open, and with True `commit` does nothing."""
    if not connection.in_transaction:
        connection.execute("BEGIN IMMEDIATE")
    try:
        yield
        connection.execute("COMMIT")
    finally:
        if connection.in_transaction:
            connection.execute("ROLLBACK")


def _is_django_alias(name: str) -> bool:
    if not django_project.is_ready():
        return False
    from django.db import connections

    return name in connections


async def _begin_django(alias: str, stack: AsyncExitStack) -> Transaction:
    from django.db import connections, transaction

    from timeball.client.outbox.adapters.django import is_in_atomic, shared

    connection = connections[alias]
    if connection.vendor not in ("postgresql", "sqlite"):
        raise CheckpointTypeError(f"{_EXPECTED}; database {alias!r} is {connection.vendor}")
    # The block of a Django `TestCase` is allowed, although it turns autocommit off.
    if is_in_atomic(connection) or not (connection.in_atomic_block or connection.get_autocommit()):
        raise CheckpointError(f"{_NESTED}; call it outside atomic(), with autocommit on")
    stack.enter_context(transaction.atomic(alias))

    async def execute(sql: str, parameters: Sequence[Any]) -> list[Any]:
        return shared(alias).execute(sql, parameters)

    return Transaction(connection, execute)
