"""`timeball workers …`: tell running workers to claim no more, or to end."""

from __future__ import annotations

from typing import Any

import click

from timeball.client.cli import output
from timeball.client.cli.context import CliContext, consistency_options, with_client
from timeball.client.messages import WorkerDetails


@click.group()
def workers() -> None:
    """Tell running workers, by name, to claim no more or to end."""


@workers.command()
@click.argument("name")
@consistency_options
@with_client
def show(cli: CliContext, /, name: str, **read_options: Any) -> None:
    """Show what a worker is told."""
    response = cli.call(lambda client: client.worker(name, **read_options))
    cli.show(response, lambda: _format_details(response))


@workers.command()
@click.argument("name")
@with_client
def quiet(cli: CliContext, name: str) -> None:
    """Claim no more, finish what it has, and stay."""
    response = cli.call(lambda client: client.quiet_worker(name))
    cli.show(response, lambda: _format_details(response))


@workers.command()
@click.argument("name")
@with_client
def terminate(cli: CliContext, name: str) -> None:
    """Claim no more, finish what it has, and end, as on SIGTERM."""
    response = cli.call(lambda client: client.terminate_worker(name))
    cli.show(response, lambda: _format_details(response))


@workers.command()
@click.argument("name")
@with_client
def resume(cli: CliContext, name: str) -> None:
    """Take back what it is told: a quiet worker claims again."""
    response = cli.call(lambda client: client.resume_worker(name))
    cli.show(response, lambda: _format_details(response))


def _format_details(view: WorkerDetails) -> str:
    return output.key_values(
        [("worker", view.name), ("instruction", view.instruction), ("since", view.instructed_at)]
    )
