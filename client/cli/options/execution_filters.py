"""The options that select executions in searches and bulk actions, and a hint about task names."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

import click

from timeball.client.api.client import Client
from timeball.client.cli import output
from timeball.client.cli.context import CliContext
from timeball.client.cli.options import Decorator, option, repeatable
from timeball.client.cli.options.timestamps import FORMS, PAST_TIME
from timeball.client.errors import TimeballError
from timeball.client.logs import printable


def _parse_arguments(
    _context: click.Context, _option: click.Parameter, given: Sequence[str]
) -> dict[str, list[str]] | None:
    """Group the values of --arg by name."""
    arguments: dict[str, list[str]] = {}
    for text in given:
        name, equals, value = text.partition("=")
        if not (name and equals):
            raise click.BadParameter(f"expected NAME=VALUE, such as order=1042, got {text!r}")
        arguments.setdefault(name, []).append(value)
    return arguments or None


QUEUE = option("--queue", "Only executions in this queue.")
TASK = option("--task", 'Only executions of this task ("" for no task).')
COMMON = (
    QUEUE,
    TASK,
    repeatable(
        "--arg NAME=VALUE",
        "Only executions with this argument, such as order=1042 or customer.id=7.",
        to="args",
        callback=_parse_arguments,
    ),
    option("--text", "Only executions with these ids, values or words of an error."),
    option("--job", "Only executions of the job with this id."),
    option("--workflow", "Only the steps of the workflow with this id."),
    option("--tag", "Only executions of jobs with this tag."),
    option("--worker", "Only executions that this worker attempted."),
    option(
        "--error-type",
        'Only executions whose last attempt had this error type ("" for no error type).',
    ),
    option("--idempotency-key", "Only executions of jobs with this idempotency key."),
    option("--partition-key", "Only executions of jobs with this partition key."),
    option("--concurrency-key", "Only executions of jobs with this concurrency key."),
)


def finished(verb: str) -> tuple[Decorator, Decorator]:
    """Return --since and --until, for the time at which executions ended or died."""
    since = f"Only executions that {verb} at or after this time: {FORMS}."
    until = f"Only executions that {verb} before this time."
    return (
        option("--since", since, PAST_TIME, to="finished_after"),
        option("--until", until, PAST_TIME, to="finished_before"),
    )


def warn_of_short_tasks(cli: CliContext, tasks: Sequence[str | None]) -> None:
    """Warn of each name that is only the last part of a task's, such as an `App` gives it."""

    async def warn(client: Client) -> None:
        for task in filter(None, tasks):
            with suppress(TimeballError):  # an older cluster, or a key that may not read
                known = (await client.names(task, limit=50)).tasks
                full = [name for name in known if name.endswith(f".{task}")]
                if full and task not in known:
                    meant = printable(" or ".join(full[:3]))
                    output.warn(f"no task is named {task!r}. Use {meant}")

    if any(tasks):
        cli.call(warn)
