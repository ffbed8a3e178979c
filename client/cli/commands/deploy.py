"""`timeball deploy`: check what new code would change or break, and apply its declarations."""

from __future__ import annotations

from typing import Any

import click
import msgspec

from timeball.client.cli import declarations
from timeball.client.cli.context import CliContext, exit_on_error, with_client
from timeball.client.cli.declarations import Deploy
from timeball.client.cli.options import flag, repeatable
from timeball.client.messages import DeclarationResult
from timeball.client.worker.hosting.discovery import WorkerStartError, discover

_modules = click.argument("modules", nargs=-1, required=True, metavar="MODULE...")


@click.group()
def deploy() -> None:
    """Check new code against the cluster, and apply what it declares."""


@deploy.command()
@_modules
@flag(
    "--prune", "Remove the schedules, queue limits and tasks that these modules no longer declare."
)
@repeatable(
    "--queue",
    "With --prune: also prune this queue, which no task of the modules uses now.",
    to="queues",
)
@repeatable("--reset", "Undo edits of this schedule, and start it again if it has ended.")
@flag("--dry-run", "Show what would happen, and change nothing.")
@with_client
def apply(cli: CliContext, /, modules: tuple[str, ...], **options: Any) -> None:
    """Apply the schedules, limits and tasks that these modules declare, now.

    This puts the app's version in charge, even if it is an earlier one. Operators' pauses and
    limits stay. So does an edit or a cancellation of a schedule whose code has not changed.
    Changing a limit needs the role `admin`.
    """
    with exit_on_error(WorkerStartError):
        application = discover(modules, allow_empty=True)
        cli = cli._replace(connection=application.choose_cluster(cli.connection))
        results = cli.call(Deploy(application, **options).send)
    shown = declarations.without_routine_tasks(results)
    cli.show(shown, lambda _: declarations.summary(results, options["dry_run"]))
    if names := declarations.not_applied(results):
        raise click.ClickException(f"not applied: {', '.join(names)}")


class _Report(msgspec.Struct):
    """The output of `check`."""

    declarations: list[DeclarationResult]


@deploy.command()
@_modules
@flag("--prune", "List what `deploy apply --prune` would remove.")
@with_client
def check(cli: CliContext, /, modules: tuple[str, ...], prune: bool) -> None:
    """Show what deploying these modules would change or break. Exit with 1 if it would do harm.

    It changes nothing in the cluster, and needs only the role `read`.
    """
    with exit_on_error(WorkerStartError):
        application = discover(modules, allow_empty=True)
        cli = cli._replace(connection=application.choose_cluster(cli.connection))
        changes = cli.call(
            lambda client: declarations.changes_of(Deploy(application, prune), client)
        )
    cli.show(_Report(changes), _render_report)
    if names := declarations.not_applied(changes):
        raise click.ClickException(f"would not be applied: {', '.join(names)}")


def _render_report(report: _Report) -> str:
    if not report.declarations:
        return "No declaration would change."
    return declarations.results_table(report.declarations)
