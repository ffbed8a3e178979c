"""Delays an enqueue until the caller's database transactions have committed."""

from __future__ import annotations

from collections.abc import Callable

from django.db import connections
from django.db.backends.base.base import BaseDatabaseWrapper


def open_transactions() -> list[BaseDatabaseWrapper]:
    """Return this thread's connections that are inside `atomic()`, other than a `TestCase`'s."""
    return [
        connection
        for connection in connections.all(initialized_only=True)
        if not all(getattr(block, "_from_testcase", False) for block in connection.atomic_blocks)
    ]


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
