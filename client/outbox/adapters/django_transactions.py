"""Ties a call to the caller's Django transactions: by an outbox, or by waiting for their commit."""

from __future__ import annotations

import warnings
from collections.abc import Callable
from contextlib import suppress

from asgiref.sync import AsyncToSync, sync_to_async
from django.apps import apps
from django.conf import settings
from django.db import connections
from django.db.backends.base.base import BaseDatabaseWrapper

from timeball.client.outbox.adapters.django import (
    APP,
    SETTING,
    alias_in_transaction,
    aliases,
    is_in_atomic,
)
from timeball.client.times import caller_level


def open_transactions() -> list[BaseDatabaseWrapper]:
    """Return this thread's connections that are inside `atomic()`, other than a `TestCase`'s."""
    if not settings.configured:
        return []
    return list(filter(is_in_atomic, connections.all(initialized_only=True)))


def after_commit(transactions: list[BaseDatabaseWrapper], action: Callable[[], object]) -> None:
    """Call `action` when the last of the transactions commits, and never if one rolls back."""
    remaining = len(transactions)

    def committed() -> None:
        nonlocal remaining
        remaining -= 1
        if not remaining:
            action()

    for connection in transactions:
        connection.on_commit(committed)


def warn_of_schedule_change(task: str) -> None:
    """Warn that a change may be lost, unless the project has chosen to have no outbox here."""
    has_outbox = alias_in_transaction() is not None
    if has_outbox or not hasattr(settings, SETTING):
        remedy = "upgrade every node" if has_outbox else "give this database an outbox"
        warnings.warn(
            f"{task}: a schedule is changed inside a transaction, but not through an outbox, so "
            f"the change is lost if this process or the cluster fails just after the commit; "
            f"{remedy}, or change it in transaction.on_commit to accept this",
            RuntimeWarning,
            stacklevel=caller_level(),
        )


def choose_outbox() -> str | None:
    """Return the database whose outbox an `enqueue` uses, if any. Warn of other transactions."""
    return _chosen(alias_in_transaction(), open_transactions())


async def choose_outbox_async() -> str | None:
    """Like `choose_outbox`, for the thread in which this coroutine's queries run."""
    if aliases():
        return await _choose_in_thread()
    # Only a warning is at stake. It is worth a change of thread if blocking code, which alone can
    # enter `atomic()`, has called this coroutine.
    if getattr(AsyncToSync.executors, "current", None) and settings.configured:
        with suppress(RuntimeError):  # that code has returned, or runs in this very thread
            return await _choose_in_thread()
    return None


async def _choose_in_thread() -> str | None:
    return _chosen(*await sync_to_async(lambda: (alias_in_transaction(), open_transactions()))())


def _chosen(alias: str | None, transactions: list[BaseDatabaseWrapper]) -> str | None:
    others = [each.alias for each in transactions if each.alias != alias]
    if others and (aliases() or not hasattr(settings, SETTING)):
        warnings.warn(_unprotected(others[0], alias), RuntimeWarning, stacklevel=caller_level())
    return alias


def _unprotected(other: str, chosen: str | None) -> str:
    if chosen is not None:
        remedy = (
            f"it follows only the transaction on {chosen!r}: enqueue in transaction.on_commit("
            f"..., using={other!r}), or accept this with using({chosen!r}), or for a Django task "
            "with ENQUEUE_ON_COMMIT = False"
        )
    elif apps.is_installed(APP):
        remedy = f"add {other!r} to {SETTING} and migrate it, or enqueue in transaction.on_commit"
    else:
        remedy = (
            f"add {APP!r} to INSTALLED_APPS and migrate, or enqueue in transaction.on_commit, or "
            f"set {SETTING} = [] to accept this"
        )
    return (
        f"a job is enqueued inside a transaction on database {other!r}, but may run before the "
        f"commit, or despite a rollback; {remedy}"
    )
