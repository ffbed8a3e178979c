"""`timeball bulk`, and the commands of `job` and `queue` that start bulk actions."""

from typing import Any

import click

from timeball.client.cli import output
from timeball.client.cli.context import CliContext, require_utf8, with_client, with_reading_client
from timeball.client.cli.lookups import warn_of_short_tasks, warn_of_unused_queue
from timeball.client.cli.options import (
    Decorator,
    combined,
    execution_filters,
    flag,
    option,
    option_group,
    yes_option,
)
from timeball.client.cli.options.types import FORMS, PAST_TIME
from timeball.client.messages import BulkAction, BulkCounts, BulkFilterState, BulkKind
from timeball.client.runtime.logs import printable

_VERBS: dict[BulkKind, tuple[str, str]] = {
    "cancel": ("Cancel", "cancelled"),
    "empty": ("Cancel", "cancelled"),
    "run_now": ("Run", "made due"),
    "retry": ("Retry", "retried"),
    "move": ("Move", "moved"),
    "go_on": ("Accept the differences of", "let go on"),
    "retry_parked": ("Discard checkpoints of, and retry,", "retried"),
}


def selection_options(states: Any) -> tuple[Decorator, ...]:
    """Return the filters of an action on executions in one of these states."""
    return (
        *execution_filters.COMMON,
        option("--query", "Only executions that `execution search QUERY` finds."),
        option("--state", "Only executions in this state.", states),
        option("--created-after", f"Only jobs created at or after this time: {FORMS}.", PAST_TIME),
        option("--created-before", "Only jobs created before this time.", PAST_TIME),
        option("--due-after", "Only executions due at or after this time.", PAST_TIME),
        option("--due-before", "Only executions due before this time.", PAST_TIME),
    )


_FILTERS = selection_options(BulkFilterState)
_RUN_FLAGS = (
    flag("--dry-run", "Only show how many executions match."),
    yes_option,
    flag("--no-wait", "Return as soon as the action has started."),
)
_run_options = option_group("flags", _RUN_FLAGS, set)
bulk_options = combined(option_group("filters", _FILTERS), _run_options)
"""Passes a command the `filters` and `flags` for `run_bulk`."""
retry_options = combined(
    option_group("filters", (*_FILTERS, *execution_filters.finished("died"))), _run_options
)
"""The same, for dead letters."""


def run_bulk(
    cli: CliContext,
    action: BulkKind,
    filters: dict[str, Any],
    flags: set[str],
    to_queue: str | None = None,
    **options: Any,
) -> None:
    """Show what an action matches, ask, start it with `options`, and follow it to its end."""
    if not filters:
        raise click.UsageError("select the executions with a filter, such as --queue or --task")
    # `with_client` does not look inside a group of options.
    require_utf8(filters)
    preview = cli.call(
        lambda client: client.preview_bulk(
            action, to_queue=to_queue, on_progress=output.progress_notes(), **options, **filters
        )
    )
    # The cause may be a task's name without its app's prefix, which matches nothing.
    if not preview.matched:
        warn_of_short_tasks(cli, [filters.get("task")])
    verb, done = _VERBS[action]
    report = _report(preview, f"would be {done}")
    if "dry_run" in flags or not (preview.changed or "yes" in flags):
        cli.show(preview, lambda _: report)
        if "dry_run" not in flags:
            _require_complete(preview)
        return
    output.note(report)
    if "yes" not in flags:
        where = ""
        if to_queue:
            where = f" to queue {to_queue}"
        elif action == "run_now":
            where = " now"
        click.confirm(f"{verb} {preview.changed} executions{where}?", abort=True, err=True)
    started = cli.call(
        lambda client: client.start_bulk(
            action,
            to_queue=to_queue,
            expected=preview.matched,
            counted_at=preview.counted_at,
            **options,
            **filters,
        )
    )
    if "no_wait" in flags:
        cli.show(started, _details)
        _require_complete(started)
    else:
        _follow(cli, started.bulk_id)


def _follow(cli: CliContext, bulk_id: str) -> None:
    def show_progress(action: BulkAction) -> None:
        output.note(f"{_progress(action)} {printable(action.detail)}".rstrip())

    output.note(
        f"Bulk action {bulk_id} continues if this command ends. "
        f"To stop it: timeball bulk stop {bulk_id}"
    )
    ended = cli.run(
        lambda client: client.wait_for_bulk(bulk_id, on_progress=show_progress), _outcome
    )
    if ended.state != "finished":
        why = f" ({printable(ended.detail)})" if ended.detail else ""
        raise click.ClickException(f"bulk action {bulk_id} did not finish: {ended.state}{why}")
    if ended.detail:
        output.note(f"warning: {printable(ended.detail)}")
    _require_complete(ended)


