"""Named schedules of a task, with arguments: declared in code, or put while the program runs."""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping
from typing import Any, Generic, NamedTuple, ParamSpec, cast

from timeball.client.api.client import Client
from timeball.client.api.sync_client import run_sync
from timeball.client.current import current_client, current_sync_client
from timeball.client.errors import Conflict, from_problem
from timeball.client.handlers.context import CURRENT
from timeball.client.hooks.calling import uses_django
from timeball.client.messages import (
    OWNER_TAG,
    Every,
    JobChanged,
    JobPut,
    NamedJob,
    Recurring,
    Timetable,
)
from timeball.client.messages.schedule_list import MAX_OWNER
from timeball.client.tasks.declared_job import (
    DECLARABLE,
    digest,
    name_of,
    undeclarable,
    without_pile_up,
)
from timeball.client.tasks.envelope import Envelope
from timeball.client.tasks.options import warn_if_seconds
from timeball.client.times import normalized

P = ParamSpec("P")

_DAILY = Every(86_400_000)
_HASH_CHARS = 16
"""Enough for one name per user: two that are shortened must not become the same."""


class DeclaredSchedule(NamedTuple):
    """One call of `declare_schedule`, which was made in `module`. `name` is the job's."""

    name: str
    module: str
    call: Envelope
    options: Mapping[str, Any]


class ScheduleMethods(Generic[P]):
    """A base of `Task`. Each schedule is a recurring job named `QUEUE.NAME`, with its options."""

    declared_schedules: list[DeclaredSchedule]
    """Shared with the copies that `with_options` makes."""

    def declare_schedule(
        self, name: str, schedule: Timetable, /, *args: P.args, **kwargs: P.kwargs
    ) -> None:
        """Have the task's workers keep a recurring job that calls it with these arguments.

        Call it at the top level of a module that the workers import. It sends nothing itself. For
        a schedule that is made while the program runs, use `put_schedule`.

        Raises:
            TypeError: The arguments do not match, or the schedule does not recur.
            ValueError: The task already declares this name.
            RuntimeError: It was called in a task.
        """
        task: Any = self
        module = sys._getframe(1).f_globals.get("__name__", task.__module__)
        if CURRENT.get(None) is not None and sys._getframe(1).f_code.co_name != "<module>":
            raise RuntimeError(
                f"{task.name}: workers declare schedules when they start; in a task, use "
                "put_schedule"
            )
        options, call = _options(task, schedule), task.envelope(*args, **kwargs)
        new = DeclaredSchedule(_job_name(task, name), module, call, options)
        if new in self.declared_schedules:  # the module runs again, as it does after a reload
            return
        if any(each.name == new.name for each in self.declared_schedules):
            raise ValueError(f"{task.name}: two schedules are named {name!r}; rename one")
        self.declared_schedules.append(new)

    def put_schedule(
        self, name: str, schedule: Timetable, /, *args: P.args, **kwargs: P.kwargs
    ) -> JobChanged | None:
        """Create or update the schedule `name`, which calls the task with these arguments.

        It uses the current client, and stays until `delete_schedule`. A repeat changes nothing.
        Inside Django's `atomic()`, it only has the cluster check the name and the schedule, and
        returns None. The change is made after the commit, and not after a rollback. A crash just
        after the commit loses it, so the call issues a `RuntimeWarning`.

        Raises:
            TypeError: The arguments do not match, or the schedule does not recur.
            Conflict: Another task, or a declaration, uses this name in the queue.
            TimeballError: As for `Client.put_job`.
        """
        client, job = current_sync_client().stepped, _job(self, schedule, args, kwargs)
        if not django_transactions():
            return run_sync(_put(client, self, name, job))
        run_sync(_find(client, self, name, job["schedule"]))
        _after_commit(self, lambda: run_sync(_put(client, self, name, job)))
        return None

    async def aput_schedule(
        self, name: str, schedule: Timetable, /, *args: P.args, **kwargs: P.kwargs
    ) -> JobChanged | None:
        """Like `put_schedule`, for async code."""
        if blocking := await _in_transaction_thread(self.put_schedule):
            return cast("None", await blocking(name, schedule, *args, **kwargs))
        return await _put(current_client(), self, name, _job(self, schedule, args, kwargs))

    def delete_schedule(self, name: str) -> bool:
        """Cancel a schedule of `put_schedule` and its unfinished runs. Return whether it existed.

        Inside Django's `atomic()`, it is cancelled after the commit, with a warning as for a put.
        Raises `Conflict` if another task, or a declaration, uses this name in the queue.
        """
        client = current_sync_client().stepped
        if not django_transactions():
            return run_sync(_delete(client, self, name))
        job_id = run_sync(_find(client, self, name))
        _after_commit(self, lambda: run_sync(_delete(client, self, name)))
        return bool(job_id)

    async def adelete_schedule(self, name: str) -> bool:
        """Like `delete_schedule`, for async code."""
        if blocking := await _in_transaction_thread(self.delete_schedule):
            return bool(await blocking(name))
        return await _delete(current_client(), self, name)


