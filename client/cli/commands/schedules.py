"""`timeball schedule`: list and preview recurring jobs, and declare those of Python modules."""

from __future__ import annotations

from collections import Counter
from typing import Any

import click
from msgspec.structs import replace

from timeball.client.api.client import Client
from timeball.client.api.queues import subject_of
from timeball.client.cli import output
from timeball.client.cli.commands.schedule_files import apply, export, import_crontab
from timeball.client.cli.commands.timetables import fires_table
from timeball.client.cli.context import CliContext, exit_on_error, limit_option, with_client
from timeball.client.cli.execution_views import masked
from timeball.client.cli.options import flag, option, repeatable
from timeball.client.cli.options.schedule import describe, details, schedule_options
from timeball.client.cli.options.types import TIMESTAMP
from timeball.client.errors import Conflict, MethodNotAllowed, NotFound, PermissionDenied
from timeball.client.messages import (
    OWNER_TAG,
    DeclarationResult,
    HealthFilter,
    Schedule,
    SchedulePreviewed,
    ScheduleState,
    ScheduleView,
    TaskDeclarations,
    Time,
)
from timeball.client.runners.job_command import Command
from timeball.client.tasks.declarations import task_declarations
from timeball.client.tasks.queues import queue_declarations
from timeball.client.worker.hosting.discovery import (
    WorkerStartError,
    discover,
    located_errors,
    periodic_tasks,
)


@click.group()
def schedule() -> None:
    """List and preview schedules, and keep them in files or import them from a crontab."""


for _command in (apply, import_crontab, export):
    schedule.add_command(_command)


@schedule.command("list")
@option("--queue, -q", "Only jobs of this queue.")
@option("--owner", "Only the jobs that this file, crontab or code manages.")
@option("--state", "Only jobs in this state.", ScheduleState)
@option(
    "--health", "Only jobs of this health; unhealthy means late, failing or blocked.", HealthFilter
)
@option("--search", "Only jobs whose name contains this text.")
@limit_option(1_000, "rows", 1_000_000)
@with_client
def list_schedules(cli: CliContext, /, owner: str | None, limit: int, **filters: Any) -> None:
    """List recurring jobs by name, each with its health, next run and last outcome."""
    tag = OWNER_TAG + owner if owner else None
    views = [masked(one) for one in cli.collect(Client.schedules, limit + 1, tag=tag, **filters)]
    cli.show(views[:limit], _schedules_table)
    if len(views) > limit:
        output.note(f"There are more than {limit:,}: raise --limit or add a filter.")


@output.table_of(optional=("owner", "last outcome", "queue"))
def _schedules_table(view: ScheduleView) -> output.Row:
    return {
        "name": view.name,
        "job": view.job_id,
        "queue": view.job.queue,
        "owner": view.owner,
        "health": view.health and view.health.status,
        "next run": view.next_at if view.state == "active" else view.state,
        "last outcome": _last_outcome(view),
        output.NOTES: [_summary(view), *_cause(view)],
    }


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
@option(
    "--from",
    "Show fire times after this time (ISO 8601 or epoch ms). [default: now]",
    TIMESTAMP,
    to="later_than",
)
@option("--count", "Number of fire times to show.", click.IntRange(1, 100), default=5)
@with_client
def preview(
    cli: CliContext, /, schedule: Schedule | None, later_than: Time | None, count: int
) -> None:
    """Show a schedule's next fire times in local time and UTC, with notes on unusual ones."""
    if schedule is None:
        raise click.UsageError(
            "no schedule given: specify --cron, --every, --at, --after or --schedule"
        )
    cli.run(
        lambda client: client.preview_schedule(schedule, after=later_than, count=count), _previewed
    )


def _previewed(response: SchedulePreviewed) -> str:
    head = output.key_values(
        ("schedule", describe(response.schedule)),
        ("meaning", response.description),
        *details(response.schedule),
    )
    return f"{head}\n\n{fires_table(response.fires) if response.fires else 'never fires'}"


@schedule.command()
@click.argument("modules", nargs=-1, required=True, metavar="MODULE...")
@flag("--prune", "Remove the jobs and queue limits that these modules no longer declare.")
@repeatable(
    "--queue",
    "With --prune: also prune this queue, which no task of the modules uses now.",
    to="queues",
)
@flag("--dry-run", "Show what would happen, and change nothing.")
@with_client
def declare(
    cli: CliContext,
    /,
    modules: tuple[str, ...],
    prune: bool,
    dry_run: bool,
    queues: tuple[str, ...] = (),
) -> None:
    """Make the cluster's periodic jobs, limits and tasks match what these modules declare, now.

    Workers declare these themselves, but never remove one, and wait before they return to an
    earlier version. This command does both. It also undoes edits and cancellations of jobs, but not
    pauses or an operator's limits. Changing a limit needs the role `admin`.
    """
    task_counts: Counter[str] = Counter()

    async def send(client: Client) -> list[DeclarationResult]:
        with located_errors(periodic):
            limits = await send_limits(client)  # first, because a job's cost must fit its limit
            request = await periodic.resolve(client)
            request = replace(request, force=True, prune=prune, dry_run=dry_run)
            own = (*(request.queues or ()), *queues)
            results = await client.declare_schedules(replace(request, queues=own))
            return results + limits + await send_tasks(client)

    async def send_tasks(client: Client) -> list[DeclarationResult]:
        tasks = tuple(task_declarations(application.tasks))
        try:
            results = await client.declare_tasks(TaskDeclarations(tasks, True, prune, dry_run))
        except (Conflict, MethodNotAllowed, NotFound, PermissionDenied) as error:
            output.warn(f"tasks are left to their workers to declare: {error}")
            return []
        task_counts.update(each.status for each in results)
        shown = (each for each in results if each.status in ("refused", "removed"))
        return [replace(each, name=f"task {each.name}") for each in shown]

    async def send_limits(client: Client) -> list[DeclarationResult]:
        request = queue_declarations(application.tasks, application.modules, only_used=False)
        others = sorted({*request.others, *queues} - {each.queue for each in request.queues})
        request = replace(request, others=tuple(others), force=True, prune=prune, dry_run=dry_run)
        results = await client.declare_queues(request) if request.apps or request.limits else []
        return [replace(each, name=subject_of(each)) for each in results]

    with exit_on_error(WorkerStartError):
        application = discover(modules, allow_empty=True)
        periodic = periodic_tasks(application.tasks, application.modules)
        for reason in periodic.skipped:
            output.warn(reason)
        results = cli._replace(connection=application.choose_cluster(cli.connection)).call(send)
    cli.show(results, lambda _: _declared_table(results, task_counts, dry_run))
    if refused := [result.name for result in results if result.status == "refused"]:
        raise click.ClickException(f"not applied: {', '.join(refused)}")


def _declared_table(results: list[DeclarationResult], tasks: Counter[str], dry_run: bool) -> str:
    rows = [(r.name, r.status, r.job_id, r.description, r.detail) for r in results]
    columns = ("name", "status", "job", "schedule", "note")
    table = output.table(columns, rows) if rows else "no periodic tasks"
    if tasks:
        table += "\ntasks: " + ", ".join(f"{count} {status}" for status, count in tasks.items())
    return f"{table}\n\ndry run: nothing was changed" if dry_run else table
