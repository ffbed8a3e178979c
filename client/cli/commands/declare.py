"""`timeball schedule declare`: apply and prune the periodic tasks of Python modules."""

from __future__ import annotations

import click
from msgspec.structs import replace

from timeball.client.api.client import Client
from timeball.client.cli import output
from timeball.client.cli.context import CliContext, with_client
from timeball.client.messages import DeclarationResult
from timeball.client.worker.hosting.discovery import WorkerStartError, discover
from timeball.client.worker.hosting.schedules import located_errors, periodic_tasks


@click.command()
@click.argument("modules", nargs=-1, required=True, metavar="MODULE...")
@click.option("--prune", is_flag=True, help="Cancel the jobs that these modules no longer declare.")
@click.option(
    "--queue",
    "queues",
    multiple=True,
    help="With --prune: also prune this queue, which no task of the modules uses now. Repeatable.",
)
@click.option("--dry-run", is_flag=True, help="Show what would happen, and change nothing.")
@with_client
def declare(
    cli: CliContext,
    /,
    modules: tuple[str, ...],
    prune: bool,
    dry_run: bool,
    queues: tuple[str, ...] = (),
) -> None:
    """Make the cluster's periodic jobs match the schedules that these modules declare, now.

    Workers declare their tasks themselves, but never remove a job, and wait before they return to
    an earlier schedule. This command does both. It also undoes edits and cancellations, but not
    pauses.
    """

    async def send(client: Client) -> list[DeclarationResult]:
        with located_errors(periodic):
            request = await periodic.resolve(client)
            request = replace(request, force=True, prune=prune, dry_run=dry_run)
            own = (*(request.queues or ()), *queues)
            return await client.declare_schedules(replace(request, queues=own))

    try:
        application = discover(modules, allow_empty=True)
        periodic = periodic_tasks(application.tasks, application.modules)
        for reason in periodic.skipped:
            click.echo(f"Warning: {reason}", err=True)
        results = cli._replace(connection=application.choose_cluster(cli.connection)).call(send)
    except WorkerStartError as error:
        raise click.ClickException(str(error)) from error
    cli.show(results, lambda: _table(results, dry_run))
    if refused := [result.name for result in results if result.status == "refused"]:
        raise click.ClickException(f"not applied: {', '.join(refused)}")


def _table(results: list[DeclarationResult], dry_run: bool) -> str:
    if not results:
        return "no periodic tasks"
    rows = [(r.name, r.status, r.job_id, r.description, r.detail) for r in results]
    table = output.table(("name", "status", "job", "schedule", "note"), rows)
    return f"{table}\n\ndry run: nothing was changed" if dry_run else table
