"""The commands that pause and resume one execution."""

from __future__ import annotations

import click

from timeball.client.cli.context import CliContext, with_client
from timeball.client.cli.options import option
from timeball.client.messages import PauseChanged


@click.command()
@click.argument("execution_id")
@option("--reason", "Note to show with the paused execution.", default="")
@with_client
def pause(cli: CliContext, execution_id: str, reason: str) -> None:
    """Pause a one-time job, or one run of a schedule.

    No further attempt starts. A running durable task stops before its next checkpoint, and any
    other task finishes its attempt. Messages are kept.
    """
    changed = cli.call(lambda client: client.pause_execution(execution_id, reason=reason))
    _show(cli, changed, "is paused", "was already paused")


@click.command()
@click.argument("execution_id")
@with_client
def resume(cli: CliContext, execution_id: str) -> None:
    """Let a paused execution go on."""
    changed = cli.call(lambda client: client.resume_execution(execution_id))
    _show(cli, changed, "is resumed", "was not paused")


def _show(cli: CliContext, response: PauseChanged, changed: str, unchanged: str) -> None:
    subject = f"execution {response.execution_id}"
    # The API reports this as a status, but a script must learn that nothing was changed.
    if response.status == "finished":
        raise click.ClickException(f"{subject} has ended, or is cancelled")
    outcome = changed if response.status == "changed" else unchanged
    cli.show(response, lambda _: f"{subject} {outcome}")
