"""What an application needs: `from timeball import App`. The rest is in `timeball.client`.

This directory is installed as the package `timeball`. A name is imported when it is first used, so
a node or the timing wheel never loads the client through it.
"""

from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from timeball.client import (
        App,
        ChildFailed,
        Cron,
        Debounce,
        Discard,
        Ending,
        Every,
        NonRetryable,
        NotFound,
        Outbox,
        RateLimit,
        ReceiveTimeout,
        Retry,
        RetryLater,
        Snooze,
        SoftTimeout,
        TaskFailed,
        TaskRun,
        TimeballError,
        Workflow,
        WorkflowFailed,
        configure,
        current_execution,
        on_shutdown,
        on_startup,
        task,
    )

__all__ = [
    "App",
    "ChildFailed",
    "Cron",
    "Debounce",
    "Discard",
    "Ending",
    "Every",
    "NonRetryable",
    "NotFound",
    "Outbox",
    "RateLimit",
    "ReceiveTimeout",
    "Retry",
    "RetryLater",
    "Snooze",
    "SoftTimeout",
    "TaskFailed",
    "TaskRun",
    "TimeballError",
    "Workflow",
    "WorkflowFailed",
    "configure",
    "current_execution",
    "on_shutdown",
    "on_startup",
    "task",
]

if not TYPE_CHECKING:  # or type checkers would accept any name

    def __getattr__(name: str) -> object:
        if name not in __all__:
            raise AttributeError(f"timeball has no attribute {name!r}; see timeball.client")
        from timeball._allocator import gc_paused  # pytest loads this package in every project

        with gc_paused():
            # Python calls `__getattr__` only for a missing name, so each is looked up once.
            value = globals()[name] = getattr(import_module("timeball.client"), name)
        return value

    def __dir__() -> list[str]:
        return sorted({*globals(), *__all__})
