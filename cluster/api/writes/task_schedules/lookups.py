"""Finds the declaration that a task's schedule follows, and the schedule that a caller means.

A schedule follows a declaration of its own app, in the queue where it was put or in one that the
task has moved to. Only an API key that may use both queues can move a task, so no key reaches the
schedules of other queues by declaring a task, or another queue by putting a schedule.

Several deployments of one app may share a cluster, each with the task in a queue of its own. They
look exactly like old and new code, so a task has moved only if a request has said so.
"""

from __future__ import annotations

import functools

import msgspec

from timeball.client.definitions.job_names import schedule_job_name, task_owner
from timeball.client.errors import PermissionDenied
from timeball.client.messages import OfTask, TaskDefinition, owner_of
from timeball.cluster.services.scope import ScopedCall
from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.model.records import Job
from timeball.cluster.state.model.task_schedules import home_of
from timeball.cluster.state.schema import feature_levels
from timeball.cluster.state.schema.declarations import TaskDeclaration
from timeball.cluster.state.schema.task_schedules import Lineage

_MAX_RENAMES = 8


@functools.lru_cache(maxsize=256)
def definition_in(packed: bytes) -> TaskDefinition:
    """Decode the definition of a declared task."""
    return msgspec.msgpack.decode(packed, type=TaskDefinition)


def lineage_of(task: TaskDeclaration) -> Lineage:
    """Return a declaration's lineage. Of an older one, nothing is known beyond its own queue."""
    return task.lineage or Lineage(scope=(task.queue,))


def declared(state: StateMachine, name: str, app: str, queue: str) -> TaskDeclaration | None:
    """Return the declaration of the task that an app had in a queue, even if it is an alias."""
    candidates = (
        one
        for one in state.declarations.tasks.named(name).values()
        if app in ("", one.app) and not lineage_of(one).is_copy and queue in queues_of(one)
    )
    return min(candidates, key=lambda one: (one.queue != queue, one.queue), default=None)


def present(state: StateMachine, name: str, app: str, queue: str) -> TaskDeclaration | None:
    """Like `declared`, after the task's renames and their rollbacks."""
    for one in state.declarations.tasks.taking_over(name):
        if app in ("", one.app) and queue in queues_of(one):
            return one
    task = declared(state, name, app, queue)
    for _ in range(_MAX_RENAMES):
        if task is None or not (new_name := definition_in(task.definition).alias_of):
            return task
        task = declared(state, new_name, task.app, task.queue)
    return None


def queues_of(task: TaskDeclaration) -> tuple[str, ...]:
    """Return the queues whose schedules follow a task: its own, then those that it has left."""
    return task.queue, *lineage_of(task).former_queues


def anchor_of(job: Job) -> str:
    """Return a queue of the declaration that a task's schedule follows."""
    put = job.options.put
    return (put and put.declared_in) or job.queue


def followed_by(state: StateMachine, job: Job) -> TaskDeclaration | None:
    """Return the declaration that a task's schedule follows."""
    return present(state, job.options.task, job.options.app, anchor_of(job))


def follows_queue(state: StateMachine, job: Job) -> bool:
    """Return whether a task's schedule moves with its task."""
    if state.level < feature_levels.TASK_SCHEDULES:
        return False
    if (put := job.options.put) is not None:
        return "queue" not in put.given
    task = declared(state, job.options.task, job.options.app, job.queue)
    baseline = None if task is None else lineage_of(task).baseline
    return task is not None and job.queue == (task.queue if baseline is None else baseline[0])


def name_given(job: Job) -> str:
    """Return the name that the put gave. If it is not stored, return one that finds the job too."""
    assert job.recurrence is not None
    put = job.options.put
    return (put and put.name) or job.recurrence.name.removeprefix(f"{home_of(job)}.")


