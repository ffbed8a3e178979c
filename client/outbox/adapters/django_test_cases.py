"""Stands in for the commit inside Django's `TestCase`, whose own transaction never commits.

For jobs that wait for a commit, the end of the application's outermost `atomic()` counts as one.
Django has no hook there, so `Atomic.__exit__` is wrapped. Only Timeball's own `on_commit` callbacks
are called.
"""

import functools
from collections.abc import Iterator
from typing import Any

from django.db.transaction import Atomic, get_connection

from timeball.client.outbox.adapters.django import is_in_atomic
from timeball.client.outbox.adapters.django_commit import Callback, call_all, is_own
from timeball.client.transport import guards


@functools.cache
def treat_atomic_as_commit() -> None:
    """Install the wrapper, once. It does nothing outside a `TestCase`."""
    leave = Atomic.__exit__

    def leave_and_send(block: Any, *error: Any) -> None:
        leave(block, *error)
        _send(get_connection(block.using))

    Atomic.__exit__ = leave_and_send  # type: ignore[method-assign]


def _send(connection: Any) -> None:
    """A rollback has already removed its callbacks."""
    # Outside any block, Django has really committed and run the callbacks.
    # `is_in_atomic` ignores the blocks of the `TestCase`.
    if not connection.in_atomic_block or connection.needs_rollback or is_in_atomic(connection):
        return
    call_all(_take_due(connection), lambda callback: callback[1]())


def _take_due(connection: Any) -> Iterator[Callback]:
    # A callback may run a job inline, whose own `atomic()` changes the list.
    while entry := next(filter(_is_due, connection.run_on_commit), None):
        connection.run_on_commit.remove(entry)
        yield entry


def _is_due(entry: Callback) -> bool:
    if is_own(entry):
        return True
    # Timeball's other callbacks relay an outbox. Without a test cluster, its rows stay in the test.
    is_relay = str(getattr(entry[1], "__module__", "")).startswith("timeball.client.")
    return is_relay and any(guard.has_cluster for guard in guards.ACTIVE)