def django_transactions() -> list[Any]:
    """Return the Django connections of this thread that are inside `atomic()`."""
    if not uses_django():
        return []
    from timeball.client.outbox.django_transactions import open_transactions

    return open_transactions()


def _after_commit(task: Any, action: Callable[[], object]) -> None:
    from timeball.client.outbox.django_transactions import after_commit, warn_of_schedule_change

    warn_of_schedule_change(task.name)
    after_commit(django_transactions(), action)


async def _in_transaction_thread(function: Callable[..., Any]) -> Callable[..., Any] | None:
    """Return a form of `function` that runs in this coroutine's Django transaction, if any."""
    if not uses_django():
        return None
    from asgiref.sync import sync_to_async

    return sync_to_async(function) if await sync_to_async(django_transactions)() else None


def _job_name(task: Any, name: str) -> str:
    if not isinstance(name, str) or not name:
        raise TypeError(f"{task.name}: expected the schedule's name as a string, got {name!r}")
    return name_of(task.queue, name, _HASH_CHARS)


def _options(task: Any, schedule: Timetable) -> dict[str, Any]:
    """Return the task's options for a job with this schedule. Raises TypeError."""
    if not isinstance(schedule, Recurring):
        raise TypeError(
            f"{task.name}: a named schedule is an Every, a Cron or a Union, got {schedule!r}; to "
            "run the task once, use with_options(schedule=...).enqueue(...)"
        )
    warn_if_seconds(schedule, task.name)
    if extra := undeclarable(task.options):
        raise TypeError(
            f"{task.name}: {extra} does not apply to a schedule; use with_options({extra}=None)"
        )
    options = {k: v for k, v in task.options.items() if k in DECLARABLE and v is not None}
    return {**options, "schedule": schedule if task.app is None else without_pile_up(schedule)}


def _job(
    task: Any, schedule: Timetable, args: tuple[Any, ...], kwargs: Mapping[str, Any]
) -> dict[str, Any]:
    """Return the keywords of `put_job`."""
    options, call = _options(task, schedule), task.envelope(*args, **kwargs)
    tags = (*options.get("tags", ()), OWNER_TAG + _owner(task.name))
    return {**options, "tags": tags, "payload": call}


async def _put(client: Client, task: Any, name: str, job: Mapping[str, Any]) -> JobChanged:
    await _find(client, task, name)
    return await client.put_job(_job_name(task, name), **job)


async def _delete(client: Client, task: Any, name: str) -> bool:
    if job_id := await _find(client, task, name):
        await client.cancel(job_id)
    return bool(job_id)


async def _find(client: Client, task: Any, name: str, schedule: Timetable | None = None) -> str:
    """Return the id of the task's job of this name, or "". It needs only the role `submit`.

    With a `schedule`, also raise the error that a put with it would get.
    """
    job_name = _job_name(task, name)
    probe = NamedJob(job_name, JobPut(queue=task.queue, schedule=normalized(schedule or _DAILY)))
    (found,) = await client.check_schedules([probe])
    if found.job_id and found.owner not in map(_owner, (task.name, *task.aliases)):
        user = f"is managed by {found.owner!r}" if found.owner else "belongs to no task"
        raise Conflict(
            f"the name {job_name!r} is taken by job {found.job_id}, which {user}: give the "
            f"schedule of task {task.name!r} another name, or cancel that job"
        )
    if schedule is not None and found.problem is not None:
        error = from_problem(found.problem)
        if not isinstance(error, Conflict):  # the probe lacks the options that cannot change
            raise error
    return found.job_id


def _owner(task: str) -> str:
    owner = f"task:{task}"
    if len(owner) <= MAX_OWNER:
        return owner
    return f"{owner[: MAX_OWNER - 9]}-{digest(task.encode(errors='replace'))[:8]}"
