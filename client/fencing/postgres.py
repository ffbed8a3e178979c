"""Fencing for PostgreSQL: the marker row and your writes share one transaction.

Written for psycopg 3; use `fenced_async` and `once_async` with its asynchronous connections. Any
DB-API driver with ``%s`` parameters and an accurate `rowcount` works. You choose the isolation
level: above READ COMMITTED, a concurrent holder gets the driver's serialization error instead of
`StaleToken`. Nothing is written in either case.

A connection has one transaction, so each concurrent block needs its own connection. Blocks may be
nested. A block must leave commit and rollback to `fenced` or `once`, and catch a database error
only outside a savepoint of its own (``with connection.transaction():``). Each of these mistakes
raises an exception.

A commit by SQL, or with another driver than psycopg, is noticed only at the end of the block, and
what it has committed stays. In pipeline mode, any error may surface that late. Statements that
another thread runs outside any block are not noticed, and join the open block's transaction. Nested
blocks commit when the outer one ends.
"""

import asyncio
import threading
from collections.abc import AsyncIterator, Awaitable, Iterator
from contextlib import AbstractContextManager, asynccontextmanager, contextmanager, nullcontext
from typing import Any, LiteralString, Protocol

from timeball.client.fencing.stale import check
from timeball.client.runtime.sqlstate import sqlstate_of

TABLES: tuple[LiteralString, ...] = (
    """
    CREATE TABLE IF NOT EXISTS timeball_fences (
        resource text PRIMARY KEY,
        token bigint NOT NULL,
        at timestamptz NOT NULL DEFAULT now()
    )
    """,
    """
    CREATE TABLE IF NOT EXISTS timeball_effects (
        key text PRIMARY KEY,
        at timestamptz NOT NULL DEFAULT now()
    )
    """,
    """
    CREATE TABLE IF NOT EXISTS timeball_transactions (
        key text PRIMARY KEY,
        token bigint NOT NULL,
        state text NOT NULL,
        call_hash bigint NOT NULL,
        value bytea,
        at timestamptz NOT NULL DEFAULT now()
    )
    """,
)
"""The statements that create the tables, for use in a migration."""

_CREATE: LiteralString = f"""
    DO $$ BEGIN
    PERFORM pg_advisory_xact_lock(hashtext('timeball.client.fencing.create_tables'));
    {";".join(TABLES)};
    END $$
"""
"""IF NOT EXISTS alone fails when two create the same table at the same moment. As one statement,
this holds its lock in autocommit mode too."""
# An equal token passes, so a lease can write repeatedly. Each write renews `at` for `forget`.
_FENCE: LiteralString = """
    INSERT INTO timeball_fences AS fence (resource, token) VALUES (%s, %s)
    ON CONFLICT (resource) DO UPDATE SET token = excluded.token, at = excluded.at
    WHERE fence.token <= excluded.token
    RETURNING 1
"""
_ONCE: LiteralString = """
    INSERT INTO timeball_effects (key) VALUES (%s) ON CONFLICT (key) DO NOTHING RETURNING 1
"""
_FORGET: tuple[LiteralString, ...] = (
    "DELETE FROM timeball_fences WHERE at < now() - %s * interval '1 second'",
    "DELETE FROM timeball_effects WHERE at < now() - %s * interval '1 second'",
    "DELETE FROM timeball_transactions WHERE at < now() - %s * interval '1 second'",
)
_HAS_TRANSACTIONS: LiteralString = "SELECT 1 WHERE to_regclass('timeball_transactions') IS NOT NULL"
"""The table of `run.transaction` is optional."""
_SAVEPOINT: LiteralString = "SAVEPOINT timeball_block"
_RELEASE: LiteralString = "RELEASE SAVEPOINT timeball_block"
"""Fails unless the transaction that holds the mark is still open and has not failed. COMMIT does
not: it turns into ROLLBACK without an error."""
_UNDO: LiteralString = "ROLLBACK TO SAVEPOINT timeball_block"
_ENDED = "the block committed or rolled back; leave both to `fenced` or `once`"
_MISTAKES = {
    "25P02": (
        "the block caught a database error, which had aborted the transaction, so nothing was "
        "written; let the error propagate, or put that statement in a savepoint "
        "(`with connection.transaction():`)"
    ),
    "25P01": _ENDED,
    "3B001": _ENDED,
}
"""What a failure of `_RELEASE` means, by SQLSTATE."""

