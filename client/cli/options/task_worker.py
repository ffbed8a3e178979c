"""The options of `timeball worker` that apply to Python tasks."""

from __future__ import annotations

from typing import get_args

import click

from timeball.client.cli.options import duration_option, flag, option, repeatable
from timeball.client.cli.options.types import SIZE
from timeball.client.handlers.attempt_output import KeepLogs
from timeball.client.logs import LogLevel

MAX_CONCURRENCY = 10_000
ALL_QUEUES = "*"


def parse_concurrency(text: str) -> tuple[str, int]:
    """Split `QUEUE=N`. For `N` alone the queue is `ALL_QUEUES`."""
    queue, _, number = text.rpartition("=")
    return queue or ALL_QUEUES, click.IntRange(1, MAX_CONCURRENCY)(number)


TASK_OPTIONS = (
    option(
        "--processes N",
        "With modules: run N worker processes under a supervisor. [default: 1]",
        click.IntRange(1, 1_000),
    ),
    option("--max-jobs N", "With modules: replace a process after N jobs.", click.IntRange(1)),
    option(
        "--max-memory",
        "With modules: replace a process that uses more memory than this after a job, such "
        "as 512MB.",
        SIZE,
        to="max_memory_bytes",
    ),
    duration_option(
        "--recycle-drain",
        "With modules: the timeout that jobs without one get when their process has reached "
        "--max-jobs or --max-memory. [default: 20 times --drain, at least 10s]",
    ),
    flag(
        "--no-hold-timeouts",
        "With modules: retry a job at its timeout, even if a thread is still running it.",
    ),
    flag(
        "--no-isolate-crashes",
        "With modules: do not isolate jobs that may have crashed their workers.",
    ),
    flag("--reload", "With modules: restart when a source file changes. For development."),
    option(
        "--prefetch N",
        "With modules: jobs to claim beyond the free slots. [default: adaptive]",
        click.IntRange(0, 100_000),
    ),
    repeatable(
        "--middleware MODULE:NAME",
        "With modules: a function that wraps every task. Repeatable; the first is outermost.",
    ),
    flag("--tracebacks", "With modules: log the traceback of each failure, not only one line."),
    option(
        "--keep-logs",
        "With modules: the attempts whose log records are stored for `timeball execution "
        "logs`. [default: failed]",
        KeepLogs,
    ),
    option(
        "--log-level",
        "With modules: the lowest level that is logged, also by the tasks. [default: info]",
        click.Choice(get_args(LogLevel), case_sensitive=False),
    ),
)
