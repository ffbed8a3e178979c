"""Validates a task's `retry_on` and `soft_timeout_ms`, and calls its function under them.

They start with the function. An earlier error, such as `InvalidArguments` during a rolling deploy,
is retried whatever `retry_on` says. So is a hard timeout. With `strict_retry`, `retry_on` also
decides about that, the task's hooks and the death of its process.
"""

from collections.abc import Awaitable, Callable, Collection
from typing import Any

from msgspec.structs import replace

from timeball.client.definitions.times import Duration, duration_ms
from timeball.client.handlers.context import ExecutionContext
from timeball.client.handlers.soft_timeout.delivery import LimitedCall, LimitedCoroutine
from timeball.client.messages import Retry

RetryOn = type[BaseException] | Collection[type[BaseException]]

CLEANUP_MS = 30_000
"""A task with only a soft timeout gets a hard one this much later."""
# The worker reports these error types for a hard timeout, and for a process that has died.
_ENDED_FROM_OUTSIDE = ("AttemptTimedOut", "ProcessDied")


class TaskPolicy:
    """The policy of one task. Raises TypeError or ValueError, which name the task."""

    def __init__(
        self,
        task: str,
        retry_on: RetryOn | None,
        soft_timeout_ms: Duration | None,
        is_strict: bool = False,
    ) -> None:
        self._task = task
        if is_strict and retry_on is None:
            retry_on = ()
        self._retry_on = None if retry_on is None else _classes(retry_on, task)
        self.strict_retry_on = self._retry_on if is_strict else None
        """The errors of hooks that are retried; None for all."""
        self.soft_ms = 0
        if soft_timeout_ms is not None:
            field = f"task {task!r}: soft_timeout_ms"
            self.soft_ms = duration_ms(soft_timeout_ms, field)
            if self.soft_ms < 1:
                raise ValueError(f"{field} must be at least 1, or None; got {self.soft_ms}")

    def hard_timeout(self, timeout_ms: Duration | None) -> Duration | None:
        """Check a job's timeout against the soft one, and return it or its default."""
        if not self.soft_ms:
            return timeout_ms
        if timeout_ms is None:
            return self.soft_ms + CLEANUP_MS
        if (hard_ms := duration_ms(timeout_ms, "timeout_ms")) <= self.soft_ms:
            raise ValueError(
                f"task {self._task!r}: the soft timeout ({self.soft_ms} ms) must be below the "
                f"timeout ({hard_ms} ms), so that the task has time to clean up"
            )
        return timeout_ms

    def job_retry(self, retry: Retry | None) -> Retry | None:
        """Return a job's policy. It names the failures that no handler sees, and so can judge."""
        if self.strict_retry_on is None:
            return retry
        retry = retry or Retry()
        listed = {each.__name__ for each in self.strict_retry_on}
        if listed & {"Exception", "BaseException"}:
            return retry
        # The cluster compares error types by name, and knows nothing of `retry_on`.
        known = retry.non_retryable_errors
        final = [name for name in _ENDED_FROM_OUTSIDE if name not in listed and name not in known]
        return replace(retry, non_retryable_errors=(*known, *final))

    # The parameters are positional, because a task's own may be named `function` or `context`.
    def call(
        self, function: Callable[..., Any], context: ExecutionContext, /, **kwargs: Any
    ) -> Any:
        """Call a plain function."""
        context.retry_on = self._retry_on
        if not self.soft_ms:
            return function(**kwargs)
        return LimitedCall(self.soft_ms, self._task, context).run(function, kwargs)

    def call_async(
        self, function: Callable[..., Any], context: ExecutionContext, /, **kwargs: Any
    ) -> Awaitable[Any]:
        """Call an async function."""
        context.retry_on = self._retry_on
        coroutine = function(**kwargs)
        return LimitedCoroutine(coroutine, self.soft_ms, context) if self.soft_ms else coroutine


def _classes(retry_on: object, task: str) -> tuple[type[BaseException], ...]:
    given = tuple(retry_on) if isinstance(retry_on, tuple | list | set | frozenset) else (retry_on,)
    for each in given:
        if not (isinstance(each, type) and issubclass(each, BaseException)):
            raise TypeError(
                f"task {task!r}: retry_on takes exception classes, such as "
                f"(ConnectionError, TimeoutError); got {each!r}"
            )
    return given
