"""Sends the jobs that wait for a commit in Django's `TestCase`, whose transaction never commits.

The end of the application's outermost `atomic()` stands for the commit. Django has no hook there,
so `Atomic.__exit__` is wrapped. Only Timeball's own `on_commit` callbacks are called.
"""

from __future__ import annotations

import functools
from typing import Any

from django.db import transaction

from timeball.client.outbox.adapters.django import is_in_atomic
from timeball.client.transport import guards


@functools.cache
def treat_atomic_as_commit() -> None:
    """Install the wrapper, once. It does nothing while no test cluster is open."""
    atomic: Any = transaction.Atomic
    leave = atomic.__exit__

    def leave_and_send(block: Any, *error: Any) -> None:
        leave(block, *error)
        if any(type(guard) is not guards.Guard for guard in guards.ACTIVE):
            _send(transaction.get_connection(block.using))

    atomic.__exit__ = leave_and_send


def _send(connection: Any) -> None:
    """A rollback has already removed its callbacks."""
    if not connection.in_atomic_block or connection.needs_rollback or is_in_atomic(connection):
        return
    while entry := next(filter(_is_ours, connection.run_on_commit), None):
        connection.run_on_commit.remove(entry)
        entry[1]()


def _is_ours(entry: tuple[Any, ...]) -> bool:
    return str(getattr(entry[1], "__module__", "")).startswith("timeball.client.")
