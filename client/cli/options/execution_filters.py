"""The options that select executions, in searches and in bulk actions."""

from __future__ import annotations

from collections.abc import Sequence

import click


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


QUEUE = click.option("--queue", help="Only executions in this queue.")
TASK = click.option("--task", help='Only executions of this task ("" for no task).')
CONTENT = (
    click.option(
        "--arg",
        "args",
        multiple=True,
        metavar="NAME=VALUE",
        callback=_parse_arguments,
        help="Only executions with this argument, such as order=1042 or customer.id=7. Repeatable.",
    ),
    click.option("--text", help="Only executions with these ids, values or words of an error."),
)
IDS = (
    click.option("--job", help="Only executions of the job with this id."),
    click.option("--workflow", help="Only the steps of the workflow with this id."),
)
DETAILS = (
    click.option("--tag", help="Only executions of jobs with this tag."),
    click.option("--worker", help="Only executions that this worker attempted."),
    click.option(
        "--error-type",
        help='Only executions whose last attempt had this error type ("" for no error type).',
    ),
    click.option("--idempotency-key", help="Only executions of jobs with this idempotency key."),
    click.option("--partition-key", help="Only executions of jobs with this partition key."),
    click.option("--concurrency-key", help="Only executions of jobs with this concurrency key."),
)
