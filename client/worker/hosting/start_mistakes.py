"""Recognises the places in which a program starts or stops its worker by mistake."""

from __future__ import annotations

import asyncio
import logging
import multiprocessing
import sys
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from timeball.client.api.blocking_waits import is_in_coroutine
from timeball.client.api.client import Client
from timeball.client.errors import TimeballError
from timeball.client.handlers.process_pool import is_handler_process
from timeball.client.handlers.threads import running_branch
from timeball.client.runtime import django_project
from timeball.client.runtime.web_requests import is_in_flask_or_django_view
from timeball.client.tasks import Task
from timeball.client.transport import guards

log = logging.getLogger("timeball.worker")

_MAINTENANCE_COMMANDS = frozenset(
    {
        *("changepassword", "check", "clearsessions", "collectstatic", "compilemessages"),
        *("createcachetable", "createsuperuser", "dbshell", "diffsettings", "dumpdata"),
        *("findstatic", "flush", "help", "inspectdb", "loaddata", "makemessages"),
        *("makemigrations", "migrate", "optimizemigration", "remove_stale_contenttypes"),
        *("sendtestemail", "showmigrations", "sqlflush", "sqlmigrate", "sqlsequencereset"),
        *("squashmigrations", "startapp"),
    }
)
"""Django's own commands, except for those that run the application: servers, `shell` and `test`."""
_AT_ONCE_S = 0.5
_BACKLOG_CHECK_S = 2.0
_RELEASE_S = 0.3
"""What a stopped worker's last claim was granted counts as running, until the node releases it."""


def is_django_maintenance() -> bool:
    """Whether this process is a command such as `manage.py migrate`, in which no job may run."""
    if len(sys.argv) < 2 or sys.argv[1] not in _MAINTENANCE_COMMANDS:
        return False
    program = Path(sys.argv[0])
    is_of_django = program.stem in ("manage", "django-admin") or program.parent.name == "django"
    # A script of another name is known by starting the worker in `AppConfig.ready`.
    return django_project.has_models() and (is_of_django or not django_project.is_ready())


def refuse_handler_process(call: str) -> None:
    """Raise RuntimeError in the process of a task, where `call` would start another worker."""
    if is_handler_process():
        raise RuntimeError(
            'the process of a task with run_in="process" imports this module too: put '
            f'`{call}` under `if __name__ == "__main__":`'
        )


def warn_if_in_pool() -> None:
    """Warn if a process of a pool starts a worker. A web server's processes have other names."""
    name = multiprocessing.current_process().name
    script = getattr(sys.modules.get("__mp_main__"), "__name__", "")
    # While a spawned process imports the script, it does not know its parent yet. Only the fork
    # server also still has the default name.
    is_importing = script == "__mp_main__" and multiprocessing.parent_process() is None
    is_fork_server = is_importing and name == "MainProcess"
    if is_fork_server or "PoolWorker" in name:
        log.warning(
            "a process of a multiprocessing pool has imported a module that calls "
            "app.running().start(), so it takes jobs, which may be killed with the pool; put "
            'that call under `if __name__ == "__main__":`'
        )


def warn_if_uwsgi_forks() -> None:
    """Warn if uWSGI loads the application before it forks. Only its processes have this module."""
    uwsgi: Any = sys.modules.get("uwsgi")
    # An id other than 0 means that the fork has already happened, as with `lazy-apps`.
    if not hasattr(uwsgi, "worker_id") or uwsgi.worker_id() or uwsgi.mule_id():
        return
    if uwsgi.masterpid() or uwsgi.numproc > 1:
        log.warning(
            "uWSGI forks this process beside the thread of app.running().start(), so its "
            "processes may hang; run `timeball worker` beside the site, or set `lazy-apps`"
        )


def warn_of_other_loop(tasks: Iterable[Task[..., Any]]) -> None:
    """Warn if an async function starts a thread for async tasks."""
    if any(task.handling.run_in == "loop" for task in tasks) and is_in_coroutine():
        log.warning(
            "start() runs async tasks in an event loop of its own, where they cannot use this "
            "loop's sessions and connections; call `await app.running().astart()` instead"
        )


def warn_of_schedules_at_exit(started_s: float) -> None:
    """Warn if a script has done nothing but start its schedules, unlike a short command."""
    is_command = len(sys.argv) > 1 or guards.CALLER.has_enqueued or guards.CALLER.has_used_client
    if not is_command and time.monotonic() - started_s < _AT_ONCE_S:
        log.warning(
            "the worker of app.running() has stopped with its script, so its schedules wait for "
            "the next worker; call app.run() to keep them running, or to run only the due jobs, "
            "call app.run(until_empty=True)"
        )


class BacklogCheck:
    """Warns if a script leaves jobs behind. Create it in the thread or task that starts the worker.

    A script enqueues in that thread or task itself. A web server enqueues in its views.
    """

    def __init__(self) -> None:
        self._owner = running_branch()
        self._has_enqueued = guards.CALLER.has_enqueued
        self._is_script = False

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Notice the enqueues before and during the block."""
        self._is_script = self._has_enqueued
        guards.BEFORE_ENQUEUE.append(self._note_enqueue)
        try:
            yield
        finally:
            guards.BEFORE_ENQUEUE.remove(self._note_enqueue)

    def _note_enqueue(self) -> None:
        if not self._is_script and running_branch() is self._owner:
            self._is_script = not is_in_flask_or_django_view()

    async def warn(self, client: Client, queues: Iterable[str]) -> None:
        """Count what the stopped worker has left in queues where no other worker is busy."""
        if not self._is_script:
            return
        due = 0
        with suppress(TimeballError, TimeoutError):
            async with asyncio.timeout(_BACKLOG_CHECK_S):
                for queue in queues:
                    slots = await client.queue_slots(queue)
                    if slots.running:
                        await asyncio.sleep(_RELEASE_S)
                        slots = await client.queue_slots(queue)
                    # A running job shows another worker, which will take the due ones too.
                    if not slots.running:
                        due += slots.usable_slots
        if due:
            log.warning(
                "the worker of app.running() has stopped before it ran all due jobs, so they wait "
                "for the next worker; to run them first, call app.run(until_empty=True)"
            )
