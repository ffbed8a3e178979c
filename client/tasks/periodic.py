"""Turns the schedules that tasks declare into the declaration that is sent to the cluster."""

import re
import sys
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, NamedTuple

from msgspec import UNSET
from msgspec.structs import replace

from timeball.client.errors import InvalidRequest, TimeballError
from timeball.client.messages import MAX_BATCH, DeclaredJob, ScheduleDeclaration
from timeball.client.messages.schedule_list import app_module
from timeball.client.runtime.lazy_imports import values_in
from timeball.client.runtime.script_names import importable_name, variables_of
from timeball.client.tasks.app import App, apps_of
from timeball.client.tasks.declared_job import (
    DECLARABLE,
    ScheduleSender,
    declared_job,
    form_in_use,
    owner_module,
    with_stored_fingerprints,
)
from timeball.client.tasks.definition import Task
from timeball.client.tasks.envelope import Envelope
from timeball.client.tasks.named_limits import with_call_limits
from timeball.client.tasks.queues import declaring_versions
from timeball.client.tasks.schedule_lookups import app_queue, own_job_names
from timeball.client.tasks.schedules import DeclaredSchedule
from timeball.client.tasks.time_zones import in_zone_of

_FIELD = re.compile(r"jobs\[(\d+)\]\.(?:job\.)?")


class InvalidSchedule(ValueError):
    """The job of a periodic task cannot be declared as it is written."""

    def __init__(self, task: Task[..., Any], detail: str, name: str = "") -> None:
        what = f"the schedule {name!r} of task" if name else "the periodic task"
        super().__init__(f"{what} {task.name!r} is invalid: {detail}")
        self.task = task


class _Entry(NamedTuple):
    """One schedule. It may be declared as any of `forms`: the current one, or one per alias."""

    task: Task[..., Any]
    label: str
    forms: tuple[DeclaredJob, ...]


