"""Selects the task that a delivered job names."""

from __future__ import annotations

import logging
import sys
from collections.abc import Iterable, Sequence
from importlib import import_module
from typing import Any

from timeball.client.definitions.canonical import digest
from timeball.client.handlers.context import ExecutionContext
from timeball.client.handlers.executors import HandlerSpec, check_importable
from timeball.client.messages import (
    MAX_CLAIMED_TASKS,
    MAX_TASK_NAME,
    VERSION_TAG,
    Decline,
    Delivery,
)
from timeball.client.messages.worker import MAX_WORKER_APPS
from timeball.client.runtime.loaded_sources import record_new_modules
from timeball.client.runtime.script_names import importable_name
from timeball.client.tasks.app import APPS, App
from timeball.client.tasks.batch import BatchTask
from timeball.client.tasks.definition import Task
from timeball.client.tasks.envelope import envelope_of
from timeball.client.tasks.script import file_of


class UnknownTask(Exception):
    """The worker has no task with the name in the payload.

    A worker gets such a job only if it was created before all nodes ran release 0.4.0. The attempt
    fails and is retried by the retry policy, because a newer worker may have the task.
    """


def tasks_in(given: Sequence[Task[..., Any] | App] | App) -> list[Task[..., Any]]:
    """Replace each app with its tasks, after importing the modules that it includes."""
    tasks: list[Task[..., Any]] = []
    apps: list[App] = []
    for each in [given] if isinstance(given, App) else given:
        if not isinstance(each, Task | App):
            raise TypeError(f"not a task: {each!r}; decorate it with @task, or use Worker.serve")
        if not isinstance(each, App):
            tasks.append(each)
            continue
        for module in each.include:
            import_module(module)
        apps.append(each)
        tasks += each.tasks.values()
    warn_of_plain_tasks(apps, tasks)
    check_second_copies(apps, tasks)
    for app in apps:
        if not app.tasks:
            raise ValueError(f"app {app.name!r} has no tasks: list their modules in include=[...]")
    return tasks


def check_second_copies(
    apps: Iterable[App],
    served: Sequence[Task[..., Any]],
    queues: Sequence[str] = (),
    *,
    prunes: bool = False,
) -> None:
    """Log the tasks that are not `served`, because their app's file was imported under two names.

    Raises ValueError if the app includes their module, and either nothing is served or the caller
    `prunes`, and so would delete their schedules.
    """
    names = {task.name for task in served}
    for app in apps:
        for copy in _copies_of(app):
            lost = [x for x in copy.tasks.values() if x.name not in names]
            modules = {x.__module__ for x in lost if not queues or x.queue in queues}
            modules.discard(copy.module)
            text = (
                f"the tasks of {', '.join(sorted(modules))} belong to a second copy of app "
                f"{app.name!r}, because its file is loaded as both {app.module!r} and "
                f"{copy.module!r}; start the worker with `timeball worker {copy.module}`, or "
                "create the App in a module that all others import under one name"
            )
            if modules.intersection(app.include) and (prunes or not served):
                raise ValueError(text)
            if modules:
                logging.getLogger("timeball.worker").warning("%s", text)


def _copies_of(app: App) -> list[App]:
    file = file_of(sys.modules.get(app.module))
    namesakes = [x for x in APPS.copy().values() if x.name == app.name and x.module != app.module]
    return [x for x in namesakes if file and file_of(sys.modules.get(x.module)) == file]


def warn_of_plain_tasks(apps: Iterable[App], served: Sequence[Task[..., Any]]) -> None:
    """Log the tasks without an app that an included module defines, and that are not `served`."""
    functions = {id(each.function) for each in served}  # a callable need not be hashable
    for app in apps:
        for module in app.include:
            ignored = {x.name for x in _plain_tasks_of(module) if id(x.function) not in functions}
            if ignored:
                logging.getLogger("timeball.worker").warning(
                    "app %(app)r includes %(module)s, but this worker does not run its tasks "
                    "%(names)s, because a plain @task belongs to no app. Define them with "
                    "@app.task, or give the worker that module too: `timeball worker %(own)s "
                    "%(module)s`, or run_worker([app, %(module)r])",
                    {
                        "app": app.name,
                        "module": module,
                        "names": ", ".join(sorted(ignored)),
                        "own": importable_name(app.module) or "MODULE",
                    },
                )


