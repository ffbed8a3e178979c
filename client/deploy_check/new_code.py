"""Decides whether new code has the task of a job, and accepts its arguments.

A cluster may serve several programs, and `timeball deploy check` sees the code of only one. So a
missing task is an error only if the job seems to be this program's: by its task's name, app,
module or queue. A *verdict* is a problem that was found, so None means that there is none.
"""

import sys
from collections.abc import Sequence
from typing import Any

from timeball.client.definitions.sensitive import names_in
from timeball.client.deploy_check.report import Verdict
from timeball.client.handlers.outcomes import failed
from timeball.client.messages import FoundExecution, Reaction, TaskView, is_reference
from timeball.client.tasks import Task
from timeball.client.tasks.endings import ending_parameter
from timeball.client.tasks.envelope import envelope_of
from timeball.client.worker.hosting.discovery import Discovered
from timeball.client.workflows.steps import INPUTS

_UNREAD = Verdict("unchecked", "the types of sensitive arguments and of those in the object store")


class NewCode:
    """The tasks that are about to be deployed, beside those that the cluster knows."""

    def __init__(self, found: Discovered, declared: Sequence[TaskView]) -> None:
        # Waiting jobs may carry a task's former name, which its aliases still serve.
        self._tasks = {(x.queue, name): x for x in found.tasks for name in (x.name, *x.aliases)}
        apps = [*found.apps, *(each.app for each in found.tasks if each.app)]
        self.versions = {f"{app.name}@{app.version}" for app in apps if app.version}
        self._apps = {app.name for app in apps}
        self._modules = {*found.modules, *(each.__module__ for each in found.tasks)}
        self._queue_of = {name: queue for queue, name in self._tasks}
        self._queues = {each.queue for each in found.tasks}
        self._queues_without_app = {each.queue for each in found.tasks if each.app is None}
        self._app_queues = {(each.queue, each.app) for each in found.tasks if each.app}
        self._declared_apps = {(each.queue, each.name): each.app for each in declared}
        self._aliases = {(x.queue, x.definition.get("alias_of")): x.name for x in declared}
        self._in_any_queue = found.in_any_queue
        self._is_new_app = bool(apps) and self._apps.isdisjoint(self._declared_apps.values())

    def task(self, queue: str, name: str) -> Task[..., Any] | None:
        """Return the task that would run a job. One that is declared in `queue` may have moved."""
        # A caller may choose another queue, and a worker that is given that queue serves the task.
        if (queue, name) not in self._tasks and name in self._in_any_queue:
            task = self._tasks[self._queue_of[name], name]
            if (queue, name) not in self._declared_apps or (queue, task.app) in self._app_queues:
                return task
        return self._tasks.get((queue, name))

    def task_named(self, name: str) -> Task[..., Any] | None:
        """Return the task that has a name or an alias, in whichever queue."""
        return self._tasks.get((self._queue_of.get(name, ""), name))

    def before_rename(self, queue: str, name: str) -> Task[..., Any] | None:
        """Return the task as this code has it, if later code has renamed it to `name`."""
        return self._tasks.get((queue, self._aliases.get((queue, name), "")))

    def if_left_behind(self, job: FoundExecution, otherwise: Verdict) -> Verdict:
        """Judge the run of a declared schedule that neither moves nor stops."""
        task = self.task_named(job.task)
        if task is None and job.origin != "timetable":
            return otherwise
        if task is None:
            return Verdict(
                # In another queue, it may be that of another service of the same app.
                otherwise.severity if job.queue in self._queues else "warning",
                "the new code has no such task, and its schedule goes on; unless other workers run "
                f"it, end it with `timeball job cancel --name {job.job_name}`",
            )
        return Verdict(
            "error",
            f"the new code has this task only in queue {task.queue!r}, and its schedule stays; "
            f"check and apply with `--prune --queue {job.queue}`, or give another region's App its "
            "own name",
        )

    def declared_app(self, queue: str, name: str) -> str | None:
        """Return the app that has declared a task in a queue: "" for none, None if nothing has."""
        return self._declared_apps.get((queue, name))

    def judge_reaction(self, reaction: Reaction) -> Verdict | None:
        """Judge the job that a job's ending will create."""
        if (task := self.task(reaction.queue, reaction.task)) is None:
            return self.without_task(reaction.queue, reaction.task, reaction.app)
        return _unless_reacting(task)

    def if_renamed(self, job: FoundExecution) -> Verdict | None:
        """Judge a job that stays with its app. A renamed app looks exactly like a new one."""
        if not (self._is_new_app and self.task(job.queue, job.task)):
            return None
        return Verdict(
            "warning",
            f"these jobs stay with the workers of app {job.app!r}; if this is that app under a "
            f"new name, give its workers `--tag of-app:{job.app}`",
        )

    def other_app(self, job: FoundExecution) -> str:
        """Return the app that has enqueued a job, unless it is one of this code's."""
        return "" if job.app in self._apps else job.app

    def stays_with_its_app(self, job: FoundExecution) -> bool:
        """Return whether another app has both enqueued a job and declared its task."""
        declared_by = self._declared_apps.get((job.queue, job.task))
        return bool(self.other_app(job)) and job.app == declared_by

    def without_task(self, queue: str, name: str, enqueued_by: str = "") -> Verdict | None:
        """Judge a job whose task is missing. Returns None for that of another program."""
        app = enqueued_by if enqueued_by in self._apps else None
        app = self._declared_apps.get((queue, name)) or app
        # A job without a task is served by a handler or a command, which this check cannot see.
        if not name or (app and app not in self._apps):
            return None
        if name in self._queue_of:
            return Verdict(
                "error",
                f"the new code has this task only in queue {self._queue_of[name]!r}; move the "
                "jobs there, or keep a worker for them",
            )
        missing = "the new code has no such task"
        elsewhere = f"{missing}; keep it, or name its module too if other workers run it"
        module = name.rpartition(".")[0]
        is_unloaded = module and module not in self._modules and module not in sys.modules
        if app and is_unloaded and queue not in self._queues:
            return Verdict("warning", elsewhere)  # another service may have the same app
        if app or module in self._modules:
            return Verdict("error", f"{missing}; keep it, or list its name in another's aliases")
        if queue not in self._queues:
            return None
        return Verdict(
            # Apps may share a queue with other programs, so there the task may be another's.
            "error" if queue in self._queues_without_app else "warning",
            elsewhere,
        )


