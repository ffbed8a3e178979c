"""Validates a task's `retry_on` and `soft_timeout_ms`, and calls its function under them.

They start with the function. An earlier error, such as `InvalidArguments` during a rolling deploy,
is retried whatever `retry_on` says.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection
from typing import Any

from timeball.client.definitions.times import Duration, duration_ms
from timeball.client.handlers.context import ExecutionContext
from timeball.client.handlers.soft_timeout.delivery import LimitedCall, LimitedCoroutine

RetryOn = type[BaseException] | Collection[type[BaseException]]

CLEANUP_MS = 30_000
"""A task with only a soft timeout gets a hard one this much later."""


class TaskPolicy:
    """The policy of one task. Raises TypeError or ValueError, which name the task."""

    def __init__(
        self, task: str, retry_on: RetryOn | None, soft_timeout_ms: Duration | None
    ) -> None:
        self._task = task
        self._retry_on = None if retry_on is None else _classes(retry_on, task)
        self._soft_ms = 0
        if soft_timeout_ms is not None:
            field = f"task {task!r}: soft_timeout_ms"
            self._soft_ms = duration_ms(soft_timeout_ms, field)
            if self._soft_ms < 1:
                raise ValueError(f"{field} must be at least 1, or None; got {self._soft_ms}")

    def hard_timeout(self, timeout_ms: Duration | None) -> Duration | None:
        """Check a job's timeout against the soft one, and return it or its default."""
        if not self._soft_ms:
            return timeout_ms
        if timeout_ms is None:
            return self._soft_ms + CLEANUP_MS
        if (hard_ms := duration_ms(timeout_ms, "timeout_ms")) <= self._soft_ms:
            raise ValueError(
                f"task {self._task!r}: the soft timeout ({self._soft_ms} ms) must be below the "
                f"timeout ({hard_ms} ms), so that the task has time to clean up"
            )
        return timeout_ms

    def call(
        self, function: Callable[..., Any], context: ExecutionContext, /, **kwargs: Any
    ) -> Any:
        """Call a plain function."""
        context.retry_on = self._retry_on
        if not self._soft_ms:
            return function(**kwargs)
        return LimitedCall(self._soft_ms, self._task, context).run(function, kwargs)

    def call_async(
        self, function: Callable[..., Any], context: ExecutionContext, /, **kwargs: Any
    ) -> Awaitable[Any]:
        """Call an async function."""
        context.retry_on = self._retry_on
        coroutine = function(**kwargs)
        return LimitedCoroutine(coroutine, self._soft_ms, context) if self._soft_ms else coroutine


def _classes(retry_on: object, task: str) -> tuple[type[BaseException], ...]:
    given = tuple(retry_on) if isinstance(retry_on, tuple | list | set | frozenset) else (retry_on,)
    for each in given:
        if not (isinstance(each, type) and issubclass(each, BaseException)):
            raise TypeError(
                f"task {task!r}: retry_on takes exception classes, such as "
                f"(ConnectionError, TimeoutError); got {each!r}"
            )
    return given
