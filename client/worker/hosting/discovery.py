"""Imports the modules that a worker is given, and collects their tasks and hooks."""

from __future__ import annotations

import importlib
import os
import sys
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from types import ModuleType
from typing import Any

from timeball.client.logs import printable
from timeball.client.tasks import Task
from timeball.client.tasks.definition import recording_definitions
from timeball.client.worker.hosting.hooks import Hook, kinds_of
from timeball.client.worker.hosting.locations import location_of_function, summary


class WorkerStartError(Exception):
    """A worker cannot start. The message is one line, and names the file and line at fault."""

    def __init__(self, message: str) -> None:
        super().__init__(printable(message))


@dataclass
class Application:
    """The tasks and hooks that were found, and the names of the modules that were searched."""

    tasks: list[Task[..., Any]] = field(default_factory=list)
    startup: list[Hook] = field(default_factory=list)
    shutdown: list[Hook] = field(default_factory=list)
    modules: list[str] = field(default_factory=list)

    def tasks_of(self, queues: Sequence[str]) -> list[Task[..., Any]]:
        """Return the tasks of these queues, or all tasks if none is given."""
        known = sorted({task.queue for task in self.tasks})
        for queue in queues:
            if queue not in known:
                raise WorkerStartError(
                    f"no task uses queue {queue!r}; the tasks use: {', '.join(known)}"
                )
        return [task for task in self.tasks if not queues or task.queue in queues]


def discover(sources: Iterable[Task[..., Any] | str], *, allow_empty: bool = False) -> Application:
    """Collect tasks, given as such or as the names of their modules. Raises `WorkerStartError`.

    A module contributes the tasks and hooks among its attributes, and those of its submodules
    that have been imported.
    """
    found = Application()
    for source in sources:
        if isinstance(source, Task):
            found.tasks.append(source)
        elif isinstance(source, str):
            module, before = import_module(source), len(found.tasks)
            _collect(module, found)
            if len(found.tasks) == before and not (allow_empty or _has_hooks(module)):
                raise WorkerStartError(
                    f"module {module.__name__!r} ({getattr(module, '__file__', None) or 'no file'})"
                    " has no tasks: decorate a function with @task, or name the module that does"
                )
        else:
            raise TypeError(f"expected a task or the name of a module, got {source!r}")
    found.tasks = _distinct(found.tasks)
    if not (found.tasks or allow_empty):
        raise WorkerStartError("there are no tasks to run: decorate a function with @task")
    return found


def import_module(given: str) -> ModuleType:
    """Import a module by its name or relative path, looking in the current directory first."""
    name = os.path.normpath(given).removesuffix(".py").replace(os.sep, ".")
    if not all(name.split(".")) or ":" in name:
        raise WorkerStartError(
            f"{given!r} is not a module name: write it as in an import statement, such as "
            "myapp.tasks, and start the worker in the directory that contains it"
        )
    if (directory := os.getcwd()) not in sys.path:
        sys.path.insert(0, directory)
    try:
        with recording_definitions() as defined:
            module = importlib.import_module(name)
    except (Exception, SystemExit) as error:
        if isinstance(error, ModuleNotFoundError) and f"{name}.".startswith(f"{error.name}."):
            raise WorkerStartError(
                f"no module named {name!r} in {directory} or among the installed packages"
            ) from error
        raise WorkerStartError(f"cannot import {name}: {summary(error)}") from error
    # A second function of the same name hides the first, which no attribute then reveals.
    _distinct(task for task in defined if _is_within(task.__module__, name))
    return module


def import_object(reference: str) -> Any:
    """Return what `module:name` refers to. Raises `WorkerStartError`."""
    module, colon, name = reference.partition(":")
    if not colon:
        raise WorkerStartError(f"expected MODULE:NAME, such as myapp.tasks:timed: {reference!r}")
    try:
        return getattr(import_module(module), name)
    except AttributeError:
        raise WorkerStartError(f"module {module!r} has no attribute {name!r}") from None


def _is_within(name: str, package: str) -> bool:
    return f"{name}.".startswith(f"{package}.")


def _has_hooks(module: ModuleType) -> bool:
    return any(kinds_of(value) for value in vars(module).values())


def _collect(root: ModuleType, found: Application) -> None:
    for name, module in list(sys.modules.items()):
        if module is None or not _is_within(name, root.__name__):
            continue
        found.modules.append(name)
        for value in list(vars(module).values()):
            if issubclass(type(value), Task):  # `isinstance` would evaluate a lazy proxy
                found.tasks.append(value)
            for kind in kinds_of(value):
                hooks = found.startup if kind == "startup" else found.shutdown
                if value not in hooks:
                    hooks.append(value)


def _distinct(tasks: Iterable[Task[..., Any]]) -> list[Task[..., Any]]:
    """Drop repeats, and copies made by `with_options`. Raises if two functions share a name."""
    named: dict[tuple[str, str], Task[..., Any]] = {}
    for task in tasks:
        first = named.setdefault((task.queue, task.name), task)
        if first.function is not task.function:
            raise WorkerStartError(
                f"two tasks of queue {task.queue!r} are named {task.name!r}: "
                f"{location_of_function(first.function)} and "
                f"{location_of_function(task.function)}; rename one, or give it @task(name=...)"
            )
    return list(named.values())
