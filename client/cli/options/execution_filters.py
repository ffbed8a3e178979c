"""The options that select executions, in searches and in bulk actions."""

from collections.abc import Sequence

import click

from timeball.client.cli.options import Decorator, option, repeatable
from timeball.client.cli.options.types import FORMS, PAST_TIME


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
    # An empty dict would count as a given filter, since `only_given` keeps it.
    return arguments or None


QUEUE = option("--queue", "Only executions in this queue.")
TASK = option("--task", 'Only executions of this task ("" for no task).')
COMMON = (
    QUEUE,
    TASK,
    option("--tenant", "Only executions of this tenant."),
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
