"""`timeball outbox`: inspect an application's outbox, and retry the rows that were refused."""

import functools
from collections.abc import Callable
from datetime import UTC, datetime
from typing import Any

import click
import msgspec

from timeball.client.cli import output
from timeball.client.cli.options import flag, option
from timeball.client.outbox import table
from timeball.client.outbox.outbox import Outbox, outboxes_of
from timeball.client.outbox.table import StoredRow
from timeball.client.tasks.app import apps_of
from timeball.client.worker.hosting.discovery import WorkerStartError, discover, set_up_django

_OVERDUE_MS = 60_000
_ALL = 1_000_000


@click.group()
def outbox() -> None:
    """Inspect the outbox in an application's database, and retry refused rows.

    These commands use the database, not the cluster. In a Django project they need no options.
    """


def _with_outboxes(command: Callable[..., None]) -> Callable[..., None]:
    @option("--app MODULE", "The module that a worker is given.", to="module")
    @option("--database URL", "Or a PostgreSQL URL, or a SQLite file.")
    @functools.wraps(command)
    def run(module: str | None, database: str | None, **arguments: Any) -> None:
        try:
            command(_find(module, database), **arguments)
        except click.ClickException, click.exceptions.Exit, BrokenPipeError:
            # Click handles these itself, so they must not be reported as errors of the database.
            raise
        except WorkerStartError as error:
            raise click.ClickException(str(error)) from error
        except Exception as error:  # each database library has its own
            first_line = str(error).strip().partition("\n")[0]
            detail = first_line or "the outbox's database gave no reason; check that it responds"
            raise click.ClickException(f"{type(error).__name__}: {detail}") from error

    return run


def _find(module: str | None, database: str | None) -> list[Outbox]:
    if module and database:
        raise click.UsageError("give --app or --database, not both")
    if database:
        return [Outbox(database)]
    tasks = discover([module] if module else [], allow_empty=True).tasks
    # A Django project's outboxes come from its settings. Discovery may have skipped the set-up, or
    # only warned of its failure. Broken settings must be an error, not a missed outbox.
    set_up_django(required=True)
    if found := outboxes_of(apps_of(tasks)):
        return found
    raise click.UsageError(
        "no outbox was found: give --database, or --app with an App that has one"
    )


@outbox.command()
@flag("--json", "Print JSON.", to="as_json")
@_with_outboxes
def status(outboxes: list[Outbox], as_json: bool) -> None:
    """Count the rows without a job. Exits with 1 if one is refused, or has waited for a minute."""
    found = [(each.name, each.status()) for each in outboxes]
    if as_json:
        click.echo(msgspec.json.encode([{"database": name, **s._asdict()} for name, s in found]))
    else:
        rows = [
            (name, s.pending, f"{s.oldest_pending_ms // 1_000} s", s.refused, s.relay or "none")
            for name, s in found
        ]
        click.echo(output.table(("database", "pending", "oldest", "refused", "relay"), rows))
    # A relay sends rows soon after their commit, so an old one shows that none is working.
    if any(s.refused or s.oldest_pending_ms > _OVERDUE_MS for _, s in found):
        raise click.exceptions.Exit(1)


@outbox.command("list")
@flag("--pending", "List the rows that wait for a relay instead.")
@option("--limit", "Most rows.", click.IntRange(1), default=100)
@_with_outboxes
def list_rows(outboxes: list[Outbox], pending: bool, limit: int) -> None:
    """List the rows that the cluster has refused, oldest first."""
    state: table.State = "pending" if pending else "refused"
    rows = [_cells(row) for each in outboxes for row in each.rows(state, limit=limit)]
    header = ("key", "since", "queue", "name", "error")
    click.echo(
        output.table(header, rows, optional=("queue", "since")) if rows else f"no {state} rows"
    )


def _cells(row: StoredRow) -> tuple[str, ...]:
    since = datetime.fromtimestamp(row.changed_ms // 1_000, UTC).isoformat()
    error = row.result.problem.detail if row.result and row.result.problem else ""
    return row.key, since, row.queue, row.name, error


@outbox.command()
@click.argument("keys", nargs=-1, metavar="[KEY]...")
@flag("--all", "All refused rows.", to="everything")
@_with_outboxes
def retry(outboxes: list[Outbox], keys: tuple[str, ...], everything: bool) -> None:
    """Let the relay send refused rows again."""
    _change(outboxes, keys, everything, change=Outbox.retry, outcome="will be sent again")


@outbox.command()
@click.argument("keys", nargs=-1, metavar="[KEY]...")
@flag("--all", "All refused rows.", to="everything")
@option("--tenant", "Instead, all refused and pending rows of this tenant.")
@_with_outboxes
def discard(
    outboxes: list[Outbox], keys: tuple[str, ...], everything: bool, tenant: str | None
) -> None:
    """Give up refused rows, and erase their arguments."""
    if tenant is None:
        _change(outboxes, keys, everything, change=Outbox.discard, outcome="discarded")
    elif keys or everything or not tenant:
        raise click.UsageError("give the keys of rows, --all, or --tenant with a tenant")
    else:
        count = sum(len(each.discard_tenant(tenant)) for each in outboxes)
        click.echo(f"{count} {'row' if count == 1 else 'rows'} discarded")


def _change(
    outboxes: list[Outbox],
    keys: tuple[str, ...],
    everything: bool,
    change: Callable[[Outbox, list[str]], list[str]],
    outcome: str,
) -> None:
    if bool(keys) == everything:
        raise click.UsageError("give the keys of rows, or --all")
    changed = []
    for each in outboxes:
        changed += change(each, list(keys) or [row.key for row in each.rows(limit=_ALL)])
    click.echo(f"{len(changed)} {'row' if len(changed) == 1 else 'rows'} {outcome}")
    if missing := [key for key in keys if key not in changed]:
        # `retry` skips a change of a schedule, because sending it again could undo a later one.
        hint = ", or it changes a schedule: discard such a row" if change is Outbox.retry else ""
        raise click.ClickException(f"no refused row has the key {', '.join(missing)}{hint}")


@outbox.command()
@click.argument("dialect", type=click.Choice(["postgresql", "sqlite"]))
def schema(dialect: str) -> None:
    """Print the SQL that creates the tables, for a migration."""
    click.echo("".join(f"{statement};\n" for statement in table.schema(dialect)), nl=False)
