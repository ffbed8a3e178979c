"""Warns when a function that replays skip changes an agent's `deps` or `context`.

The change is not stored: such an object also holds clients and secrets, and is shared with hooks
that do run again.
"""

from __future__ import annotations

import dataclasses
import sys
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from datetime import date, time, timedelta
from enum import Enum
from numbers import Number
from pathlib import PurePath
from types import SimpleNamespace
from typing import Any
from uuid import UUID

from timeball.client.handlers.context import current_execution
from timeball.client.transport.scopes import ContextValue
from timeball.client.values.pydantic_models import is_model_class

_SINGLE = (str, bytes, Number, Enum, date, time, timedelta, UUID, PurePath)
_MAX_VALUES = 10_000

_STATE: ContextVar[object] = ContextVar("timeball_agent_state", default=None)


def shared(state: object) -> ContextValue[object]:
    """Declare the object that the functions of a run share. None keeps that of an outer run."""
    return ContextValue(_STATE, _STATE.get() if state is None else state)


class Watch:
    """Compares the shared object with how it was when this was created."""

    def __init__(self) -> None:
        self._state = _STATE.get()
        self._before = _snapshot(self._state)

    def warn_if_changed(self, function: str) -> None:
        """Name the first field that differs."""
        if self._state is None or (run := current_execution(required=False)) is None:
            return
        before = self._before
        after = _snapshot(self._state)
        if changed := [name for name in before | after if before.get(name) != after.get(name)]:
            run.warn(
                f"{changed[0]!r} in the agent's deps or context has changed during {function!r}. "
                "A replay skips that function, so the change is lost at the next wait or retry. "
                "Return the value instead, or assign it in a tool with uses_durable_calls, from "
                "the result of a checkpoint"
            )


@contextmanager
def watching(function: str) -> Iterator[None]:
    """Surround a call that replays skip."""
    watch = Watch()
    try:
        yield
    finally:
        watch.warn_if_changed(function)


def _snapshot(state: object) -> dict[object, list[object]]:
    fields = dict(state) if isinstance(state, dict) else _fields_of(state, is_root=True)
    return {name: _flattened(value) for name, value in (fields or {"items": state}).items()}


def _flattened(root: object) -> list[object]:
    """Describe a value by its outermost parts. Only the type of a library's object counts."""
    pending = [root]
    seen = set[int]()
    parts = list[object]()
    for value in pending:
        if isinstance(value, _SINGLE):
            parts.append(value)
        elif id(value) not in seen:
            seen.add(id(value))
            if isinstance(value, list | tuple | set | frozenset | deque):
                inner = list(value)
            else:
                fields = dict(value) if isinstance(value, dict) else _fields_of(value)
                inner = [*fields, *fields.values()]
            parts.append((type(value), len(inner)))
            # The bound keeps the two snapshots around each tool call cheap for a large object.
            pending += inner[: _MAX_VALUES - len(pending)]
        else:
            parts.append(type(value))
    return parts


def _fields_of(value: Any, is_root: bool = False) -> dict[Any, Any]:
    kind = type(value)
    is_record = dataclasses.is_dataclass(kind) or is_model_class(kind) or kind is SimpleNamespace
    is_own = not _is_of_library(kind)
    # A library's object, such as a client with its connections, changes with every use.
    if not (is_own or is_record):
        return {}
    slots = (name for each in kind.__mro__ for name in vars(each).get("__slots__", ()))
    fields = {name: getattr(value, name, None) for name in slots if name[:2] != "__"}
    fields |= getattr(value, "__dict__", {})
    return {name: each for name, each in fields.items() if name[0] != "_" or (is_root and is_own)}


def _is_of_library(kind: type) -> bool:
    """An application may be installed too. Then its classes share the package of its task."""
    package = kind.__module__.partition(".")[0]
    if package in sys.stdlib_module_names:
        return True
    run = current_execution(required=False)
    if run is not None and package == run.delivery.task.partition(".")[0]:
        return False
    return "-packages" in (getattr(sys.modules.get(kind.__module__), "__file__", None) or "")
