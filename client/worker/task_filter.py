"""The tasks that a worker names in its claims, also while its servers are too old for that."""

from __future__ import annotations

from collections.abc import Collection

from timeball.client.errors import TimeballError
from timeball.client.messages import MAX_CLAIMED_TASKS, MAX_TASK_NAME, Delivery

RETRY_MS = 60_000
"""How long claims name no tasks after a server has rejected the field."""


def claimable(names: Collection[str]) -> tuple[str, ...]:
    """Return the names to send; none if there are too many, so that the worker takes any job.

    A job whose name is too long has no task, and reaches every worker anyway.
    """
    fitting = tuple(sorted(name for name in names if len(name) <= MAX_TASK_NAME))
    return fitting if len(fitting) <= MAX_CLAIMED_TASKS else ()


class TaskFilter:
    """The tasks of one queue. A server before release 0.4.0 rejects claims that name them."""

    def __init__(self, tasks: tuple[str, ...]) -> None:
        self._tasks = tasks
        self._known = frozenset(tasks)
        self._omit_until_ms: int | None = None

    def for_claim(self, now_ms: int) -> tuple[str, ...]:
        """Return the tasks to name in a claim that is sent now."""
        omit = self._omit_until_ms is not None and now_ms < self._omit_until_ms
        return () if omit else self._tasks

    def rejected_by(self, error: TimeballError, now_ms: int) -> bool:
        """Whether a claim failed because it named tasks. If so, the next ones name none."""
        if not any(one.field == "tasks" for one in error.errors):
            return False
        self._omit_until_ms = now_ms + RETRY_MS
        return True

    def is_foreign(self, delivery: Delivery) -> bool:
        """Whether a claim that named no tasks got one that this worker lacks.

        A delivery with a task shows that the servers have been upgraded since.
        """
        if not delivery.task:
            return False
        self._omit_until_ms = None
        return delivery.task not in self._known
