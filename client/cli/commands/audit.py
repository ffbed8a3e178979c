"""`timeball audit`: search and export the audit log."""

import sys
from typing import Any

import click
from msgspec.structs import astuple

from timeball.client.api.client import Client
from timeball.client.cli import export as formats
from timeball.client.cli import output
from timeball.client.cli.context import CliContext, limit_option, with_reading_client
from timeball.client.cli.options import combined, option
from timeball.client.cli.options.types import PAST_TIME, require_order
from timeball.client.messages import MAX_BATCH, AuditEntry
from timeball.client.runtime.logs import printable

_filters = combined(
    option("--actor NAME", "Only actions of this API key or person."),
    option("--action TEXT", "Only actions whose name contains this, such as cancel or reveal."),
    option("--target NAME", "Only actions on this id, name or key of a limit."),
    option("--queue, -q", "Only actions that affected this queue."),
    option("--job ID", "Only actions that affected this job."),
    option("--since", "Only actions from this time on, such as 2h.", PAST_TIME, to="at_after"),
    option("--until", "Only actions before this time.", PAST_TIME, to="at_before"),
)


@click.group()
def audit() -> None:
    """Search and export the audit log: who changed what."""


@audit.command("list")
@_filters
@limit_option()
@with_reading_client
def list_entries(cli: CliContext, /, limit: int, **filters: Any) -> None:
    """List audit entries, newest first."""
    # A reversed range matches nothing, which would look as if nothing had happened.
    require_order(filters["at_after"], filters["at_before"])
    cli.show(cli.collect(Client.audit_log, limit, **filters), _table)


@output.table_of(optional=("queues", "jobs"))
def _table(entry: AuditEntry) -> output.Row:
    return {
        "time": entry.at,
        "actor": entry.actor,
        "action": entry.action,
        "target": entry.target,
        "queues": ",".join(entry.queues),
        "jobs": len(entry.job_ids) or None,
        "detail": entry.detail,
    }


@audit.command()
@option(
    "--format", "JSON Lines, or CSV.", click.Choice(["jsonl", "csv"]), to="form", default="jsonl"
)
@_filters
@with_reading_client
def export(cli: CliContext, /, form: str, **filters: Any) -> None:
    """Write all matching entries to standard output, newest first."""
    if cli.as_json and form != "jsonl":
        raise click.UsageError(f"--json cannot be combined with --format {form}")
    require_order(filters["at_after"], filters["at_before"])
    stream = sys.stdout.buffer

    async def write_all(client: Client) -> None:
        if form == "csv":
            stream.write(formats.csv_line(AuditEntry.__struct_fields__))
        async for entry in client.audit_log(page_size=MAX_BATCH, **filters):
            stream.write(_csv_row(entry) if form == "csv" else formats.json_line(entry))
        stream.flush()

    # A reader that stops early, such as `head`, is no error.
    with formats.writing_to(stream):
        cli.call(write_all)


def _csv_row(entry: AuditEntry) -> bytes:
    texts = [one if isinstance(one, str) else " ".join(one) for one in astuple(entry)]
    # Requests choose these texts. `as_text` keeps a spreadsheet from running one as a formula.
    return formats.csv_line(formats.as_text(printable(text)) for text in texts)