_owners: dict[int, object] = {}
"""The task or thread that has a block open, by the id of the connection."""


class Cursor(Protocol):
    """The part of a DB-API cursor that this module uses."""

    @property
    def rowcount(self) -> int: ...
    def execute(self, query: LiteralString, params: Any = ..., /) -> object: ...


class Connection(Protocol):
    """The part of a DB-API connection that this module uses."""

    @property
    def autocommit(self) -> bool: ...
    def cursor(self) -> Any: ...
    def commit(self) -> None: ...
    def rollback(self) -> None: ...


class AsyncConnection(Protocol):
    """The part of a `psycopg.AsyncConnection` that this module uses."""

    @property
    def autocommit(self) -> bool: ...
    def cursor(self) -> Any: ...
    def commit(self) -> Awaitable[None]: ...
    def rollback(self) -> Awaitable[None]: ...


def create_tables(connection: Connection) -> None:
    """Create the marker tables if they do not exist. Safe to call concurrently."""
    with _upkeep(connection, "create_tables") as cursor:
        cursor.execute(_CREATE)


def hold(cursor: Cursor, resource: str, token: int) -> None:
    """Fence `resource` with `token` in the cursor's current transaction.

    Use this if you manage the transaction yourself; your writes must be in the same one. Other
    holders of the resource wait until it ends. Raises `StaleToken` if a newer token has written to
    the resource.
    """
    cursor.execute(_FENCE, (resource, token))
    check(_changed(cursor), resource, token)


@contextmanager
def fenced(connection: Connection, resource: str, token: int) -> Iterator[None]:
    """Run a block in a transaction that commits only if `token` is the newest for `resource`.

    The same token may write any number of times. Other holders of the resource wait until the block
    ends. Uncommitted writes from before the block commit or roll back with it.

    Raises:
        StaleToken: A newer token has written to the resource. The block does not run.
        ValueError: The connection is in autocommit mode; use `hold`.
    """
    with _transaction(connection, resource) as cursor:
        hold(cursor, resource, token)
        yield


@contextmanager
def once(connection: Connection, key: str) -> Iterator[bool]:
    """Run a block in a transaction, yielding True only if none has committed for `key` before.

    The block's writes commit together with the marker; if the block raises, neither does. A
    concurrent block with the same key waits. Pass an execution's `idempotency_key` to apply a side
    effect once across all its attempts.
    """
    with _transaction(connection, key) as cursor:
        cursor.execute(_ONCE, (key,))
        yield _changed(cursor) == 1


@asynccontextmanager
async def fenced_async(
    connection: AsyncConnection, resource: str, token: int
) -> AsyncIterator[None]:
    """Like `fenced`, for an asynchronous connection."""
    async with _transaction_async(connection, resource) as cursor:
        await cursor.execute(_FENCE, (resource, token))
        check(await _changed_async(cursor), resource, token)
        yield


@asynccontextmanager
async def once_async(connection: AsyncConnection, key: str) -> AsyncIterator[bool]:
    """Like `once`, for an asynchronous connection."""
    async with _transaction_async(connection, key) as cursor:
        await cursor.execute(_ONCE, (key,))
        yield await _changed_async(cursor) == 1


