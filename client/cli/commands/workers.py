"""`timeball workers`: quiet, resume or terminate running workers remotely."""

from __future__ import annotations

from typing import Any

import click

from timeball.client.cli import output
from timeball.client.cli.context import CliContext, consistency_options, with_client
from timeball.client.messages import WorkerDetails


@click.group()
def workers() -> None:
    """Quiet, resume or terminate running workers by name."""


@workers.command()
@click.argument("name")
@consistency_options
@with_client
def show(cli: CliContext, /, name: str, **read_options: Any) -> None:
    """Show the current instruction (quiet or terminate) for worker NAME."""
    response = cli.call(lambda client: client.worker(name, **read_options))
    cli.show(response, lambda: _format_details(response))


@workers.command()
@click.argument("name")
@with_client
def quiet(cli: CliContext, name: str) -> None:
    """Make worker NAME stop claiming jobs. It finishes its current jobs and keeps running."""
    response = cli.call(lambda client: client.quiet_worker(name))
    cli.show(response, lambda: _format_details(response))


@workers.command()
@click.argument("name")
@with_client
def terminate(cli: CliContext, name: str) -> None:
    """Make worker NAME finish its current jobs and exit, as on SIGTERM."""
    response = cli.call(lambda client: client.terminate_worker(name))
    cli.show(response, lambda: _format_details(response))


@workers.command()
@click.argument("name")
@with_client
def resume(cli: CliContext, name: str) -> None:
    """Clear the instruction for worker NAME, so that a quiet worker claims jobs again."""
    response = cli.call(lambda client: client.resume_worker(name))
    cli.show(response, lambda: _format_details(response))


def _format_details(view: WorkerDetails) -> str:
    return output.key_values(
        [("worker", view.name), ("instruction", view.instruction), ("since", view.instructed_at)]
    )
