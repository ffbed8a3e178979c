"""The adapter for psycopg 3, blocking and async."""

import re
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary

import psycopg
from psycopg.conninfo import conninfo_to_dict
from psycopg.rows import tuple_row

from timeball.client.outbox.adapters.base import (
    Borrowed,
    Database,
    Link,
    postgresql_link,
    returns_rows,
)

_DEFAULTS = {"connect_timeout": 10, "keepalives_idle": 10, "tcp_user_timeout": 30_000}
"""A relay must notice a server that has vanished without closing the connection."""
_databases: WeakKeyDictionary[Any, Database] = WeakKeyDictionary()


class _Connection(Borrowed):
    def __init__(self, connection: psycopg.Connection[Any] | psycopg.AsyncConnection[Any]) -> None:
        self._connection = connection
        self.is_async = isinstance(connection, psycopg.AsyncConnection)

    async def describe(self) -> tuple[str, Database]:
        if self._connection not in _databases:
            info = self._connection.info
            # `dsn` leaves the password out, and the outbox's own connections need it.
            _databases[self._connection] = database(info.dsn, password=info.password or None)
        return "postgresql", _databases[self._connection]

    async def execute(self, sql: str, parameters: Sequence[Any] = ()) -> list[Any]:
        if isinstance(self._connection, psycopg.Connection):
            return _execute(self._connection, sql, parameters)
        async with psycopg.AsyncCursor(self._connection, row_factory=tuple_row) as cursor:
            await cursor.execute(sql.replace("?", "%s"), parameters, prepare=False)
            return await cursor.fetchall() if returns_rows(sql) else []

    async def driver(self) -> Any:
        return self._connection


def borrow(connection: object) -> Borrowed | None:
    """Wrap a connection."""
    if isinstance(connection, psycopg.Connection | psycopg.AsyncConnection):
        return _Connection(connection)
    return None


def database(conninfo: str, **more: Any) -> Database:
    """Describe the database at a URL or connection string. Raises ValueError."""
    given: dict[str, Any] = _DEFAULTS | _parse(conninfo, **more)
    host = given.get("host") or given.get("hostaddr") or given.get("service", "")
    name = f"{host}:{given.get('port', 5432)}/{given.get('dbname', '')}"
    return Database(name, lambda: adopt(psycopg.connect(**given)))


def _parse(conninfo: str, **more: Any) -> dict[str, Any]:
    """No error quotes the text, as libpq's do: any part of a malformed one may be the password."""
    with suppress(psycopg.Error):
        given = conninfo_to_dict(conninfo, **more)
        host = str(given.get("host", ""))
        port = str(given.get("port", ""))
        # A password with an unescaped "@" or "/" ends up in the host or the port, which the
        # database's name would then show in logs.
        if not re.match(r"[^/@][^/,]*@", host) and re.fullmatch(r"[\d,\s]*", port):
            return given
    raise ValueError(
        "the outbox's PostgreSQL URL or connection string is malformed: check its keywords, and "
        "percent-encode or quote a password that has special characters"
    )


def adopt(connection: psycopg.Connection[Any]) -> Link:
    """Take over a new connection."""
    # psycopg refuses to change `autocommit` in a transaction, which its creator may have begun.
    connection.commit()
    connection.autocommit = True
    return postgresql_link(partial(_execute, connection), connection.close, connection)


def _execute(connection: psycopg.Connection[Any], sql: str, parameters: Sequence[Any]) -> list[Any]:
    # Not `connection.cursor()`, whose class may expect other placeholders.
    with psycopg.Cursor(connection, row_factory=tuple_row) as cursor:
        # A pooler such as PgBouncer may pass the session on, so no statement is prepared.
        cursor.execute(sql.replace("?", "%s"), parameters, prepare=False)
        return cursor.fetchall() if returns_rows(sql) else []
