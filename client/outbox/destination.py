"""Chooses where an enqueue goes: to an outbox, or to the current client.

Workflows and the handles of jobs know outboxes only through this module.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Sequence
from datetime import timedelta
from typing import Any

from timeball.client.api.client import Client
from timeball.client.api.current import current_client, current_sync_client
from timeball.client.api.sync_client import SyncClient
from timeball.client.errors import NotFound
from timeball.client.messages import MAX_DELAY_MS, Duration, clip
from timeball.client.messages.durations import either
from timeball.client.outbox.adapters import borrow as borrow
from timeball.client.outbox.adapters.base import Borrowed as Borrowed
from timeball.client.outbox.adapters.base import Database
from timeball.client.outbox.errors import RowPending as RowPending
from timeball.client.outbox.errors import RowRefused as RowRefused
from timeball.client.outbox.errors import Unsent as Unsent
from timeball.client.outbox.outbox import django_outboxes
from timeball.client.outbox.waiting import ID_PREFIX as ID_PREFIX
from timeball.client.outbox.writer import Writer
from timeball.client.transport import guards

_HANDLE_ID = re.compile(r"[A-Za-z0-9][A-Za-z0-9:-]{0,63}")


def enqueuing_sync_client(connection: Borrowed | None, app: Any = None) -> SyncClient:
    """Return the client for `enqueue`. `connection` is the one that was given to `using`."""
    guards.before_enqueue()
    if connection is None and "django.db" in sys.modules:
        from timeball.client.outbox.adapters import django as adapter

        alias = adapter.choose_outbox()
        if alias is not None:
            return Writer(borrow(alias), ()).sync_client()
    if connection is None:
        return current_sync_client()
    if (connection := _present(connection)).is_async:
        raise TypeError("this connection is asynchronous: use `await ….aenqueue(...)`")
    return Writer(connection, _databases(app)).sync_client()


async def enqueuing_client(connection: Borrowed | None, app: Any = None) -> Client:
    """Return the client for `aenqueue`."""
    guards.before_enqueue()
    if connection is None and "django.db" in sys.modules:
        from timeball.client.outbox.adapters import django as adapter

        alias = await adapter.choose_outbox_async()
        if alias is not None:
            return Writer(borrow(alias).for_async_caller(), ()).client()
    if connection is None:
        return current_client()
    return Writer(_present(connection).for_async_caller(), _databases(app)).client()


def _present(connection: Borrowed) -> Borrowed:
    return connection if connection.wrapper is None else borrow(connection.wrapper)


def refuse_other_use(name: str, client: object = None) -> None:
    """Raise TypeError, unless `client` writes to an outbox. Call it for what `using` returned."""
    if not getattr(getattr(client, "stepped", client), "is_transactional", False):
        raise TypeError(
            f"{name}: after using(), only the enqueue methods join the transaction; "
            "for steps, call using() on the Workflow"
        )


def reading_client(given: str, app: Any, blocking: bool) -> Any:
    """Return the `SyncClient`, or else the `Client`, that reads by an id which may name a row."""
    if not str(given).startswith(ID_PREFIX):
        return current_sync_client() if blocking else current_client()
    if not (databases := _outboxes(app)):
        raise ValueError(f"{given} names an outbox row, but the task's App has no outbox")
    writer = Writer(None, databases)
    return writer.sync_client() if blocking else writer.client()


def finding_client(given: str, app: Any, blocking: bool) -> Any:
    """Return the client for a stored id, which may come from a URL. Raises `NotFound`."""
    if not isinstance(given, str):
        raise TypeError(f"expected a handle's id as a string, got {clip(repr(given), 80)}")
    if not _HANDLE_ID.fullmatch(given) or (given.startswith(ID_PREFIX) and not _outboxes(app)):
        raise NotFound("no handle has such an id")
    return reading_client(given, app, blocking)


def wait_limit(wait_ms: Duration | None, wait: timedelta | None = None) -> Duration:
    """Return the `wait_ms` for a client, which has no value for "no limit"."""
    limit = either("wait", wait, wait_ms)
    return MAX_DELAY_MS if limit is None else limit


def _outboxes(app: Any) -> Sequence[Database]:
    return [*_databases(app), *(outbox.database for outbox in django_outboxes())]


def _databases(app: Any) -> Sequence[Database]:
    return [] if app is None else [outbox.database for outbox in app.outboxes]
