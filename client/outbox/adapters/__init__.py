"""Runs the outbox's statements with each database library. None is imported until it is used."""

from __future__ import annotations

import os
import re
from functools import partial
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
_POSTGRESQL = re.compile(r"postgres(ql)?://|\s*(host|hostaddr|dbname|user|port|service)\s*=")


def borrow(connection: object) -> Borrowed:
    """Wrap a connection or session of the application. Raises TypeError for anything else."""
    adapter = _module("django") if isinstance(connection, str) else _adapter_of(connection)
    borrowed: Borrowed | None = adapter and adapter.borrow(connection)
    if borrowed is None:
        raise TypeError(
            "expected the connection or session that has the transaction: one of SQLAlchemy, "
            f"psycopg 3, sqlite3 or Django, got {type(connection).__name__}"
        )
    return borrowed


def database(source: object) -> Database:
    """Return the way to open connections to a database; see `Outbox`. Raises TypeError."""
    if isinstance(source, Database):
        return source
    found: Database | None = None
    if isinstance(source, str) and _POSTGRESQL.match(source):
        found = _module("psycopg").database(source)
    elif isinstance(source, str) and "://" in source:
        raise ValueError("expected a postgresql:// URL; for another URL, pass a SQLAlchemy engine")
    elif isinstance(source, str | os.PathLike):
        found = _module("sqlite").database(source)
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
    connection = connect()
    adopt = getattr(_adapter_of(connection), "adopt", None)
    if adopt is None:
        raise TypeError(
            "the outbox's function must return a blocking psycopg 3 or sqlite3 connection, "
            f"got {type(connection).__name__}"
        )
    return adopt(connection)


def _adapter_of(value: object) -> Any:
    packages = (kind.__module__.partition(".")[0] for kind in type(value).__mro__)
    return next((_module(_MODULES[name]) for name in packages if name in _MODULES), None)


def _module(name: str) -> Any:
    return import_module(f"{__name__}.{name}")