def _plain_tasks_of(module: str) -> list[Task[..., Any]]:
    """Return the tasks without an app that a module has, and defines itself or in a submodule."""
    values = list(getattr(sys.modules.get(module), "__dict__", {}).values())
    tasks = [x for x in values if issubclass(type(x), Task)]  # `isinstance` evaluates lazy proxies
    return [x for x in tasks if x.app is None and f"{x.__module__}.".startswith(f"{module}.")]


class TaskRoute:
    """Selects the task of one queue that a payload names."""

    def __init__(self, queue: str, tasks: Sequence[Task[..., Any]]) -> None:
        self._queue = queue
        self._tasks = {name: each for each in tasks for name in (each.name, *each.aliases)}
        shapes = sorted((name, each.fit.shape) for name, each in self._tasks.items())
        self.code = digest(repr(shapes).encode())
        """Equal for workers that accept the same jobs."""
        self.batch_tasks = {name for name, x in self._tasks.items() if isinstance(x, BatchTask)}
        names = {each.app.name for each in tasks if each.app is not None}
        self.apps = tuple(sorted(names)) if len(names) <= MAX_WORKER_APPS else ()
        apps = {each.app for each in tasks if each.app is not None and each.app.version}
        self.tags = tuple(sorted({f"{VERSION_TAG}{app.name}@{app.version}" for app in apps}))

    @property
    def claimable(self) -> tuple[str, ...]:
        """The names for a claim; none if there are too many, so that the worker takes any job.

        A job whose name is too long has no task, and reaches every worker anyway.
        """
        fitting = tuple(sorted(name for name in self._tasks if len(name) <= MAX_TASK_NAME))
        return fitting if len(fitting) <= MAX_CLAIMED_TASKS else ()

    @property
    def own_queues(self) -> dict[str, str]:
        """The field of `ServedQueue`: the queues of the tasks that are only copies in this one."""
        queues = {
            x: self._tasks[x].declared_options.get("queue", "default") for x in self.claimable
        }
        return {name: queue for name, queue in queues.items() if queue != self._queue}

    @classmethod
    def by_queue(cls, tasks: Sequence[Task[..., Any]]) -> dict[str, TaskRoute]:
        """Return a route per queue. Raises ValueError if two tasks of a queue share a name."""
        record_new_modules()  # those imported after the tasks, before a deploy replaces their files
        queues: dict[str, dict[str, Task[..., Any]]] = {}
        for each in tasks:
            named = queues.setdefault(each.queue, {})
            for name in (each.name, *each.aliases):
                if name in named:
                    raise ValueError(f"two tasks of queue {each.queue!r} are named {name!r}")
                named[name] = each
            check_importable(each.handling, f"the task {each.name!r}")
            each._parameters.resolve()
        return {queue: cls(queue, list(named.values())) for queue, named in queues.items()}

    def task_of(self, context: ExecutionContext) -> Task[..., Any] | None:
        """Return the task that a delivery names, if this route has it."""
        try:
            return self._tasks[context.delivery.payload["task"]]
        except (KeyError, TypeError):
            return None

    def decline(self, delivery: Delivery, code: str) -> Decline | None:
        """Return the report for a job that should wait for a worker with other `code`."""
        try:
            payload = delivery.payload
            fit = self._tasks[payload["task"]].fit
            misfit = fit.misfit(payload.get("args", {}))
        except (AttributeError, KeyError, TypeError):  # running it gives a clear error
            return None
        if not (misfit and fit.wait_ms) or "ending" in payload:
            return None
        return Decline(delivery.execution_id, delivery.token, code, misfit, fit.wait_ms)

    def __call__(self, context: ExecutionContext) -> HandlerSpec:
        try:
            return self._tasks[context.delivery.payload["task"]].handling
        except (KeyError, TypeError):
            pass
        name = envelope_of(context.payload).task  # raises if it is no task call, with the reason
        known = ", ".join(sorted(self._tasks))
        raise UnknownTask(
            f"this worker has no task {name!r} for queue {self._queue!r}; it has: {known}"
        )
