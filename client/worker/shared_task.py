"""Decides whether the asyncio task of a handler that has ended may run another.

Creating and scheduling a task costs more than all else that a worker does for a short handler. So a
task runs buffered executions one after another during its first millisecond, after which other
callbacks get their turn.

No handler may notice this. A task ends with its handler if that has failed, was interrupted, has
changed a context variable or the task's name, or has left anything that refers to the task or hangs
on it: a session that is scoped to the task, a timer that cancels it, a child task, a done callback
or an attribute.
"""

# Compiled with mypyc.

from __future__ import annotations

import asyncio
from contextvars import Context, copy_context
from gc import get_referents
from sys import getrefcount
from typing import Final
from weakref import getweakrefcount

from timeball.client.handlers.context import CURRENT
from timeball.client.worker.lease import Lease

SHARED_S: Final = 0.001


class SharedTask:
    """The task that was launched for `first`. Create this in its first step."""

    def __init__(self, first: Lease) -> None:
        assert first.task is not None
        self._task: Final[asyncio.Task[None]] = first.task
        self._until_s = 0.0
        self._variables: Context | None = None
        self._name: Final = self._task.get_name()
        self._references = self._count_references()

    def enter(self, lease: Lease) -> None:
        """Make a lease that has begun the task's current execution."""
        self._until_s = self._until_s or lease.began_s + SHARED_S
        lease.task, lease.cancellable = self._task, True
        CURRENT.set(lease.context)
        self._variables = copy_context()

    def is_reusable(self, lease: Lease, outcome: object, now_s: float) -> bool:
        """Whether the task is young, and as it was before the handler of this lease ran."""
        if now_s >= self._until_s or isinstance(outcome, BaseException):
            return False
        if lease.context.is_interrupted or lease.context.durable is not None:
            return False
        if self._task.cancelling() or self._count_references() != self._references:
            return False
        if self._task.get_name() != self._name:
            return False
        try:
            return copy_context() == self._variables
        except Exception:  # noqa: BLE001 (a variable has a new value that cannot be compared)
            return False

    def _count_references(self) -> tuple[int, int, int]:
        task = self._task
        return getrefcount(task), getweakrefcount(task), len(get_referents(task))
