"""The options of `timeball worker` that apply to Python tasks."""

from __future__ import annotations

import re
from typing import Any, get_args

import click

from timeball.client.cli.options.duration import DURATION
from timeball.client.cli.options.groups import combined
from timeball.client.handlers.attempt_output import KeepLogs
from timeball.client.logs import LogLevel

MAX_CONCURRENCY = 10_000
ALL_QUEUES = "*"

_SIZE = re.compile(r"(\d{1,9}(?:\.\d{1,3})?) ?([kmg])(?:i?b?)", re.IGNORECASE | re.ASCII)


class Size(click.ParamType[int]):
    """A number of bytes with a binary unit, such as 512MB or 1.5G."""

    name = "size"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int:
        """Return the size in bytes."""
        if isinstance(value, int):
            return value
        found = _SIZE.fullmatch(str(value).strip())
        if found is None or not float(found[1]):
            self.fail(f"expected a size with a unit, such as 512MB or 2GB: {value!r}", param, ctx)
        return int(float(found[1]) * 1024 ** ("kmg".index(found[2].lower()) + 1))


class Concurrency(click.ParamType[tuple[str, int]]):
    """`N` for all queues, or `QUEUE=N`."""

    name = "[queue=]n"

    def convert(
        self, value: Any, param: click.Parameter | None, ctx: click.Context | None
    ) -> tuple[str, int]:
        """Return the queue, or `ALL_QUEUES`, and the number."""
        number: Any
        queue, _, number = str(value).rpartition("=")
        return queue or ALL_QUEUES, click.IntRange(1, MAX_CONCURRENCY).convert(number, param, ctx)


_OPTIONS = {
    "processes": click.option(
        "--processes",
        type=click.IntRange(1, 1_000),
        metavar="N",
        help="With modules: run N worker processes under a supervisor. [default: 1]",
    ),
    "max_jobs": click.option(
        "--max-jobs",
        type=click.IntRange(1),
        metavar="N",
        help="With modules: replace a process after N jobs.",
    ),
    "max_memory_bytes": click.option(
        "--max-memory",
        "max_memory_bytes",
        type=Size(),
        help="With modules: replace a process that uses more memory than this after a job, such "
        "as 512MB.",
    ),
    "recycle_drain_ms": click.option(
        "--recycle-drain",
        "recycle_drain_ms",
        type=DURATION,
        help="With modules: the timeout that jobs without one get when their process has reached "
        "--max-jobs or --max-memory. [default: 20 times --drain, at least 10s]",
    ),
    "no_hold_timeouts": click.option(
        "--no-hold-timeouts",
        is_flag=True,
        default=None,
        help="With modules: retry a job at its timeout, even if a thread is still running it.",
    ),
    "no_isolate_crashes": click.option(
        "--no-isolate-crashes",
        is_flag=True,
        default=None,
        help="With modules: do not isolate jobs that may have crashed their workers.",
    ),
    "reload": click.option(
        "--reload",
        is_flag=True,
        default=None,
        help="With modules: restart when a source file changes. For development.",
    ),
    "prefetch": click.option(
        "--prefetch",
        type=click.IntRange(0, 100_000),
        metavar="N",
        help="With modules: jobs to claim beyond the free slots. [default: adaptive]",
    ),
    "middleware": click.option(
        "--middleware",
        multiple=True,
        metavar="MODULE:NAME",
        help="With modules: a function that wraps every task. Repeatable; the first is outermost.",
    ),
    "tracebacks": click.option(
        "--tracebacks",
        is_flag=True,
        default=None,
        help="With modules: log the traceback of each failure, not only one line.",
    ),
    "keep_logs": click.option(
        "--keep-logs",
        type=click.Choice(get_args(KeepLogs)),
        help="With modules: the attempts whose log records are stored for `timeball execution "
        "logs`. [default: failed]",
    ),
    "log_level": click.option(
        "--log-level",
        type=click.Choice(get_args(LogLevel), case_sensitive=False),
        help="With modules: the lowest level that is logged, also by the tasks. [default: info]",
    ),
}
TASK_OPTIONS = tuple(_OPTIONS)
"""Their parameter names. The value of one that was not given is None or empty."""
task_worker_options = combined(*_OPTIONS.values())
