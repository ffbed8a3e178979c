"""The adapter for the standard library's `sqlite3`."""

import os
import sqlite3
from collections.abc import Sequence
from contextlib import closing
from functools import lru_cache
from pathlib import Path
from typing import Any

from timeball.client.outbox.adapters.base import Borrowed, Database, Link


# It needs no `driver`, because a writer sends its own rows at the commit only with PostgreSQL.
class _Connection(Borrowed):
    def __init__(self, connection: sqlite3.Connection) -> None:
        self._connection = connection

    async def describe(self) -> tuple[str, Database]:
        path = os.fsdecode(_execute(self._connection, "PRAGMA database_list")[0][2])
        return "sqlite", _database_at(path)

    async def execute(self, sql: str, parameters: Sequence[Any] = ()) -> list[Any]:
        return _execute(self._connection, sql, parameters)


def borrow(connection: object) -> Borrowed | None:
    """Wrap a connection."""
    return _Connection(connection) if isinstance(connection, sqlite3.Connection) else None


def database(path: str | os.PathLike[str]) -> Database:
    """Describe a database file."""
    if os.fspath(path) in ("", ":memory:"):
        raise ValueError("no worker can read an in-memory database: keep the outbox in a file")
    # Connections are opened later, when the working directory may have changed.
    absolute = Path(path).absolute()
    return Database(str(absolute), lambda: adopt(sqlite3.connect(absolute)))


_database_at = lru_cache(database)
"""For the absolute paths that SQLite reports. Parsing one would be a tenth of an enqueue."""


def adopt(connection: sqlite3.Connection) -> Link:
    """Take over a new connection."""

    def execute(sql: str, parameters: Sequence[Any]) -> list[Any]:
        with connection:
            return _execute(connection, sql, parameters)

    return Link("sqlite", execute, connection.close)


def _execute(connection: sqlite3.Connection, sql: str, parameters: Sequence[Any] = ()) -> list[Any]:
    with closing(connection.cursor()) as cursor:
        # A cursor inherits the application's row factory, and the callers need tuples.
        cursor.row_factory = None
        return cursor.execute(sql, parameters).fetchall()
