"""The errors of checkpoints' functions, and what the task did about them.

Such an error is not stored, so the next run calls the function again, and it may then succeed. If
the task has meanwhile undone its earlier steps, it would go on as if they still held.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Container, Iterator

from timeball.client.handlers.context import ExecutionContext
from timeball.client.handlers.durable.errors import CheckpointError
from timeball.client.handlers.outcomes import error_type_of, is_final, original_error

log = logging.getLogger("timeball.worker")


class Raised:
    """The checkpoints whose functions have raised in one call of a handler."""

    def __init__(self, context: ExecutionContext) -> None:
        self._context = context
        self._errors: dict[int, tuple[str, Exception]] = {}
        """Each checkpoint's name and error, by the error's id."""
        self._reactions: dict[str, list[str]] = {}
        """By checkpoint, the calls in the `except` and `finally` blocks that its error entered."""

    def add(self, name: str, error: Exception) -> None:
        """Record that the function of checkpoint `name` has raised."""
        self._errors[id(error)] = name, error

    def note_call(self, name: str) -> None:
        """Record a durable call, if its caller is handling one of the errors."""
        if self._errors:
            for raised, _ in self._behind(sys.exception()):
                self._reactions.setdefault(raised, []).append(name)

    def warn_of_suspension(self) -> None:
        """Warn that the resumption will run a function again."""
        for name, _ in list(self._errors.values())[:1]:
            log.warning(
                "execution %s suspends after checkpoint %r has raised, so that function runs again "
                "when it resumes; to prevent that, catch the error inside the function",
                self._context.execution_id,
                name,
            )

    def unsafe_retry(self, outcome: object, stored: Container[str]) -> CheckpointError | None:
        """Return the error to report instead of `outcome`, if the task has reacted to it."""
        if not (self._reactions and isinstance(outcome, Exception)):
            return None
        if is_final(outcome, self._context):
            return None
        for name, cause in self._behind(original_error(outcome)):
            for reaction in self._reactions.get(name, ()):
                if reaction in stored:
                    error = CheckpointError(
                        f"checkpoint {name!r} raised {error_type_of(cause)}, and the task reacted "
                        f"with {reaction!r}. A retry could succeed although {reaction!r} has run. "
                        f"To retry {name!r} before reacting, make it a task and use `call`"
                    )
                    error.__cause__ = outcome
                    return error.with_traceback(outcome.__traceback__)
        return None

    def _behind(self, error: BaseException | None) -> Iterator[tuple[str, Exception]]:
        """Yield the recorded errors among `error`, its causes and its members."""
        pending, seen = [error], set()
        while pending:
            if (each := pending.pop()) is None or id(each) in seen:
                continue
            seen.add(id(each))
            if id(each) in self._errors:
                yield self._errors[id(each)]
            pending += each.__cause__, each.__context__
            if isinstance(each, BaseExceptionGroup):
                pending += each.exceptions
