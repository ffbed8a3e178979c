"""`timeball workers`: list, quiet, resume or terminate running workers remotely."""

from typing import Any

import click

from timeball.client.api.client import Client
from timeball.client.cli import output
from timeball.client.cli.commands.executions import show_executions
from timeball.client.cli.context import CliContext, limit_option, with_client, with_reading_client
from timeball.client.cli.options import option
from timeball.client.messages import WorkerDetails, WorkerView


@click.group()
def workers() -> None:
    """List workers, and quiet, resume or terminate them by name."""


# The list is only in the leader's memory, so this command has no --consistency.
@workers.command("list")
@option("--queue", "Only workers of this queue.")
@limit_option(1_000, "rows")
@with_client
def list_workers(cli: CliContext, queue: str | None, limit: int) -> None:
    """List the workers that were active in the last 30 seconds or hold a lease."""
    cli.show(cli.collect(Client.workers, limit, queue=queue), _table)


@workers.command()
@limit_option(1_000, "rows")
@with_client
def blocked(cli: CliContext, limit: int) -> None:
    """List the names that have an instruction but no worker. `workers resume` lifts the block."""
    cli.show(cli.collect(Client.blocked_workers, limit), _blocked_table)


@workers.command()
@click.argument("name")
@limit_option(1_000, "rows")
@with_reading_client
def running(cli: CliContext, /, name: str, limit: int, **read_options: Any) -> None:
    """List the executions that worker NAME holds."""
    views = cli.collect(Client.worker_executions, limit, name=name, **read_options)
    show_executions(cli, views)


@workers.command()
@click.argument("name")
@with_reading_client
def show(cli: CliContext, /, name: str, **read_options: Any) -> None:
    """Show the current instruction (quiet or terminate) for worker NAME."""
    cli.run(lambda client: client.worker(name, **read_options), _format_details)


@workers.command()
@click.argument("name")
@with_client
def quiet(cli: CliContext, name: str) -> None:
    """Make worker NAME stop claiming jobs. It finishes its current jobs and keeps running."""
    _show_instructed(cli, cli.call(lambda client: client.quiet_worker(name)))


@workers.command()
@click.argument("name")
@with_client
def terminate(cli: CliContext, name: str) -> None:
    """Make worker NAME exit, as on SIGTERM. Jobs that outlast its --grace are cut off.

    To let them finish, quiet it first. For a day, a worker that starts with the same name exits
    too, until `workers resume`.
    """
    _show_instructed(cli, cli.call(lambda client: client.terminate_worker(name)))


@workers.command()
@click.argument("name")
@with_client
def resume(cli: CliContext, name: str) -> None:
    """Clear the instruction for worker NAME, so that a quiet worker claims jobs again."""
    _show_instructed(cli, cli.call(lambda client: client.resume_worker(name)))


def _show_instructed(cli: CliContext, response: WorkerDetails) -> None:
    for warning in response.warnings:
        output.warn(warning)
    cli.show(response, _format_details)


@output.table_of(optional=("version", "host", "last seen", "tasks"))
def _table(view: WorkerView) -> output.Row:
    state = "stopping" if view.stopping else view.instruction or "active"
    return {
        "worker": view.name,
        "host": view.host,
        "version": view.version,
        "queues": view.queues,
        "tasks": view.tasks,
        "running": f"{view.running}/{view.concurrency}" if view.concurrency else view.running,
        "last seen": view.last_seen_at,
        "state": state + (f", {view.stuck} stuck" if view.stuck else ""),
    }


@output.table_of()
def _blocked_table(view: WorkerDetails) -> output.Row:
    return {"worker": view.name, "instruction": view.instruction, "since": view.instructed_at}


def _format_details(view: WorkerDetails) -> str:
    return output.key_values(
        ("worker", view.name), ("instruction", view.instruction), ("since", view.instructed_at)
    )