def _require_complete(counts: BulkCounts) -> None:
    for one in counts.left_alone:
        if one.reason == "no_room":
            raise click.ClickException("there was no room for some executions")
        if one.reason == "in_outbox":
            raise click.ClickException(f"{one.count} jobs that may match still wait in an outbox")


def _progress(action: BulkAction) -> str:
    if action.expected is None or action.state == "finished":
        return str(action.matched)
    # `expected` is the count of an earlier preview, which the action may exceed.
    return f"{action.matched} of {max(action.expected, action.matched)}"


def _outcome(action: BulkAction) -> str:
    return _report(action, _VERBS[action.of_parked or action.action][1])


def _report(counts: BulkCounts, done: str) -> str:
    lines = [f"{counts.matched} matched, {counts.changed} {done}"]
    if counts.asked_to_stop:
        lines.append(f"  {counts.asked_to_stop} of them running: their workers are asked to stop.")
    lines += [f"  {one.count} left alone ({one.reason}): {one.detail}" for one in counts.left_alone]
    return "\n".join(lines)


def _details(action: BulkAction) -> str:
    head = output.key_values(
        ("bulk action", action.bulk_id),
        ("action", action.of_parked or action.action),
        ("filter", action.filter),
        ("to queue", action.to_queue),
        ("state", action.state),
        ("detail", action.detail),
        ("progress", _progress(action)),
        ("started by", action.key_name),
        ("started", action.started_at),
        ("finished", action.finished_at),
    )
    return f"{head}\n{_outcome(action)}"


@click.command()
@option("--to", "Queue to move the jobs to.", to="to_queue", required=True)
@bulk_options
@with_client
def move(cli: CliContext, /, to_queue: str, filters: dict[str, Any], flags: set[str]) -> None:
    """Move the matching waiting jobs to another queue. They keep their ids and due times."""
    run_bulk(cli, action="move", filters=filters, flags=flags, to_queue=to_queue)


@click.command()
@click.argument("name")
@_run_options
@with_client
def empty(cli: CliContext, /, name: str, flags: set[str]) -> None:
    """Cancel everything that waits in a queue. Running jobs, schedules and dead letters stay."""
    # Any name is a valid queue, so a misspelled one would cause no error.
    warn_of_unused_queue(cli, name)
    run_bulk(cli, "empty", {"queue": name}, flags)


@click.group()
def bulk() -> None:
    """Follow and stop bulk actions.

    `job cancel`, `job run-now`, `job retry`, `job move`, `queue empty`, `parked go-on` and
    `parked retry` start them.
    """


@bulk.command(name="list")
@with_reading_client
def list_actions(cli: CliContext, /, **read_options: Any) -> None:
    """List the running and the latest bulk actions, newest first."""
    cli.run(lambda client: client.bulk_actions(**read_options), _table)


@output.table_of(optional=("by", "started"))
def _table(one: BulkAction) -> output.Row:
    return {
        "id": one.bulk_id,
        "action": f"move to {one.to_queue}" if one.to_queue else one.of_parked or one.action,
        "filter": one.filter,
        "state": one.state,
        "matched": _progress(one),
        "changed": one.changed,
        "by": one.key_name,
        "started": one.started_at,
    }


@bulk.command()
@click.argument("bulk_id")
@with_reading_client
def get(cli: CliContext, /, bulk_id: str, **read_options: Any) -> None:
    """Show a bulk action and its progress."""
    cli.run(lambda client: client.bulk_action(bulk_id, **read_options), _details)


@bulk.command()
@click.argument("bulk_id")
@with_client
def wait(cli: CliContext, /, bulk_id: str) -> None:
    """Follow a bulk action to its end. Exits with 1 if it has not reached all that it was to."""
    _follow(cli, bulk_id)


@bulk.command()
@click.argument("bulk_id")
@with_client
def stop(cli: CliContext, /, bulk_id: str) -> None:
    """Stop a bulk action. What it has done stays done."""
    cli.run(lambda client: client.stop_bulk(bulk_id), _details)
