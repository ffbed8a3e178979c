"""`timeball parked`: the runs whose replay differs from their checkpoints, and their remedies."""

from typing import Any

import click

from timeball.client.cli import output
from timeball.client.cli.commands import bulk
from timeball.client.cli.commands.actions import optional_id, reject_filters
from timeball.client.cli.context import (
    CliContext,
    limit_option,
    take,
    with_client,
    with_reading_client,
)
from timeball.client.cli.options import execution_filters, flag, option
from timeball.client.messages import FoundExecution

_ALL = flag("--all", "Every parked run that matches the filters, if there are any.", to="every")


@click.group()
def parked() -> None:
    """List parked runs, let them go on, or retry them.

    A run is parked while its replay differs from its checkpoints. A rollback cures it without any
    of these commands. To cancel parked runs, use `timeball job cancel --state parked`.
    """


@parked.command(name="list")
@execution_filters.QUEUE
@execution_filters.TASK
@limit_option()
@with_reading_client
def list_runs(cli: CliContext, /, limit: int, **filters: Any) -> None:
    """List parked runs, newest first. `execution get` shows the whole reason of one."""

    found = cli.call(
        lambda client: take(client.search_executions(state="parked", **filters), limit + 1)
    )
    cli.show(found[:limit], _table)
    if len(found) > limit:
        output.note("There are more. Raise --limit, or add a filter.")


@output.table_of(optional=("since", "queue"))
def _table(one: FoundExecution) -> output.Row:
    why = one.parked
    assert why is not None
    return {
        "execution": one.execution_id,
        "queue": one.queue,
        "task": one.task,
        "since": why.since_at,
        "difference": why.difference,
        "stored": why.stored,
        "new": why.new or why.message,
    }


@parked.command(name="go-on")
@optional_id
@_ALL
@option("--difference", "Only runs that are parked for this difference, as `list` shows it.")
@bulk.bulk_options
@with_client
def go_on(
    cli: CliContext,
    /,
    given: str | None,
    every: bool,
    difference: str | None,
    filters: dict[str, Any],
    flags: set[str],
) -> None:
    """Accept the difference of one parked run, or of all that match filters.

    A renamed step runs again. A step with other arguments returns its stored value. Another
    difference parks the run again.
    """
    if given is None:
        filters = _of_parked(filters, every or bool(difference))
        bulk.run_bulk(cli, "go_on", filters, flags, difference=difference)
        return
    reject_filters(filters, flags)
    cli.run(
        lambda client: client.go_on(given, difference=difference),
        lambda result: f"execution {result.execution_id} goes on",
    )


@parked.command()
@optional_id
@option("--from-checkpoint", "Run this checkpoint and all later ones again.", required=True)
@flag("--drop-messages", "Wait for new messages in place of those that they have received.")
@flag("--keep-messages", "Deliver the messages that they have received again.")
@_ALL
@bulk.bulk_options
@with_client
def retry(
    cli: CliContext,
    /,
    given: str | None,
    every: bool,
    filters: dict[str, Any],
    flags: set[str],
    **rewind: Any,
) -> None:
    """Retry one parked run, or all that match filters, from a checkpoint.

    The discarded steps run again, with new idempotency keys. Their unfinished children are
    cancelled.
    """
    if given is None:
        bulk.run_bulk(cli, "retry_parked", _of_parked(filters, every), flags, **rewind)
        return
    reject_filters(filters, flags)
    cli.run(
        lambda client: client.retry_parked(given, **rewind),
        lambda result: f"execution {result.execution_id} is retried",
    )


def _of_parked(filters: dict[str, Any], is_selected: bool) -> dict[str, Any]:
    if not (filters or is_selected):
        raise click.UsageError("give an ID, a filter such as --task, or --all")
    return {"state": "parked", **filters}
