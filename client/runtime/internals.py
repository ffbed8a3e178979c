"""Keeps the members that only Timeball uses out of an editor's completion.

They go into a base class that is marked `@internal`. Pyright and Jedi take a decorator's return
type for the class, and so do not list its members. Mypy ignores it, and still checks their use.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Literal

if TYPE_CHECKING:
    # fmt: off
    _InternalName = Literal[
        "add_output", "annotations", "arguments", "batch_per", "cancel", "create_middleware",
        "declared_options", "declared_schedules", "durable", "enqueues", "fit", "follow_ups",
        "handler", "handling", "include", "is_declared", "is_interrupted", "limit_holder", "lose",
        "masker", "may_finish", "middleware", "module", "notes", "of", "output", "packed_progress",
        "retry_on", "set_packed_progress", "start_durable", "started_work", "stop", "task_call",
        "tell_progress", "warnings", "worker_access",
    ]
    # fmt: on

    class _Hidden:
        """Lets a program that uses one of the released internal names pass Pyright."""

        def __getattr__(self, name: _InternalName) -> Any: ...  # type: ignore[misc]
        def __setattr__(self, name: _InternalName, value: Any) -> None: ...  # type: ignore[misc, override]


def internal(cls: type) -> type[_Hidden]:
    """Mark a base class, which must come last. Its subclasses must not assign to its attributes."""
    return cls
