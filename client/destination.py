"""Chooses where an enqueue goes: to an outbox, or to the current client."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from typing import Any

from timeball.client.api.client import Client
from timeball.client.api.current import current_client, current_sync_client
from timeball.client.api.sync_client import SyncClient
from timeball.client.outbox.adapters import borrow
from timeball.client.outbox.adapters.base import Borrowed, Database
from timeball.client.outbox.outbox import django_outboxes
from timeball.client.outbox.waiting import ID_PREFIX
from timeball.client.outbox.writer import SyncWriter, Writer


def enqueuing_sync_client(connection: Borrowed | None, app: Any = None) -> SyncClient:
    """Return the client for `enqueue`. `connection` is the one that was given to `using`."""
    if connection is None and "django.db" in sys.modules:
        from timeball.client.outbox.adapters import django_transactions

        alias = django_transactions.choose_outbox()
        if alias is not None:
            return SyncWriter(borrow(alias), ())
    if connection is None:
        return current_sync_client()
    if (connection := _present(connection)).is_async:
        raise TypeError("this connection is asynchronous: use `await ….aenqueue(...)`")
    return SyncWriter(connection, _databases(app))


async def enqueuing_client(connection: Borrowed | None, app: Any = None) -> Client:
    """Return the client for `aenqueue`."""
    if connection is None and "django.db" in sys.modules:
        from timeball.client.outbox.adapters import django_transactions

        alias = await django_transactions.choose_outbox_async()
        if alias is not None:
            return Writer(borrow(alias).for_async_caller(), ())
    if connection is None:
        return current_client()
    return Writer(_present(connection).for_async_caller(), _databases(app))


def _present(connection: Borrowed) -> Borrowed:
    return connection if connection.wrapper is None else borrow(connection.wrapper)


def refuse_other_use(name: str, client: object = None) -> None:
    """Raise TypeError, unless `client` writes to an outbox. Call it for what `using` returned."""
    if not isinstance(client, Writer | SyncWriter):
        raise TypeError(
            f"{name}: after using(), only the enqueue methods join the transaction; "
            "for steps, call using() on the Workflow"
        )


def reading_sync_client(execution_id: str, app: Any) -> SyncClient:
    """Return the client for `get_result`, whose id may name a row."""
    databases = _searched(execution_id, app)
    return SyncWriter(None, databases) if databases else current_sync_client()


def reading_client(execution_id: str, app: Any) -> Client:
    """Return the client for `aget_result`."""
    databases = _searched(execution_id, app)
    return Writer(None, databases) if databases else current_client()


def _databases(app: Any) -> Sequence[Database]:
    return [] if app is None else [outbox.database for outbox in app.outboxes]


def _searched(execution_id: str, app: Any) -> Sequence[Database]:
    if not str(execution_id).startswith(ID_PREFIX):
        return []
    databases = [*_databases(app), *(outbox.database for outbox in django_outboxes())]
    if not databases:
        raise ValueError(f"{execution_id} names an outbox row, but the task's App has no outbox")
    return databases
