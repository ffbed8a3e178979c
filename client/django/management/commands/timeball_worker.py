"""`manage.py timeball_worker`: runs the tasks of a Django project."""

from __future__ import annotations

import argparse
from collections.abc import Callable, Sequence
from typing import Any

import click
from django.apps import apps
from django.core.exceptions import ImproperlyConfigured
from django.core.management.base import BaseCommand, CommandError, CommandParser
from django.db import connections
from django.utils.module_loading import module_has_submodule

from timeball.client.cli.options.duration import DURATION
from timeball.client.cli.options.task_worker import Size
from timeball.client.django.backend import DEFINED, TimeballBackend
from timeball.client.django.handlers import as_timeball_task, with_connections
from timeball.client.django.tasks_api import root
from timeball.client.errors import TimeballError
from timeball.client.tasks import Task
from timeball.client.worker.hosting.discovery import WorkerStartError, discover
from timeball.client.worker.hosting.run import run_worker

_PASSED_ON = (
    "queues", "concurrency", "processes", "max_jobs", "max_memory_bytes", "reload", "name",
    "lease_ms", "drain_ms", "log_format", "keep_logs",
)  # fmt: skip
"""The options that `run_worker` takes under the same name."""


class Command(BaseCommand):
    """The counterpart of `timeball worker MODULE`."""

    help = "Run the tasks in each installed app's tasks module, until SIGTERM or Ctrl-C."

    def add_arguments(self, parser: CommandParser) -> None:
        add, duration = parser.add_argument, _argument_type(DURATION)
        add("modules", nargs="*", metavar="MODULE", help="More modules that define tasks.")
        add("--backend", default="default", help="Alias in TASKS. Default: default.")
        add(
            "--queue",
            dest="queues",
            action="append",
            default=[],
            metavar="NAME",
            help="Serve only this queue. Repeatable. Default: all queues.",
        )
        add(
            "--concurrency",
            type=_count,
            default=10,
            metavar="N",
            help="Tasks at a time, per queue and process. Default: 10.",
        )
        add("--processes", type=_count, default=1, metavar="N", help="Worker processes.")
        add("--max-jobs", type=_count, metavar="N", help="Replace a process after this many tasks.")
        add(
            "--max-memory",
            dest="max_memory_bytes",
            type=_argument_type(Size()),
            metavar="SIZE",
            help="Replace a process that uses more memory, such as 500M.",
        )
        add("--reload", action="store_true", help="Restart when a source file changes.")
        add("--name", help="Worker name. Default: host-pid-random.")
        add(
            "--lease",
            dest="lease_ms",
            type=duration,
            default=10_000,
            metavar="DURATION",
            help="If the worker dies, its tasks run again after this long. Default: 10s.",
        )
        add(
            "--drain",
            dest="drain_ms",
            type=duration,
            default=30_000,
            metavar="DURATION",
            help="How long tasks may continue after a signal. Default: 30s.",
        )
        add(
            "--keep-logs",
            choices=("failed", "all", "none"),
            default="failed",
            help="The attempts whose log records are stored. Default: failed.",
        )
        add("--log-format", choices=("text", "json"), default="text")

    def handle(self, *_: Any, **options: Any) -> None:
        try:
            backend = root.task_backends[options["backend"]]
            if not isinstance(backend, TimeballBackend):
                raise CommandError(
                    f"TASKS[{backend.alias!r}] is {type(backend).__name__}; set its BACKEND to "
                    "timeball.client.django.TimeballBackend, or choose another with --backend"
                )
            found = discover([*_tasks_modules(), *options["modules"]], allow_empty=True)
            tasks = [*found.tasks, *_django_tasks(backend, options["queues"])]
            connections.close_all()  # those that the checks or the imports have opened
            run_worker(
                [with_connections(task) for task in tasks],
                urls=backend.client.stepped.connection_settings,
                on_startup=found.startup,
                on_shutdown=found.shutdown,
                log_level=("warning", "info", "debug", "debug")[options["verbosity"]],
                tracebacks=options["traceback"],
                **{name: options[name] for name in _PASSED_ON},
            )
        except (ImproperlyConfigured, TimeballError, WorkerStartError) as error:
            raise CommandError(str(error)) from error


def _tasks_modules() -> list[str]:
    return [
        f"{app.name}.tasks"
        for app in apps.get_app_configs()
        if module_has_submodule(app.module, "tasks")
    ]


def _django_tasks(backend: TimeballBackend, queues: Sequence[str]) -> list[Task[..., Any]]:
    """Return each Django task once per queue, because `using` can send it to any of them."""
    defined = list(DEFINED.values())
    served = backend.queues or {*queues, *(task.queue_name for task in defined)}
    return [
        task.with_options(queue=queue)
        for task in map(as_timeball_task, defined)
        for queue in sorted(served)
    ]


def _count(text: str) -> int:
    if not text.isdecimal() or int(text) < 1:
        raise argparse.ArgumentTypeError(f"expected a whole number of at least 1, got {text!r}")
    return int(text)


def _argument_type(kind: click.ParamType[int]) -> Callable[[str], int]:
    def convert(text: str) -> int:
        try:
            return kind.convert(text, None, None)
        except click.BadParameter as error:
            raise argparse.ArgumentTypeError(str(error)) from None

    return convert
