"""What a worker takes from a project's `TASKS` setting: its Django tasks, and its cluster."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from django.core.exceptions import ImproperlyConfigured

from timeball.client.api.connection import ConnectionSettings
from timeball.client.django.backend import TimeballBackend, imported_tasks
from timeball.client.django.handlers import as_timeball_task
from timeball.client.django.jobs import DjangoTask
from timeball.client.django.tasks_api import base, root
from timeball.client.tasks import Task
from timeball.client.worker.hosting.discovery import WorkerStartError


def project_backend(alias: str | None) -> TimeballBackend | None:
    """Return the backend `alias`; without one, "default" or else the first that is Timeball's."""
    aliases = [alias] if alias else sorted(root.task_backends, key=lambda each: each != "default")
    backends = (root.task_backends[each] for each in aliases)
    return next((each for each in backends if isinstance(each, TimeballBackend)), None)


def tasks_and_cluster(
    alias: str | None, named: Iterable[DjangoTask], queues: Sequence[str]
) -> tuple[list[Task[..., Any]], Callable[[], ConnectionSettings] | None]:
    """Return the tasks that run the `named` Django tasks, or with an `alias` all imported ones.

    `using` can send any task to this backend and to any of its queues, so each is served in all of
    them. Also return a function that reads the backend's cluster. Both raise `WorkerStartError`.
    """
    with _as_start_error():
        backend = project_backend(alias)
    if backend is None:
        return [], None
    connection = _as_start_error()(backend.connection)
    found = {task.module_path: task for task in named if isinstance(task, base.Task)}
    defined = (imported_tasks() if alias else found).values()
    served = sorted(backend.queues or {*queues, *(task.queue_name for task in defined)})
    tasks = map(as_timeball_task, defined)
    return [task.with_options(queue=queue) for task in tasks for queue in served], connection


@contextmanager
def _as_start_error() -> Iterator[None]:
    try:
        yield
    except ImproperlyConfigured as error:
        raise WorkerStartError(str(error)) from error
