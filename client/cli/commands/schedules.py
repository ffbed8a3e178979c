"""`timeball schedule`: preview schedules without creating a job."""

from __future__ import annotations

import click

from timeball.client.cli import output
from timeball.client.cli.commands.timetables import fires_table
from timeball.client.cli.context import CliContext, with_client
from timeball.client.cli.options.schedule import (
    describe,
    details,
    parse_timestamp,
    schedule_options,
)
from timeball.client.messages import Schedule, SchedulePreviewed


@click.group()
def schedule() -> None:
    """Preview schedules without creating a job."""


@schedule.command()
@schedule_options
@click.option(
    "--from",
    "later_than",
    help="Show fire times after this time (ISO 8601 or epoch ms). [default: now]",
)
@click.option(
    "--count",
    type=click.IntRange(1, 100),
    default=5,
    show_default=True,
    help="Number of fire times to show.",
)
@with_client
def preview(
    cli: CliContext, /, schedule: Schedule | None, later_than: str | None, count: int
) -> None:
    """Show a schedule's next fire times in local time and UTC, with notes on unusual ones."""
    if schedule is None:
        raise click.UsageError(
            "no schedule given: specify --cron, --every, --at, --after or --schedule"
        )
    requested = schedule
    response = cli.call(
        lambda client: client.preview_schedule(
            requested,
            after=None if later_than is None else parse_timestamp(later_than),
            count=count,
        )
    )
    cli.show(response, lambda: _previewed(response))


def _previewed(response: SchedulePreviewed) -> str:
    head = output.key_values(
        [("schedule", describe(response.schedule)), *details(response.schedule)]
    )
    return f"{head}\n\n{fires_table(response.fires) if response.fires else 'never fires'}"
