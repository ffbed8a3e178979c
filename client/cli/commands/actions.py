"""Commands that cancel, pause, resume, retry or hurry one execution. The last two take filters."""

from typing import Any

import click

from timeball.client.api.wait_reasons import known_reason
from timeball.client.cli import output
from timeball.client.cli.commands import bulk
from timeball.client.cli.context import CliContext, with_client
from timeball.client.cli.options import flag, option
from timeball.client.messages import ENDED, ExecutionCancelResult, ExecutionDue, PauseChanged
from timeball.client.runtime.logs import printable

optional_id = click.argument("given", metavar="[ID]", required=False)


@click.command()
@click.argument("execution_id")
@flag("--force", "Skip or end the clean-up of a durable task.")
@with_client
def cancel(cli: CliContext, /, execution_id: str, force: bool) -> None:
    """Cancel one run of a schedule, or a one-time job. A schedule and its other runs go on."""
    cli.run(lambda client: client.cancel_execution(execution_id, force=force), _format_cancel)


def _format_cancel(result: ExecutionCancelResult) -> str:
    subject = f"execution {result.execution_id}"
    if result.cleans_up:
        return f"{subject} is being cancelled, and cleans up first; --force skips that"
    if result.status == "requested":
        return f"{subject} is being cancelled: its worker is asked to stop"
    return f"{subject} is cancelled"


@click.command(name="run-now")
@optional_id
@bulk.bulk_options
@with_client
def run_now(
    cli: CliContext, /, given: str | None, filters: dict[str, Any], flags: set[str]
) -> None:
    """End the delay, or the wait for a retry, of one job or run, or of all that match filters."""
    if given is None:
        bulk.run_bulk(cli, "run_now", filters, flags)
        return
    reject_filters(filters, flags)
    # `run_now` returns True for a job that was already due too, so only this read can tell.
    before = cli.call(lambda client: client.execution(given, consistency="strong"))
    is_due = cli.call(lambda client: client.run_now(given))
    # A delayed job's execution has a new id now, and `run_now` gives no reason if it refuses.
    view = cli.call(lambda client: client.execution(given, consistency="strong"))
    if not is_due:
        why = f"has ended ({view.state})" if view.state in ENDED else "is already running"
        if view.state == "dead":
            why += f". To retry it, use `timeball job retry {given}`"
        raise click.ClickException(f"cannot run {given} now: it {why}")
    result = ExecutionDue(view.execution_id, "unchanged" if before.due else "changed")
    outcome = "was already due" if before.due else "is due now"
    cli.show(result, lambda _: f"execution {view.execution_id} {outcome}")
    if before.due and (reason := cli.call(lambda client: known_reason(client.wait_reason(given)))):
        output.note(printable(reason.advice))


@click.command()
@optional_id
@bulk.retry_options
@with_client
def retry(cli: CliContext, /, given: str | None, filters: dict[str, Any], flags: set[str]) -> None:
    """Give one dead letter, or all that match filters, a fresh set of attempts."""
    if given is None:
        bulk.run_bulk(cli, "retry", filters, flags)
        return
    reject_filters(filters, flags)
    cli.run(
        lambda client: client.retry_execution(given),
        lambda result: f"execution {result.execution_id} is retried",
    )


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
    _show_pause(cli, changed, "is paused", "was already paused")


@click.command()
@click.argument("execution_id")
@with_client
def resume(cli: CliContext, execution_id: str) -> None:
    """Let a paused execution go on."""
    changed = cli.call(lambda client: client.resume_execution(execution_id))
    _show_pause(cli, changed, "is resumed", "was not paused")


def _show_pause(cli: CliContext, response: PauseChanged, changed: str, unchanged: str) -> None:
    subject = f"execution {response.execution_id}"
    # The API reports this as a status, but a script must learn that nothing was changed.
    if response.status == "finished":
        raise click.ClickException(f"{subject} has ended, or is cancelled")
    outcome = changed if response.status == "changed" else unchanged
    cli.show(response, lambda _: f"{subject} {outcome}")


def reject_filters(filters: dict[str, Any], flags: set[str]) -> None:
    """Refuse the options of a bulk action in a command that was given an ID."""
    # Ignoring --dry-run would make a real change. The other flags are harmless for one job.
    if filters or "dry_run" in flags:
        raise click.UsageError("ID cannot be combined with filters or --dry-run")
