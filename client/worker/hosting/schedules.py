"""Reports an invalid periodic task with its file and line, before a worker starts."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any

from msgspec.structs import replace

from timeball.client.api.client import Client
from timeball.client.api.connection import ConnectionSettings
from timeball.client.errors import TimeballError
from timeball.client.tasks import Task
from timeball.client.tasks.periodic import InvalidSchedule, PeriodicTasks
from timeball.client.worker.hosting.discovery import WorkerStartError
from timeball.client.worker.hosting.locations import location_of_function

_CHECK_MS = 3_000


def periodic_tasks(tasks: Sequence[Task[..., Any]], modules: Sequence[str]) -> PeriodicTasks:
    """Build the declaration. Raises `WorkerStartError`."""
    try:
        return PeriodicTasks(tasks, modules)
    except InvalidSchedule as invalid:
        raise _located(invalid) from None


@contextmanager
def located_errors(periodic: PeriodicTasks) -> Iterator[None]:
    """Turn the cluster's rejection of one task into a `WorkerStartError`."""
    try:
        yield
    except TimeballError as error:
        if (invalid := periodic.blame(error)) is None:
            raise
        raise _located(invalid) from None


async def check_schedules(connection: ConnectionSettings, periodic: PeriodicTasks) -> None:
    """Have the cluster validate the schedules. If it cannot now, the worker logs errors later."""
    if periodic.request.jobs:
        async with Client(connection, timeout_ms=_CHECK_MS) as client:
            with suppress(TimeballError), located_errors(periodic):
                await client.declare_schedules(replace(periodic.request, dry_run=True))


def _located(invalid: InvalidSchedule) -> WorkerStartError:
    return WorkerStartError(f"{location_of_function(invalid.task.function)}: {invalid}")
