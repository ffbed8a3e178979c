"""`timeball job erase`."""

from typing import Any

import click

from timeball.client.cli import output
from timeball.client.cli.commands.bulk import selection_options
from timeball.client.cli.commands.store import store_option, use_store
from timeball.client.cli.context import CliContext, require_utf8, with_client
from timeball.client.cli.lookups import warn_of_short_tasks
from timeball.client.cli.options import execution_filters, flag, option_group, yes_option
from timeball.client.messages import EndedStateName, Erasure, NotErased

_SHOWN = 50
"""The rows of each table. `--json` has all of them."""


@click.command()
@click.argument("ids", nargs=-1, metavar="[ID]...")
@option_group("filters", (*selection_options(EndedStateName), *execution_filters.finished("ended")))
@flag("--dry-run", "Only show what would be erased.")
@yes_option
@store_option
@with_client
def erase(
    cli: CliContext,
    /,
    ids: tuple[str, ...],
    filters: dict[str, Any],
    dry_run: bool,
    yes: bool,
    store: str | None,
) -> None:
    """Delete finished jobs and all their values, by their ids or by filters.

    Their children, reactions, notifications and workflows go with them. Exits with 1 if something
    remains: an unfinished match, a later step, a value in the object store, or what the search
    could not reach. Follow-ups go only if they match too.
    """
    if bool(ids) is bool(filters):
        raise click.UsageError("pass either IDs or filters, such as --arg customer=7")
    # `with_client` does not look inside a group of options.
    require_utf8(filters)
    # Nodes cannot reach the object store, so this process deletes the stored values.
    use_store(store)

    def run(dry_run: bool) -> Erasure:
        show = output.progress_notes()
        return cli.call(
            lambda client: client.erase_jobs(*ids, dry_run=dry_run, on_progress=show, **filters)
        )

    if dry_run or not yes:
        found = run(dry_run=True)
        if dry_run or not found.erased:
            # A real erase that finds only unfinished matches must still exit with 1.
            _report(cli, found, "would be erased", filters, fails=not dry_run)
            return
        output.note(_format(found, "would be erased"))
        click.confirm("Erase them? This cannot be undone.", abort=True, err=True)
    _report(cli, run(dry_run=False), "erased", filters, fails=True)


def _report(
    cli: CliContext, erasure: Erasure, verb: str, filters: dict[str, Any], *, fails: bool
) -> None:
    # The cause may be a task's name without its app's prefix, which matches nothing.
    if not erasure.erased:
        warn_of_short_tasks(cli, [filters.get("task")])
    cli.show(erasure, lambda _: _format(erasure, verb))
    for warning in erasure.warnings:
        output.warn(warning)
    if fails and (erasure.unfinished or erasure.uncertain or erasure.warnings):
        raise click.ClickException("some values may remain")


def _format(erasure: Erasure, verb: str) -> str:
    workflows = sum(one.startswith("wf-") for one in erasure.erased)
    # The id of an execution has a dash. A plain job id is listed only for an ended schedule.
    schedules = sum(one.isdecimal() for one in erasure.erased)
    counts = {
        "execution": len(erasure.erased) - workflows - schedules,
        "workflow": workflows,
        "ended schedule": schedules,
        "value in the object store": erasure.stored_values,
    }
    parts = [_counted(n, noun) for noun, n in counts.items() if n or noun == "execution"]
    lines = [f"{', '.join(parts)} {verb}"]
    if erasure.unfinished:
        lines += [
            "The following keep their values, and those of related jobs.",
            "Cancel, retry or purge them, or let them end, and then erase again.",
            "Erase a run that has only read an erased job by its id:",
            _listed(erasure.unfinished),
        ]
    if erasure.uncertain:
        lines += [
            "The following may have the values too. They follow an erased step, or the argument",
            "has another name or case, is inside another one, or is unreadable.",
            "Check them, and erase them by their ids:",
            _listed(erasure.uncertain),
        ]
    return "\n".join(lines)


def _listed(left: list[NotErased]) -> str:
    more = len(left) - _SHOWN
    return _table(left[:_SHOWN]) + (f"\nand {more} more; --json lists all" if more > 0 else "")


def _counted(count: int, noun: str) -> str:
    head, sign, rest = noun.partition(" in ")
    plural = "" if count == 1 else "s"
    return f"{count} {head}{plural}{sign}{rest}"


@output.table_of()
def _table(one: NotErased) -> output.Row:
    return {"kind": one.kind, "id": one.id, "name": one.name, "state": one.state}
