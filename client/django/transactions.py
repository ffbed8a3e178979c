"""Delays an enqueue until the caller's database transactions have committed."""

from __future__ import annotations

from collections.abc import Callable

from django.db import connections
from django.db.backends.base.base import BaseDatabaseWrapper

from timeball.client.outbox.adapters.django import is_in_atomic


def open_transactions() -> list[BaseDatabaseWrapper]:
    """Return this thread's connections that are inside `atomic()`, other than a `TestCase`'s."""
    return list(filter(is_in_atomic, connections.all(initialized_only=True)))


def after_commit(transactions: list[BaseDatabaseWrapper], action: Callable[[], None]) -> None:
    """Call `action` when the last of the transactions commits, and never if one rolls back."""
    remaining = len(transactions)

    def committed() -> None:
        nonlocal remaining
        remaining -= 1
        if not remaining:
            action()

    for connection in transactions:
        connection.on_commit(committed)
