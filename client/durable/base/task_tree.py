"""Records which asyncio task of a handler has started which. The worker's task factory calls this.

The handler's own task is the *root*, and the tasks that descend from it are its *family*.
`observed.branches` answers a durable run's questions from these records.
"""

import asyncio
from contextvars import Context
from itertools import count
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary, WeakSet, ref

from timeball.client.durable.base.interface import Scope
from timeball.client.durable.base.variables import INSIDE, SCOPE

TICKS = count()
"""Orders the timers, the tasks and the durable calls of handlers."""
_MAX_PATH = 60


class TaskOrigin(NamedTuple):
    """The root, the task that started this one, and `TICKS` and `SCOPE` then.

    The references are weak because those tasks can reach this one, which is the key in `ORIGINS`.
    """

    root: ref[asyncio.Task[Any]]
    parent: ref[asyncio.Task[Any]]
    tick: int
    scope: Scope | None = None
    path: str = ""
    """Names it in every replay: "2.1." is the first task of the handler's second. "": unknown."""


class TaskFamily(WeakSet[asyncio.Task[Any]]):
    """The tasks that one handler has started."""

    steps = 0
    """How often one of them has begun, been resumed or been cancelled."""

    def __init__(self) -> None:
        super().__init__()
        self._started: WeakKeyDictionary[asyncio.Task[Any], int] = WeakKeyDictionary()

    def next_path(self, parent: asyncio.Task[Any], origin: TaskOrigin | None) -> str:
        """Return the `path` of a task that `parent` starts. The root has no `origin`."""
        # A replay skips a checkpoint's function, so its tasks must not be counted.
        if INSIDE.get() is not None:
            return ""
        if origin is not None and not 0 < len(origin.path) < _MAX_PATH:
            return ""
        self._started[parent] = number = self._started.get(parent, 0) + 1
        return f"{'' if origin is None else origin.path}{number}."


ORIGINS: WeakKeyDictionary[asyncio.Task[Any], TaskOrigin] = WeakKeyDictionary()
"""Of the tasks that handlers have started."""
FAMILIES: WeakKeyDictionary[asyncio.Task[Any], TaskFamily] = WeakKeyDictionary()
"""The same tasks, by their root."""


def place_child(
    parent: asyncio.Task[Any], context: Context | None
) -> tuple[TaskOrigin, TaskFamily]:
    """Return the origin and the family of a task that `parent` starts, in `context` if given."""
    origin = ORIGINS.get(parent)
    root = ref(parent) if origin is None else origin.root
    scope = SCOPE.get() if context is None else context.get(SCOPE)
    if (family := FAMILIES.get(first := root() or parent)) is None:
        family = FAMILIES[first] = TaskFamily()
    path = family.next_path(parent, origin)
    return TaskOrigin(root, ref(parent), next(TICKS), scope, path), family
