"""`timeball task`: list the tasks that workers have declared, and enqueue one."""

from typing import Any

import click
import msgspec

from timeball.client.api.client import Client
from timeball.client.cli import output
from timeball.client.cli.commands.jobs import format_created
from timeball.client.cli.context import CliContext, limit_option, with_client, with_reading_client
from timeball.client.cli.options import duration_option, only_given, option
from timeball.client.cli.options.documents import read_json
from timeball.client.cli.options.job import limits_option
from timeball.client.messages import After, TaskView, first_line

_queue = option("--queue", "The task's queue, if several have a task of this name.")


@click.group()
def task() -> None:
    """List the tasks that workers have declared, and enqueue one."""


@task.command("list")
@option("--queue", "Only the tasks of this queue.")
@limit_option(100, "rows")
@with_reading_client
def list_tasks(cli: CliContext, /, limit: int, **filters: Any) -> None:
    """List tasks by name."""
    cli.show(cli.collect(Client.tasks, limit, **filters), _table)


@task.command()
@click.argument("name")
@_queue
@with_reading_client
def show(cli: CliContext, /, name: str, **filters: Any) -> None:
    """Show a task's options, and the JSON Schema of its arguments."""
    # Several queues may have a task of this name, so the result is a list.
    if not (found := cli.collect(Client.tasks, 100, task=name, **filters)):
        raise click.ClickException(f"no task {name!r} is declared; see `timeball task list`")
    cli.show(found, lambda _: msgspec.json.format(msgspec.json.encode(found)).decode())


@task.command()
@click.argument("name")
@option("--args", "The arguments by name: JSON, @FILE, or @- for standard input.", default="{}")
@_queue
@duration_option("--delay", "Run the job after this long.")
@option("--priority", "Replace the task's priority.", click.IntRange(0, 9))
@option("--key", "Idempotency key: a repeat returns the first job.", to="idempotency_key")
@option("--concurrency-key", "Replace the task's concurrency key.")
@limits_option
@with_client
def enqueue(cli: CliContext, /, name: str, args: str, delay_ms: int | None, **given: Any) -> None:
    """Create a job of a task, with the options in the task's code."""
    # An option that is left out keeps the value that the task's code declares.
    options = only_given(
        {**given, "schedule": None if delay_ms is None else After(delay_ms=delay_ms)}
    )
    values = read_json(args, "--args")
    cli.run(lambda client: client.enqueue_task(name, values, **options), format_created)


def _table(tasks: list[TaskView]) -> str:
    rows = [
        (
            one.name,
            one.queue,
            one.app,
            ", ".join(one.definition["schema"].get("properties", ())),
            first_line(one.definition["description"]),
        )
        for one in tasks
    ]
    columns = ("name", "queue", "app", "arguments", "description")
    return output.table(columns, rows) if rows else "no tasks are declared"
