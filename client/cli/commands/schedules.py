"""`timeball schedule`: list, preview, apply, import and export recurring jobs."""

from __future__ import annotations

from typing import Any, get_args

import click

from timeball.client.api.client import Client
from timeball.client.cli import output
from timeball.client.cli.arguments import masked
from timeball.client.cli.commands.declare import declare
from timeball.client.cli.commands.schedule_files import apply, export, import_crontab
from timeball.client.cli.commands.timetables import fires_table
from timeball.client.cli.context import CliContext, limit_option, with_client
from timeball.client.cli.options.schedule import (
    describe,
    details,
    parse_timestamp,
    schedule_options,
)
from timeball.client.messages import (
    OWNER_TAG,
    HealthFilter,
    Schedule,
    SchedulePreviewed,
    ScheduleState,
    ScheduleView,
)
from timeball.client.runners.job_command import Command


@click.group()
def schedule() -> None:
    """List and preview schedules, and keep them in files or import them from a crontab."""


for _command in (apply, import_crontab, export, declare):
    schedule.add_command(_command)


@schedule.command("list")
@click.option("--queue", "-q", help="Only jobs of this queue.")
@click.option("--owner", help="Only the jobs that this file, crontab or code manages.")
@click.option(
    "--state", type=click.Choice(get_args(ScheduleState)), help="Only jobs in this state."
)
@click.option(
    "--health",
    type=click.Choice(get_args(HealthFilter)),
    help="Only jobs of this health; unhealthy means late, failing or blocked.",
)
@click.option("--search", help="Only jobs whose name contains this text.")
@limit_option(1_000, "rows", 1_000_000)
@with_client
def list_schedules(cli: CliContext, /, owner: str | None, limit: int, **filters: Any) -> None:
    """List recurring jobs by name, each with its health, next run and last outcome."""
    tag = OWNER_TAG + owner if owner else None
    views = [masked(one) for one in cli.collect(Client.schedules, limit + 1, tag=tag, **filters)]
    cli.show(views[:limit], lambda: _listed(views[:limit]))
    if len(views) > limit:
        click.echo(f"There are more than {limit:,}: raise --limit or add a filter.", err=True)


def _listed(views: list[ScheduleView]) -> str:
    rows = [
        (
            view.name,
            view.job_id,
            view.job.queue,
            view.owner,
            view.health and view.health.status,
            view.next_at if view.state == "active" else view.state,
            _last_outcome(view),
        )
        for view in views
    ]
    headings = ("name", "job", "queue", "owner", "health", "next run", "last outcome")
    notes = [[_summary(view), *_cause(view)] for view in views]
    return output.table(headings, rows, notes=notes, optional=("owner", "last outcome", "queue"))


def _summary(view: ScheduleView) -> str:
    command = Command.of(view.job.payload)
    what = view.job.task if command is None else command.command
    if command is None and view.job.summary:
        what = f"{what}({view.job.summary})" if what else view.job.summary
    if view.job.step_count:
        what = f"a workflow of {view.job.step_count:,} steps"
    return f"{view.description}: {what}" if what else view.description


def _cause(view: ScheduleView) -> list[str]:
    if (health := view.health) is None or health.status == "healthy":
        return []
    success = f"Last success: {health.last_success_at or 'none'}"
    return [f"{health.cause.rstrip('.')}. {success}" if health.cause else success]


def _last_outcome(view: ScheduleView) -> str | None:
    if not view.recent:
        return None
    last = view.recent[0]
    if last.state == "scheduled":
        outcome = "suspended" if last.waiting_for else "waiting"
    elif last.state not in (None, "skipped"):
        outcome = str(last.state)
    else:
        outcome = last.reason if last.fate == "fired" else f"{last.fate} ({last.reason})"
    return f"{outcome} {last.last_at}"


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
    after = None if later_than is None else parse_timestamp(later_than)
    cli.run(lambda client: client.preview_schedule(schedule, after=after, count=count), _previewed)


def _previewed(response: SchedulePreviewed) -> str:
    head = output.key_values(
        [
            ("schedule", describe(response.schedule)),
            ("meaning", response.description),
            *details(response.schedule),
        ]
    )
    return f"{head}\n\n{fires_table(response.fires) if response.fires else 'never fires'}"