def forget(connection: Connection, *, older_than_s: int) -> int:
    """Delete markers older than `older_than_s` seconds, and return how many were deleted.

    A deleted marker protects nothing. Choose an age longer than any worker could be delayed and any
    dead letter could wait for a replay.
    """
    with _upkeep(connection, "forget") as lookup:
        lookup.execute(_HAS_TRANSACTIONS)
        statements = _FORGET if lookup.fetchall() else _FORGET[:-1]
        # Each statement has its own cursor, because the counts are read only after the block.
        cursors = [connection.cursor() for _ in statements]
        for cursor, statement in zip(cursors, statements, strict=True):
            cursor.execute(statement, (older_than_s,))
    return sum(cursor.rowcount for cursor in cursors)  # in pipeline mode, known only now


def _changed(cursor: Any) -> int:
    """Return how many rows a mark changed. In pipeline mode only a fetch waits for that."""
    return int(cursor.rowcount) if cursor.rowcount >= 0 else len(cursor.fetchall())


async def _changed_async(cursor: Any) -> int:
    return int(cursor.rowcount) if cursor.rowcount >= 0 else len(await cursor.fetchall())


def _upkeep(connection: Connection, name: str) -> AbstractContextManager[Any]:
    """Return a block for statements that need not share a transaction, but must be committed."""
    if connection.autocommit:
        return nullcontext(connection.cursor())
    return _transaction(connection, name)


@contextmanager
def _transaction(connection: Connection, name: str) -> Iterator[Any]:
    with _exclusive(connection, name) as outermost:
        cursor = connection.cursor()
        try:
            with _no_commit(connection) if outermost else nullcontext():
                # The savepoint marks this transaction, so that `_RELEASE` notices
                # if the block has ended it.
                cursor.execute(_SAVEPOINT)
                yield cursor
                with _explained(name):
                    cursor.execute(_RELEASE)
        except BaseException:
            if outermost:
                connection.rollback()
            # A nested block undoes only its own writes.
            # ROLLBACK TO keeps the savepoint, which would hide the outer block's of the same name.
            else:
                cursor.execute(_UNDO)
                cursor.execute(_RELEASE)
            raise
        if outermost:
            connection.commit()


@asynccontextmanager
async def _transaction_async(connection: AsyncConnection, name: str) -> AsyncIterator[Any]:
    with _exclusive(connection, name) as outermost:
        cursor = connection.cursor()
        try:
            async with _no_commit(connection) if outermost else nullcontext():
                await cursor.execute(_SAVEPOINT)
                yield cursor
                with _explained(name):
                    await cursor.execute(_RELEASE)
        except BaseException:
            if outermost:
                await connection.rollback()
            else:
                await cursor.execute(_UNDO)
                await cursor.execute(_RELEASE)
            raise
        if outermost:
            await connection.commit()


def _no_commit(connection: Connection | AsyncConnection) -> Any:
    """Return psycopg's transaction block, in which `commit` and `rollback` raise, if there is one.

    With another driver, `_RELEASE` detects them when the block ends.
    """
    return getattr(connection, "transaction", nullcontext)()


@contextmanager
def _exclusive(connection: Connection | AsyncConnection, name: str) -> Iterator[bool]:
    """Reserve a connection for this task or thread; yield whether this is its outermost block."""
    if connection.autocommit:
        raise ValueError(
            "the connection is in autocommit mode, so the marker and your write would not share a "
            "transaction: begin one yourself and call hold(cursor, …) in it"
        )
    try:
        task = asyncio.current_task()
    except RuntimeError:  # no event loop
        task = None
    me = (threading.get_ident(), task)
    # `setdefault` checks and reserves in one step, so two threads cannot both become the owner.
    owner = _owners.setdefault(id(connection), me)
    # The tuple of a nested block equals its owner's, but only the outermost one's is identical.
    if owner != me:
        raise RuntimeError(
            f"{name}: another task or thread has a block open on this connection, and both would "
            "share one transaction; give each concurrent handler its own connection"
        )
    try:
        yield owner is me
    finally:
        if owner is me:
            del _owners[id(connection)]


@contextmanager
def _explained(name: str) -> Iterator[None]:
    try:
        yield
    except Exception as error:
        mistake = _MISTAKES.get(sqlstate_of(error))
        if mistake is None:
            raise
        raise RuntimeError(f"{name}: {mistake}") from error