class PeriodicTasks:
    """The schedules of a worker's tasks, and the request that declares them.

    `modules` are those that the tasks were found in, besides the modules that define them.
    With `names_script`, a script declares as the module that `timeball worker` would import.
    """

    def __init__(
        self,
        tasks: Sequence[Task[..., Any]],
        modules: Sequence[str] = (),
        names_script: bool = False,
    ) -> None:
        self._names_script = names_script
        entries = self._entries_by_name(tasks)
        self._entries = list(entries.values())
        self._decoders = {name: entry.task.arguments for name, entry in entries.items()}

        names, defined = self._own_modules(tasks, modules)
        apps = apps_of(tasks)
        defined += [task for app in apps for task in app.tasks.values()]
        self._app_objects = apps
        self._apps = sorted({app.name for app in apps})
        # The tasks of an app declare their jobs as `APP/MODULE`, and other tasks as `MODULE`.
        names += [app_module(app, name) for app in self._apps for name in names]
        self.names = {job.name for entry in self._entries for job in entry.forms}
        """The names that the jobs may have."""
        # A worker may serve only some of a module's tasks. Without these names, the cluster would
        # take the others' schedules for removed, and stop them.
        others = {name for task in defined for name in _job_names(task)} - self.names
        # Another program may have modules of the same names,
        # so the request holds only for these queues.
        queues = {queue for task in (*tasks, *defined) for queue in (task.queue, _queue_of(task))}
        self.request = ScheduleDeclaration(
            tuple(entry.forms[0] for entry in self._entries),
            tuple(names[:MAX_BATCH]),
            tuple(sorted(others)),
            queues=tuple(sorted(queues)),
            versions=declaring_versions(tasks, modules),
            app_queues={x.app.name: app_queue(x) for x in tasks if x.app} or UNSET,
        )

    def _module_name(self, module: str) -> str:
        # The module is part of a stored fingerprint, so other scripts must stay `__main__`.
        if self._names_script:
            return importable_name(module) or module
        return module

    def _own_modules(
        self, tasks: Sequence[Task[..., Any]], modules: Sequence[str]
    ) -> tuple[list[str], list[Task[..., Any]]]:
        """Return the modules that the declaration covers, and all tasks in them."""
        declaring = {each.module for task in tasks for each in task.declared_schedules}
        # Every script is `__main__`, so that name identifies no program.
        found = {*modules, *declaring, *(task.__module__ for task in tasks)}
        found |= {"__main__"} if self._names_script else set()
        names = sorted(set(map(self._module_name, found)) - {"__main__"})
        defined = [
            task for name in found if self._module_name(name) in names for task in _tasks_in(name)
        ]
        return names, defined

    def _entries_by_name(self, tasks: Sequence[Task[..., Any]]) -> dict[str, _Entry]:
        entries: dict[str, _Entry] = {}
        for entry in (entry for task in tasks for entry in self._entries_of(task)):
            first = entries.setdefault(entry.forms[0].name, entry)
            if (first.task.name, first.label) != (entry.task.name, entry.label):
                detail = f"task {first.task.name!r} has a schedule of the same name"
                raise InvalidSchedule(entry.task, detail, entry.label)
        return entries

    def _entries_of(self, task: Task[..., Any]) -> Iterator[_Entry]:
        # This is a copy that serves another queue. The schedules belong to the original.
        if task.queue != _queue_of(task):
            return
        if own_job_names(task):
            module = self._module_name(task.__module__)
            names = (task.name, *task.aliases)
            yield _Entry(task, "", tuple(_own_job(task, module, name) for name in names))
        for each in task.declared_schedules:
            named = each._replace(module=self._module_name(each.module))
            yield _Entry(task, each.name, (_declared_job(task, named),))

    async def resolve(self, client: ScheduleSender) -> ScheduleDeclaration:
        """Return the request, adapted to what earlier versions of the code have declared."""
        request = await self._resolve_names(client)
        jobs = await with_stored_fingerprints(client, request.jobs, self._decoders)
        return replace(request, jobs=jobs)

    async def _resolve_names(self, client: ScheduleSender) -> ScheduleDeclaration:
        """Choose the names of the jobs and of the modules.

        A renamed task keeps the job of its alias, which would otherwise run beside a new one. An
        app also vouches for the loaded modules that have no task left. One that is not loaded
        proves nothing, even if it cannot be found: it may be another service's.
        """
        renamed = [entry for entry in self._entries if len(entry.forms) > 1]
        if not (renamed or self._apps):
            return self.request
        probe = replace(
            self.request,
            jobs=tuple({job.name: job for each in renamed for job in each.forms}.values()),
            modules=tuple(app_module(app, "") for app in self._apps),
            dry_run=True,
        )
        try:
            probe = replace(probe, jobs=await with_stored_fingerprints(client, probe.jobs, {}))
            results = await client.declare_schedules(probe)
        except InvalidRequest:
            return self.request  # which is rejected too, with the position of the invalid job
        # `blame` relies on the jobs keeping the order of the entries.
        jobs = [form_in_use(e.forms, results if len(e.forms) > 1 else ()) for e in self._entries]
        modules = {each.module for each in results if each.module}
        known = sorted(name for name in modules if _is_loaded(name.rpartition("/")[2]))
        vouched = tuple(dict.fromkeys((*known, *self.request.modules)))
        # Such a module may have another `App` object of the same name, whose tasks are not served.
        loaded = (task for name in known for task in _tasks_in(name.rpartition("/")[2]))
        others = {*self.request.others, *(x for task in loaded for x in _job_names(task))}
        # It may also have been imported since this worker's start.
        others |= declared_names(self._app_objects)
        return replace(
            self.request,
            jobs=tuple(jobs),
            modules=vouched[:MAX_BATCH],
            others=tuple(sorted(others - self.names)),
        )

    def blame(self, error: TimeballError) -> InvalidSchedule | None:
        """Return a rejection of the request as the error of the task that it names, if any."""
        for item in error.errors:
            if found := _FIELD.match(item.field):
                task, label, _ = self._entries[int(found[1])]
                return InvalidSchedule(task, f"{item.field[found.end() :]}: {item.detail}", label)
        return None


def declared_names(apps: Iterable[App]) -> set[str]:
    """Return the names of the schedules that these apps have now."""
    return {name for app in apps for task in list(app.tasks.values()) for name in _job_names(task)}


def _job_names(task: Task[..., Any]) -> Iterator[str]:
    yield from own_job_names(task)
    yield from (each.name for each in task.declared_schedules)


def _queue_of(task: Task[..., Any]) -> str:
    return task.declared_options.get("queue", "default")


def _tasks_in(module: str) -> list[Task[..., Any]]:
    values = values_in(variables_of(module))
    # `isinstance` would evaluate a lazy object.
    return [value for value in values if issubclass(type(value), Task)]


def _is_loaded(module: str) -> bool:
    # `__main__` may be another script, and None in `sys.modules` blocks an import.
    return module != "__main__" and sys.modules.get(module) is not None


def _own_job(task: Task[..., Any], module: str, name: str) -> DeclaredJob:
    """Declare the schedule in a task's decorator, as a call of `name`."""
    try:
        given = with_call_limits(task.declared_options, task._parameters)
    except (InvalidRequest, TypeError) as error:
        raise InvalidSchedule(task, str(error), "") from error
    options = {key: value for key, value in given.items() if key in DECLARABLE}
    return _declared_job(task, DeclaredSchedule("", module, Envelope(name), options))


def _declared_job(task: Task[..., Any], schedule: DeclaredSchedule) -> DeclaredJob:
    module = owner_module(task.app, schedule.module)
    # Django's settings may have been loaded only after the task's module.
    options = {**schedule.options, "schedule": in_zone_of(task.app, schedule.options["schedule"])}
    try:
        return declared_job(module, schedule.call, options, schedule.name)
    except (InvalidRequest, TypeError, ValueError) as error:
        raise InvalidSchedule(task, str(error), schedule.name) from error
