"""Decides which context variables a handler's process keeps from one job to the next.

A task may set something up at its first job, such as `decimal`'s rounding, so a variable keeps its
value. These are about one job, and start afresh:

    a variable with a default          such as the tenant of a job
    one that a hook has set            the hook runs again for the next job
    those of Flask and Timeball        see `flask_context`
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import Context, ContextVar, copy_context
from typing import Any, TypeVar

T = TypeVar("T")

_PER_JOB_PREFIXES = ("flask.", "timeball")
_SET_BY_HOOKS: ContextVar[set[ContextVar[Any]]] = ContextVar("timeball_set_by_hooks")


@contextmanager
def job_variables() -> Iterator[Context]:
    """Yield the context in which a job runs. Afterwards, take over what later jobs should see."""
    variables, of_hooks = copy_context(), set[ContextVar[Any]]()
    variables.run(_SET_BY_HOOKS.set, of_hooks)
    try:
        yield variables
    finally:
        for each, value in variables.items():
            is_per_job = each in of_hooks or each.name.startswith(_PER_JOB_PREFIXES)
            if not (is_per_job or _has_default(each)):
                each.set(value)


def after_hooks(handler: Callable[[T], object]) -> Callable[[T], object]:
    """Return a handler for which the variables that are set until its call are those of hooks."""
    if (of_hooks := _SET_BY_HOOKS.get(None)) is None:  # not in a handler's process
        return handler
    before = copy_context()

    def call(context: T) -> object:
        now = copy_context()
        of_hooks.update(x for x in now if x not in before or before[x] is not now[x])
        return handler(context)

    return call


def _has_default(variable: ContextVar[Any]) -> bool:
    try:
        Context().run(variable.get)
    except LookupError:
        return False
    return True
