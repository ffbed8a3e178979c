"""Runs the outbox's statements with each database library. None is imported until it is used."""

import os
import re
from functools import lru_cache, partial
from importlib import import_module
from typing import Any

from timeball.client.outbox.adapters.base import Borrowed as Borrowed
from timeball.client.outbox.adapters.base import Database

_MODULES = {
    "django": "django",
    "sqlalchemy": "sqlalchemy",
    "psycopg": "psycopg",
    "sqlite3": "sqlite",
}
# Any text with a password counts as libpq's, because a SQLite path is shown in logs as it is.
_POSTGRESQL = re.compile(r"postgres(ql)?://|\s*\w+\s*=|(?s:.*)(?i:password)\s*=")
_SQLITE_FILE = re.compile(r"(?!.*(?i:password)\s*=)[^\s:]+\.(db|sqlite3?)")
"""A path such as `year=2026/shop.db` looks like a libpq string."""
_FORWARDED = ("rollback", "commit", "execute", "cursor", "get_bind", "in_transaction")


def borrow(connection: object) -> Borrowed:
    """Wrap a connection or session of the application. Raises TypeError for anything else."""
    inner = connection if isinstance(connection, str) else _unwrapped(connection)
    # A string is the alias of a Django database.
    adapter = _module("django") if isinstance(inner, str) else _adapter_of(inner)
    borrowed: Borrowed | None = adapter and adapter.borrow(inner)
    if borrowed is None:
        raise TypeError(
            "expected the connection or session that has the transaction, to PostgreSQL or SQLite: "
            "one of SQLAlchemy, psycopg 3, sqlite3 or Django, "
            f"got {type(connection).__module__}.{type(connection).__name__}"
        )
    if inner is not connection:
        # The result of `using` may be kept, while a proxy leads to another session in each request.
        borrowed.wrapper = connection
    return borrowed


def _unwrapped(value: object) -> object:
    """Return the connection or session whose methods a proxy passes on, or else the value."""
    if _adapter_of(value) is not None:
        return value
    owners = (getattr(getattr(value, name, None), "__self__", None) for name in _FORWARDED)
    return next(filter(_adapter_of, owners), value)


def _is_postgresql(text: str) -> bool:
    return bool(_POSTGRESQL.match(text)) and not (
        _SQLITE_FILE.fullmatch(text) or os.path.isfile(text)
    )


def database(source: object) -> Database:
    """Return the way to open connections to a database; see `Outbox`. Raises TypeError."""
    if isinstance(source, Database):
        return source
    found: Database | None = None
    if isinstance(source, str) and _is_postgresql(source):
        found = _module("psycopg").database(source)
    elif isinstance(source, str) and "://" in source:
        # The error does not quote the URL, which may contain a password.
        raise ValueError(
            "the outbox needs PostgreSQL or SQLite: expected a postgresql:// URL, the path of a "
            "SQLite file, or a SQLAlchemy engine for either"
        )
    elif isinstance(source, str | os.PathLike):
        found = _module("sqlite").database(source)
    # A sessionmaker and a sqlite3 connection are callable too, but neither opens a connection.
    elif callable(source) and _adapter_of(source) is None:
        found = Database(getattr(source, "__name__", "database"), partial(_adopt, source))
    elif _adapter_of(source) is not None and hasattr(source, "url"):
        found = _module("sqlalchemy").database(source)
    if found is None:
        raise TypeError(
            "an outbox opens its own connections, so it takes a SQLAlchemy engine, a PostgreSQL "
            f"URL, a SQLite file or a function that connects; got {type(source).__name__}"
        )
    return found


def _adopt(connect: Any) -> Any:
    connection = _unwrapped(connect())
    adopt = getattr(_adapter_of(connection), "adopt", None)
    if adopt is None:
        raise TypeError(
            "the outbox's function must return a blocking psycopg 3 or sqlite3 connection, "
            f"got {type(connection).__name__}"
        )
    return adopt(connection)


def _adapter_of(value: object) -> Any:
    kind: type = type(value)
    return _adapter_of_type(kind)


@lru_cache
def _adapter_of_type(kind: type) -> Any:
    packages = (base.__module__.partition(".")[0] for base in kind.__mro__)
    return next((_module(_MODULES[name]) for name in packages if name in _MODULES), None)


def _module(name: str) -> Any:
    return import_module(f"{__name__}.{name}")