def duplicates_of(state: StateMachine, job: Job) -> list[Job]:
    """Return the surplus schedules of a job's task and name, which may include the job.

    New code that puts a schedule before the move is recorded does not find the one in the old
    queue. The one that was put in the task's latest queue stays.
    """
    if (task := followed_by(state, job)) is None or not lineage_of(task).former_queues:
        return []
    name = name_given(job)
    jobs = {queue: state.named(schedule_job_name(queue, name)) for queue in queues_of(task)}
    return [
        one
        for queue, one in jobs.items()
        if one is not None
        and home_of(one) == queue
        and followed_by(state, one) is task
        and (one.options.put is None or "queue" not in one.options.put.given)
    ][1:]


def require_reachable(call: ScopedCall, job: Job) -> None:
    """Raise PermissionDenied if the caller's schedule has left the caller's queues."""
    if not call.may_see(job):
        raise PermissionDenied(
            "this schedule has moved with its task to a queue that this API key may not use: give"
            " the application a key for the task's new queue"
        )


class CallersTask:
    """A task as one request describes it, which may be older or newer than its declaration."""

    def __init__(self, call: ScopedCall, of_task: OfTask) -> None:
        self._call, self._state, self._of_task = call, call.services.state, of_task
        self._own_queue = of_task.task_queue or of_task.queue
        self.declaration = self._declaration()
        self.names = {of_task.task, *of_task.aliases}
        if self.declaration is not None:
            self.names |= {self.declaration.name, lineage_of(self.declaration).takes_over} - {""}
        self._owners = set(map(task_owner, self.names))

    def _declaration(self) -> TaskDeclaration | None:
        """The caller may run new code before any worker has declared it."""
        of_task, queue = self._of_task, self._own_queue
        names = (of_task.task, *of_task.aliases) if self._call.may_use(queue) else ()
        return next(
            filter(None, (present(self._state, x, of_task.app, queue) for x in names)), None
        )

    def owns(self, job: Job) -> bool:
        """Return whether a job is a schedule of this task. Other programs may use its name."""
        if job.timetable_ended and self._is_followed(job):
            return bool(home_of(job))  # no deploy renames it, so it may have any former name
        if owner_of(job.options.tags) not in self._owners:
            return False
        is_of_app = job.options.app in ("", self._of_task.app)
        return (
            job.queue == self._of_task.queue
            or (is_of_app and self._own_queue in (anchor_of(job), home_of(job)))
            or self._is_followed(job)
        )

    def namesakes(self) -> list[Job]:
        """Return the task's schedules of the caller's name. The caller may not see them all."""
        homes = {home for name in self.names for home in self._state.recurring.homes_of(name)}
        queues = dict.fromkeys((self._of_task.queue, *sorted(homes)))
        jobs = (self._state.named(schedule_job_name(x, self._of_task.name)) for x in queues)
        return [job for job in jobs if job is not None and self.owns(job)]

    def job_name(self) -> str:
        """Return the name of the job that the caller means, whether or not it exists.

        Old and new code get the same, so that they do not each create a schedule. A caller who
        states a queue means a schedule of that queue.
        """
        call, queue, task = self._call, self._of_task.queue, self.declaration
        follows = "queue" not in self._of_task.given
        for job in self.namesakes():
            has_moved = follows and self._is_followed(job) and follows_queue(self._state, job)
            is_reachable = call.may_see(job) or call.may_use(home_of(job))
            if is_reachable and (has_moved or queue in (job.queue, home_of(job))):
                assert job.recurrence is not None
                return job.recurrence.name
        homes = self._state.ended_schedules.homes if follows and task else {}
        for home in (queue, *sorted({*homes.get("", ()), *homes.get(self._of_task.app, ())})):
            ended = call.ended_schedule(name := schedule_job_name(home, self._of_task.name))
            is_meant = ended is not None and (home == queue or follows_queue(self._state, ended))
            if ended is not None and is_meant and self.owns(ended):
                return name
        if follows and task is not None and call.may_use(task.queue):
            queue = task.queue
        return schedule_job_name(queue, self._of_task.name)

    def _is_followed(self, job: Job) -> bool:
        return self.declaration is not None and followed_by(self._state, job) is self.declaration
