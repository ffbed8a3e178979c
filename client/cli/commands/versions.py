"""`timeball versions`: what each version of an app holds, and draining it or moving its runs."""

import click

from timeball.client.cli import output
from timeball.client.cli.context import CliContext, with_client
from timeball.client.cli.options import option
from timeball.client.messages import VersionState, VersionView


@click.group()
def versions() -> None:
    """List the versions of apps, drain them, and move their pinned runs."""


@versions.command("list")
@with_client
def list_versions(cli: CliContext) -> None:
    """List each version with its workers and the unfinished runs that need them."""
    cli.show(cli.call(lambda client: client.versions()), _table)


@versions.command()
@click.argument("version")
@with_client
def drain(cli: CliContext, version: str) -> None:
    """Give the workers of VERSION, such as shop@1.4, only the jobs that no other can take."""
    _show_state(cli, cli.call(lambda client: client.drain_version(version)))


@versions.command()
@click.argument("version")
@with_client
def resume(cli: CliContext, version: str) -> None:
    """Give the workers of VERSION any job again, and restore its schedules, limits and tasks."""
    _show_state(cli, cli.call(lambda client: client.resume_version(version)))


@versions.command()
@click.argument("source")
@option("--to", "The version to pin them to, such as shop@1.5.", required=True)
@with_client
def move(cli: CliContext, source: str, to: str) -> None:
    """Move all runs of the version SOURCE, or the execution SOURCE with its children."""
    # A version is written APP@VERSION, and an execution id never has an "@".
    selection = {"version" if "@" in source else "execution_id": source}
    response = cli.call(lambda client: client.move_runs(to=to, **selection))
    for warning in response.warnings:
        output.warn(warning)
    cli.show(response, lambda view: output.key_values(("moved", view.moved), ("to", to)))


def _show_state(cli: CliContext, response: VersionState) -> None:
    for warning in response.warnings:
        output.warn(warning)
    state = "draining" if response.draining else "active"
    changes = [
        (x.name, ": ".join(filter(None, (x.status, x.description)))) for x in response.changes
    ]
    cli.show(
        response, lambda view: output.key_values(("version", view.name), ("state", state), *changes)
    )


@output.table_of(optional=("queues", "workers"))
def _table(view: VersionView) -> output.Row:
    state = "draining" if view.draining else "active"
    # `stuck` counts the runs in queues where the version has no current worker.
    if view.stuck:
        state += f", {sum(view.stuck.values()):,} without a worker"
    elif view.draining and not view.runs:
        state = "drained"
    return {
        "version": view.name,
        "state": f"{state}, in charge" if view.in_charge else state,
        "runs": view.runs,
        "queues": list(view.queues),
        "workers": view.workers,
    }
