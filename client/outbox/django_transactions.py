"""Delays a call that has no outbox until the caller's Django transactions have committed."""

from __future__ import annotations

import warnings
from collections.abc import Callable

from django.apps import apps
from django.conf import settings
from django.db import connections
from django.db.backends.base.base import BaseDatabaseWrapper

from timeball.client.outbox.adapters.django import APP, SETTING, alias_in_transaction, is_in_atomic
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
    if alias_in_transaction() is not None or not hasattr(settings, SETTING):
        warnings.warn(
            f"{task}: a schedule is changed inside a transaction, but schedules do not go through "
            "the outbox, so the change is lost if this process or the cluster fails just after "
            "the commit; enqueue a task that changes the schedule, or change it in "
            "transaction.on_commit to accept this",
            RuntimeWarning,
            stacklevel=caller_level(),
        )


def warn_without_outbox() -> None:
    """Warn about an `enqueue` inside `atomic()`, unless the project has chosen its outboxes."""
    if open_transactions() and not (hasattr(settings, SETTING) or apps.is_installed(APP)):
        warnings.warn(
            "a job is enqueued inside a transaction, so it may run before the commit, or despite "
            f"a rollback; add {APP!r} to INSTALLED_APPS and migrate, or enqueue in "
            f"transaction.on_commit, or set {SETTING} = [] to accept this",
            RuntimeWarning,
            stacklevel=5,  # the caller of `Task.enqueue`
        )
