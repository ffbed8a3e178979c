"""Finds the tasks that a worker serves for its apps, and warns of those that it would miss.

The jobs of a missed task would wait for a worker without any error. That happens in two ways:

- An included module uses the plain `@task`, which belongs to no app.
- The app's file runs as a script, and an included module imports it again by its name. Python then
  runs the file twice, and the module's tasks join the *second copy* of the app.
"""

import functools
import logging
import sys
from collections.abc import Callable, Iterable, Sequence
from importlib import import_module
from typing import Any

from timeball.client.runtime.lazy_imports import pending_definitions, values_in
from timeball.client.runtime.script_names import importable_name, variables_of
from timeball.client.tasks.app import APPS, App
from timeball.client.tasks.definition import Task, recording_definitions
from timeball.client.tasks.script import file_of


def tasks_in(given: Sequence[Task[..., Any] | App] | App) -> list[Task[..., Any]]:
    """Replace each app with its tasks, after importing the modules that it includes."""
    tasks: list[Task[..., Any]] = []
    apps: list[App] = []
    if isinstance(given, App):
        given = [given]
    load_definitions()  # a plain task may have its hooks and schedules in such a module too
    for each in given:
        if not isinstance(each, Task | App):
            raise TypeError(f"not a task: {each!r}; decorate it with @task, or use Worker.serve")
        if not isinstance(each, App):
            tasks.append(each)
            continue
        for module in each.include:
            import_module(module)
        load_definitions()
        apps.append(each)
        tasks += each.tasks.values()
    warn_of_plain_tasks(apps, tasks)
    check_second_copies(apps, tasks)
    # This comes last, because the checks above explain why an app seems to have no tasks.
    for app in apps:
        if not app.tasks:
            raise ValueError(f"app {app.name!r} has no tasks: list their modules in include=[...]")
    return tasks


def load_definitions(load: Callable[[str], object] = import_module) -> None:
    """Import the lazily imported modules that may have tasks, and log those that fail.

    The program may never use such a module here: it may be for another platform.
    """
    for name in pending_definitions():
        with recording_definitions() as defined:
            try:
                load(name)
            except (Exception, SystemExit) as error:
                # An app would serve the tasks of a module that has run only in part.
                if any(task.__module__ not in sys.modules for task in defined):
                    raise
                _log_failure(name, str(error))


@functools.cache  # a worker searches several times as it starts
def _log_failure(module: str, reason: str) -> None:
    logging.getLogger("timeball.worker").error(
        "no task of the lazily imported module %s is served: %s; if it has none, import it in the "
        "function that uses it",
        module,
        reason,
    )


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
            # The file's own tasks are served from the first copy, perhaps under other names.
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
    values = values_in(variables_of(module))
    tasks = [x for x in values if issubclass(type(x), Task)]  # `isinstance` evaluates lazy proxies
    # A task that the module has only imported may be meant for another worker.
    return [x for x in tasks if x.app is None and f"{x.__module__}.".startswith(f"{module}.")]
