"""`timeball dead`: list, replay and purge dead letters."""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from typing import Any, ParamSpec, get_args

import click

from timeball.client.cli import output
from timeball.client.cli.commands.executions import executions_table
from timeball.client.cli.context import CliContext, consistency_options, limit_option, with_client
from timeball.client.cli.options.schedule import parse_timestamp
from timeball.client.messages import DeadReason, Purged, Replayed

P = ParamSpec("P")

_FILTERS = (
    click.option("--queue", help="Only dead letters in this queue."),
    click.option("--job", help="Only dead letters of the job with this id."),
    click.option(
        "--error-type",
        help='Only dead letters whose last attempt had this error type ("" for no error type).',
    ),
    click.option(
        "--reason",
        type=click.Choice(get_args(DeadReason)),
        help="Only executions that died for this reason.",
    ),
    click.option(
        "--died-after",
        help="Only executions that died at or after this time (ISO 8601 or epoch ms).",
    ),
    click.option(
        "--died-before", help="Only executions that died before this time (ISO 8601 or epoch ms)."
    ),
)


def _filter_options(command: Callable[P, None]) -> Callable[P, None]:
    """Add the dead-letter filters to a command, passed as its `filters` parameter."""

    @functools.wraps(command)
    def wrapped(*args: P.args, **kwargs: P.kwargs) -> None:
        filters: dict[str, Any] = {}
        for name in ("queue", "job", "error_type", "reason", "died_after", "died_before"):
            value = kwargs.pop(name)
            if value is not None:
                filters[name] = parse_timestamp(str(value)) if name.startswith("died_") else value
        kwargs["filters"] = filters
        command(*args, **kwargs)

    for option in reversed(_FILTERS):
        wrapped = option(wrapped)
    return wrapped


def _selection_options(command: Callable[P, None]) -> Callable[P, None]:
    """Add the arguments that select dead letters, by id or by filter."""
    for option in (
        click.option("--yes", is_flag=True, help="Do not prompt for confirmation."),
        click.option(
            "--limit",
            type=click.IntRange(1),
            help="Act on at most this many matching dead letters, newest first.",
        ),
        click.option("--all", "everything", is_flag=True, help="Select all dead letters."),
        _filter_options,
        click.argument("execution_ids", nargs=-1),
    ):
        command = option(command)
    return command


@click.group()
def dead() -> None:
    """List, replay and purge dead letters: executions that failed permanently."""


@dead.command(name="list")
@_filter_options
@limit_option
@consistency_options
@with_client
def list_dead(cli: CliContext, /, filters: dict[str, Any], limit: int, **read_options: Any) -> None:
    """List dead letters, newest first."""
    views = cli.collect(
        lambda client, page_size: client.dead(page_size=page_size, **filters, **read_options), limit
    )
    cli.show(views, lambda: executions_table(views))


@dead.command()
@_selection_options
@with_client
def replay(
    cli: CliContext,
    /,
    execution_ids: tuple[str, ...],
    filters: dict[str, Any],
    everything: bool,
    limit: int | None,
    yes: bool,
) -> None:
    """Run dead letters again, with a fresh set of attempts.

    Select them by EXECUTION_IDS, by filter options, or with --all. Exits with 1 if a given
    execution is not a dead letter.
    """
    if execution_ids:
        _reject_filters(filters, everything, limit)
        _show_results(cli, cli.call(lambda client: client.replay(execution_ids)), "replayed")
        return
    _confirm("Replay", filters, everything, limit, yes)
    count = cli.call(lambda client: client.replay_matching(limit=limit, **filters))
    cli.show({"replayed": count}, lambda: f"{count} replayed")


@dead.command()
@_selection_options
@with_client
def purge(
    cli: CliContext,
    /,
    execution_ids: tuple[str, ...],
    filters: dict[str, Any],
    everything: bool,
    limit: int | None,
    yes: bool,
) -> None:
    """Delete dead letters permanently.

    Select them by EXECUTION_IDS, by filter options, or with --all. Exits with 1 if a given
    execution is not a dead letter.
    """
    if execution_ids:
        _reject_filters(filters, everything, limit)
        _show_results(cli, cli.call(lambda client: client.purge(execution_ids)), "purged")
        return
    _confirm("Purge", filters, everything, limit, yes)
    count = cli.call(lambda client: client.purge_matching(limit=limit, **filters))
    cli.show({"purged": count}, lambda: f"{count} purged")


def _show_results(cli: CliContext, responses: Sequence[Replayed | Purged], done: str) -> None:
    rows = [(response.execution_id, response.status) for response in responses]
    cli.show(responses, lambda: output.table(["execution", "status"], rows))
    refused = sum(response.status != done for response in responses)
    if refused:
        raise click.ClickException(f"{refused} of {len(responses)} were not {done}")


def _reject_filters(filters: dict[str, Any], everything: bool, limit: int | None) -> None:
    if filters or everything or limit is not None:
        raise click.UsageError("execution ids cannot be combined with filters, --all or --limit")


def _confirm(
    verb: str, filters: dict[str, Any], everything: bool, limit: int | None, yes: bool
) -> None:
    """Confirm a bulk operation. Selecting everything requires an explicit --all."""
    if bool(filters) is everything:
        raise click.UsageError(
            "select dead letters in exactly one way: execution ids, filters such as --queue, or "
            "--all"
        )
    which = ", ".join(
        f"{name.replace('_', ' ')} {value or 'none'}" for name, value in filters.items()
    )
    which = f" ({which})" if which else ""
    count = "all dead letters" if limit is None else f"the newest {limit} dead letters"
    if not yes:
        click.confirm(f"{verb} {count}{which}?", abort=True, err=True)