def check_arguments(task: Task[..., Any], payload: Any) -> Verdict | None:
    """Judge the payload of a search result, which lacks sensitive and large values."""
    if is_reference(payload) or (type(payload) is dict and is_reference(payload.get("types"))):
        return _UNREAD
    try:
        return _decode(task, payload)
    except Exception as error:  # noqa: BLE001 (validators and codecs are the user's code)
        return _misfit(failed(error).message)


def _decode(task: Task[..., Any], payload: Any) -> Verdict | None:
    call = envelope_of(payload)
    if call.ending is not None:  # it gets any arguments of the job that has ended
        return _unless_reacting(task)
    if misfit := task.fit.misfit(call.args):
        return _misfit(misfit)
    masked = names_in(payload)
    unread = {name for name, value in call.args.items() if name in masked or is_reference(value)}
    # A workflow step gets its inputs from earlier steps, so they have no values yet.
    left_out = frozenset({*unread, INPUTS, *call.args.get(INPUTS, ())})
    task._parameters.decode(
        {name: value for name, value in call.args.items() if name not in left_out},
        [hint for hint in call.types if hint[1] not in left_out],
        left_out,
    )
    return _UNREAD if unread else None


def _unless_reacting(task: Task[..., Any]) -> Verdict | None:
    return None if ending_parameter(task._parameters) else _misfit("the task takes no Ending")


def _misfit(detail: str) -> Verdict:
    return Verdict("error", f"the arguments do not fit: {detail}")
