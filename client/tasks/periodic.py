"""Turns tasks with `@task(schedule=…)` into the declaration that is sent to the cluster."""

from __future__ import annotations

import re
import sys
from collections.abc import Iterable, Sequence
from typing import Any

from timeball.client.errors import InvalidRequest, TimeballError
from timeball.client.messages import MAX_BATCH, DeclaredJob, Recurring, ScheduleDeclaration
from timeball.client.tasks.declared_job import DECLARABLE, declared_job, name_of
from timeball.client.tasks.definition import Task

_FIELD = re.compile(r"jobs\[(\d+)\]\.(?:job\.)?")


class InvalidSchedule(ValueError):
    """The job of a periodic task cannot be declared as it is written."""

    def __init__(self, task: Task[..., Any], detail: str) -> None:
        super().__init__(f"the periodic task {task.name!r} is invalid: {detail}")
        self.task = task


class PeriodicTasks:
    """The periodic ones among a worker's tasks, and the request that declares them.

    `modules` are those that the tasks were found in, besides the modules that define them.
    """

    def __init__(self, tasks: Sequence[Task[..., Any]], modules: Iterable[str] = ()) -> None:
        self.tasks: list[Task[..., Any]] = []
        self.skipped: list[str] = []
        """Why tasks that have a schedule are not declared."""
        jobs: dict[str, DeclaredJob] = {}
        for task in filter(_is_periodic, tasks):
            if reason := _why_not_declared(task):
                self.skipped.append(f"task {task.name!r} is not scheduled by workers: {reason}")
            elif task.queue == _queue_of(task) and job_name(task) not in jobs:
                self.tasks.append(task)
                jobs[job_name(task)] = _declared_job(task)
        # Every script is `__main__`, so that name identifies no program.
        names = sorted({*modules, *(task.__module__ for task in tasks)} - {"__main__"})
        defined = [task for name in names for task in _tasks_in(name)]
        others = {job_name(task) for task in filter(_is_periodic, defined)} - jobs.keys()
        queues = {queue for task in (*tasks, *defined) for queue in (task.queue, _queue_of(task))}
        self.request = ScheduleDeclaration(
            tuple(jobs.values()),
            tuple(names[:MAX_BATCH]),
            tuple(sorted(others)),
            queues=tuple(sorted(queues)),
        )

    def blame(self, error: TimeballError) -> InvalidSchedule | None:
        """Return a rejection of the request as the error of the task that it names, if any."""
        for item in error.errors:
            if found := _FIELD.match(item.field):
                detail = f"{item.field[found.end() :]}: {item.detail}"
                return InvalidSchedule(self.tasks[int(found[1])], detail)
        return None


def job_name(task: Task[..., Any]) -> str:
    """Return the name of a periodic task's job."""
    return name_of(_queue_of(task), task.name)


def _queue_of(task: Task[..., Any]) -> str:
    return task.declared_options.get("queue", "default")


def _is_periodic(task: Task[..., Any]) -> bool:
    return isinstance(task.declared_options.get("schedule"), Recurring)


def _tasks_in(module: str) -> list[Task[..., Any]]:
    values = list(getattr(sys.modules.get(module), "__dict__", {}).values())
    return [value for value in values if issubclass(type(value), Task)]


def _why_not_declared(task: Task[..., Any]) -> str:
    """Such a task's schedule is a default for `submit`, as it was before workers declared jobs."""
    try:
        task.envelope()
    except TypeError:
        return "it needs arguments; give its parameters defaults"
    given = {name for name, value in task.declared_options.items() if value is not None}
    if extra := given - DECLARABLE:
        return f"{min(extra)} applies only to submitted jobs; remove it"
    return ""


def _declared_job(task: Task[..., Any]) -> DeclaredJob:
    try:
        return declared_job(task.__module__, task.envelope(), task.declared_options)
    except (InvalidRequest, TypeError, ValueError) as error:
        raise InvalidSchedule(task, str(error)) from error
