"""Serves tasks in queues other than their own, for the jobs that `with_options` sends there."""

from collections.abc import Sequence
from typing import Any

from timeball.client.tasks.definition import Task

_Tasks = Sequence[Task[..., Any]]


def copies_in(queue: str, tasks: _Tasks, present: _Tasks = ()) -> list[Task[..., Any]]:
    """Return a copy in `queue` of each task, unless its name is `present` or is ambiguous.

    The copies are not declared: any number of queues may come and go, such as one for each host.
    """
    taken = {name for each in present for name in (each.name, *each.aliases)}
    functions: dict[str, Any] = {}
    for task in tasks:
        for name in (task.name, *task.aliases):
            # Two queues may each have a task of this name. In a third, a job could mean either.
            if functions.setdefault(name, task.function) is not task.function:
                taken.add(name)
    copies = []
    for task in tasks:
        if taken.isdisjoint(names := (task.name, *task.aliases)):
            taken.update(names)
            copies.append(copy := task.with_options(queue=queue))
            copy.is_declared = False
    return copies


def with_rest_of_apps(served: _Tasks, program: _Tasks) -> list[Task[..., Any]]:
    """Add, in each queue of an app's task, the other tasks that the program has of that app.

    A task without an app is not added: a job with its bare name may be another program's.
    """
    tasks = list(served)
    for queue in dict.fromkeys(each.queue for each in served):
        present = [each for each in served if each.queue == queue]
        apps = {each.app for each in present} - {None}
        tasks += copies_in(queue, [each for each in program if each.app in apps], present)
    return tasks
