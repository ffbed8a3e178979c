"""Fencing for SQLite (`sqlite3`): the marker row and your writes share one transaction.

The marker tables must be in the same database file as your own, so that one transaction covers
both.

A block must leave commit and rollback to `fenced` or `once`, which also rules out ``with
connection:`` and `executescript` inside it. Both enforce that through the connection's trace
callback, so they remove any callback that you have set.
"""

import sqlite3
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from timeball.client.fencing.stale import StaleToken, check

TABLES = (
    """
    CREATE TABLE IF NOT EXISTS timeball_fences (
        resource TEXT PRIMARY KEY,
        token INTEGER NOT NULL,
        at INTEGER NOT NULL DEFAULT (CAST(strftime('%s', 'now') AS INTEGER))
    )
    """,
    """
    CREATE TABLE IF NOT EXISTS timeball_effects (
        key TEXT PRIMARY KEY,
        at INTEGER NOT NULL DEFAULT (CAST(strftime('%s', 'now') AS INTEGER))
    )
    """,
    """
    CREATE TABLE IF NOT EXISTS timeball_transactions (
        key TEXT PRIMARY KEY,
        token INTEGER NOT NULL,
        state TEXT NOT NULL,
        call_hash INTEGER NOT NULL,
        value BLOB,
        at INTEGER NOT NULL DEFAULT (CAST(strftime('%s', 'now') AS INTEGER))
    )
    """,
)
"""The statements that create the tables, for use in a migration. `at` is in epoch seconds."""

# An equal token passes, so a lease can write repeatedly. Each write renews `at` for `forget`.
_FENCE = """
    INSERT INTO timeball_fences (resource, token) VALUES (?, ?)
    ON CONFLICT (resource) DO UPDATE SET token = excluded.token, at = excluded.at
    WHERE timeball_fences.token <= excluded.token
"""
_NEWER = "SELECT 1 FROM timeball_fences WHERE resource = ? AND token > ?"
_ONCE = "INSERT INTO timeball_effects (key) VALUES (?) ON CONFLICT (key) DO NOTHING"
_FORGET = (
    "DELETE FROM timeball_fences WHERE at < CAST(strftime('%s', 'now') AS INTEGER) - ?",
    "DELETE FROM timeball_effects WHERE at < CAST(strftime('%s', 'now') AS INTEGER) - ?",
    "DELETE FROM timeball_transactions WHERE at < CAST(strftime('%s', 'now') AS INTEGER) - ?",
)
_HAS_TRANSACTIONS = "SELECT 1 FROM sqlite_master WHERE name = 'timeball_transactions'"
"""The table of `run.transaction` is optional."""


def create_tables(connection: sqlite3.Connection) -> None:
    """Create the marker tables if they do not exist. Safe to call concurrently."""
    with _transaction(connection):
        for statement in TABLES:
            connection.execute(statement)


@contextmanager
def fenced(connection: sqlite3.Connection, resource: str, token: int) -> Iterator[None]:
    """Run a block in a transaction that commits only if `token` is the newest for `resource`.

    The same token may write any number of times. Other writers to the database wait until the block
    ends.

    Raises:
        StaleToken: A newer token has written to the resource. The block does not run.
        ValueError: A transaction is already open.
        RuntimeError: The block ended the transaction itself, so its later writes were rejected. If
            a newer token has written since, `StaleToken` is raised instead.
    """
    try:
        with _transaction(connection):
            check(connection.execute(_FENCE, (resource, token)).rowcount, resource, token)
            # An early commit is still fenced, so it may pass. Only the writes after it are not.
            with _guard(connection, resource, may_commit=True):
                yield
    # The lock was lost with the transaction.
    # If a newer holder has written since, that matters more to the caller than the mistake.
    except _TransactionEnded as ended:
        with suppress(sqlite3.OperationalError):  # interrupted as well, if a cursor is still open
            if connection.execute(_NEWER, (resource, token)).fetchall():
                raise StaleToken(resource, token) from ended
        raise


@contextmanager
def once(connection: sqlite3.Connection, key: str) -> Iterator[bool]:
    """Run a block in a transaction, yielding True only if none has committed for `key` before.

    The block's writes commit together with the marker; if the block raises, neither does. Pass an
    execution's `idempotency_key` to apply a side effect once across all its attempts.

    If the block commits or rolls back, nothing is kept and this raises RuntimeError: an early
    commit would mark the side effect as done before it is.
    """
    with _transaction(connection):
        first = connection.execute(_ONCE, (key,)).rowcount == 1
        with _guard(connection, key, may_commit=False):
            yield first


def forget(connection: sqlite3.Connection, *, older_than_s: int) -> int:
    """Delete markers older than `older_than_s` seconds, and return how many were deleted.

    A deleted marker protects nothing. Choose an age longer than any worker could be delayed and any
    dead letter could wait for a replay.
    """
    with _transaction(connection):
        statements = _FORGET if connection.execute(_HAS_TRANSACTIONS).fetchall() else _FORGET[:-1]
        return sum(connection.execute(sql, (older_than_s,)).rowcount for sql in statements)


class _TransactionEnded(RuntimeError):
    def __init__(self, name: str) -> None:
        super().__init__(
            f"{name}: the block committed or rolled back, so its writes after that are not fenced "
            "and were refused; remove commit(), rollback(), executescript() and "
            "`with connection:` from the block"
        )


@contextmanager
def _guard(connection: sqlite3.Connection, name: str, *, may_commit: bool) -> Iterator[None]:
    """Abort every statement that could write outside the transaction that holds the mark.

    `sqlite3` has no commit hook, and its authorizer does not see cached statements. The trace
    callback runs as each statement starts, and `interrupt` stops it before it changes anything.
    """
    refused = False

    def on_statement(sql: str) -> None:
        nonlocal refused
        if connection.in_transaction:
            allowed = may_commit or not _starts_with(sql, "COMMIT", "END")
        else:
            # Outside the transaction the lock is gone, so any write, or a new
            # BEGIN, would be unfenced.
            allowed = _starts_with(sql, "SELECT")
        if not allowed:
            refused = True
            connection.interrupt()

    connection.set_trace_callback(on_statement)
    try:
        yield
    except sqlite3.OperationalError as error:
        if refused:
            raise _TransactionEnded(name) from error
        raise
    finally:
        connection.set_trace_callback(None)
    # The block may have swallowed the error of an interrupted statement.
    if refused or not connection.in_transaction:
        raise _TransactionEnded(name)


def _starts_with(sql: str, *keywords: str) -> bool:
    return sql.lstrip()[:6].upper().startswith(keywords)


@contextmanager
def _transaction(connection: sqlite3.Connection) -> Iterator[None]:
    """One transaction, whatever the connection's `isolation_level` or `autocommit`."""
    if connection.in_transaction:
        raise ValueError(
            "a transaction is open on this connection: commit or roll back first "
            "(a connection with autocommit=False always has one: use another mode)"
        )
    # This takes the write lock at once. SQL is used because `commit()` does nothing with
    # `autocommit=True`.
    connection.execute("BEGIN IMMEDIATE")
    try:
        yield
        connection.execute("COMMIT")
    except BaseException:
        # SQLite rolls back by itself after some errors, and a further ROLLBACK would raise.
        if connection.in_transaction:
            connection.execute("ROLLBACK")
        raise
