"""`timeball job`: create, inspect, update and cancel jobs."""

from __future__ import annotations

import re
from collections import Counter
from typing import Any

import click

from timeball.client.api.client import Client
from timeball.client.cli import output
from timeball.client.cli.arguments import masked, show_sensitive_option
from timeball.client.cli.commands import bulk
from timeball.client.cli.commands.timetables import (
    backfill,
    describe_timetable,
    explain,
    format_change,
    pause,
    resume,
    trigger,
)
from timeball.client.cli.context import CliContext, consistency_options, limit_option, with_client
from timeball.client.cli.options.debounce import debounce_options, describe_debounce
from timeball.client.cli.options.documents import read_assignment, read_json
from timeball.client.cli.options.duration import DURATION
from timeball.client.cli.options.idempotency import describe_key, key_options
from timeball.client.cli.options.job import (
    describe_job_options,
    job_options,
    select_job,
    with_job_id,
)
from timeball.client.cli.options.retry import apply_retry_options, describe_retry, retry_options
from timeball.client.cli.options.schedule import (
    describe,
    details,
    parse_timestamp,
    schedule_options,
)
from timeball.client.messages import (
    CancelStatusName,
    Debounce,
    JobChanged,
    JobCreated,
    JobView,
    Retry,
    Schedule,
    Timetable,
)

_attempt_timeout = click.option(
    "--attempt-timeout", "attempt_timeout_ms", type=DURATION, help="Time limit for each attempt."
)


@click.group()
def job() -> None:
    """Create, inspect, update and cancel jobs."""


@job.command()
@click.option("--queue", default="default", show_default=True, help="Queue to submit the job to.")
@click.option(
    "--payload",
    default="null",
    help="Data passed to the worker: JSON, @FILE, or @- for standard input.",
)
@schedule_options
@click.option(
    "--name",
    help="Unique name of a recurring job. Creates the job, or updates the job that has this name.",
)
@click.option(
    "--priority",
    type=click.IntRange(0, 9),
    default=5,
    show_default=True,
    help="Among due jobs in a queue, higher priorities are delivered first.",
)
@click.option(
    "--partition-key",
    default="",
    help="Partitions of a queue take turns, so one key's backlog does not delay other keys.",
)
@retry_options
@_attempt_timeout
@key_options
@debounce_options
@click.option(
    "--concurrency-key",
    default="",
    help="Jobs with the same key share the queue's --max-concurrency-per-key limit.",
)
@job_options
@with_client
def create(
    cli: CliContext,
    /,
    payload: str,
    schedule: Schedule | None,
    name: str | None,
    retry_changes: dict[str, Any],
    attempt_timeout_ms: int | None,
    idempotency: dict[str, Any],
    debounce: Debounce | None,
    options: dict[str, Any],
    **definition: Any,
) -> None:
    """Create a job. Without a schedule option it is due immediately."""
    definition.update(
        payload=read_json(payload, "--payload"),
        retry=apply_retry_options(Retry(), retry_changes),
        timeout_ms=attempt_timeout_ms,
        **options,
    )
    if debounce is not None:
        if name is not None or schedule is not None:
            raise click.UsageError("--debounce cannot be combined with a schedule or --name")
        definition["debounce"] = debounce
    if name is not None:
        _put(cli, name, schedule, idempotency, definition)
        return
    cli.run(lambda client: client.create(schedule=schedule, **idempotency, **definition), _created)


def _put(
    cli: CliContext,
    name: str,
    schedule: Schedule | None,
    idempotency: dict[str, Any],
    definition: dict[str, Any],
) -> None:
    if idempotency:
        raise click.UsageError("--name and --key are mutually exclusive")
    if not isinstance(schedule, Timetable):
        raise click.UsageError("--name requires a recurring schedule, such as --cron or --every")
    if "expires_at" in definition:
        raise click.UsageError("--expires-at cannot be used with --name; use --expires-after")
    cli.run(lambda client: client.put_job(name, schedule=schedule, **definition), format_change)


@job.command()
@click.option("--payload", help="Data passed to the worker: JSON, @FILE, or @- for standard input.")
@schedule_options
@click.option(
    "--priority",
    type=click.IntRange(0, 9),
    help="Among due jobs in a queue, higher priorities are delivered first.",
)
@retry_options
@_attempt_timeout
@click.option("--no-attempt-timeout", is_flag=True, help="Remove the time limit for attempts.")
@job_options
@click.option("--no-requires", is_flag=True, help="Remove all worker requirements.")
@click.option("--no-tags", is_flag=True, help="Remove all tags.")
@click.option("--no-expiry", is_flag=True, help="Remove --expires-at and --expires-after.")
@click.option(
    "--if-version", type=click.IntRange(1), help="Update only if the job is still at this version."
)
@with_client
@with_job_id
def update(
    cli: CliContext,
    job_id: str,
    /,
    payload: str | None,
    schedule: Schedule | None,
    priority: int | None,
    retry_changes: dict[str, Any],
    attempt_timeout_ms: int | None,
    no_attempt_timeout: bool,
    options: dict[str, Any],
    no_requires: bool,
    no_tags: bool,
    no_expiry: bool,
    if_version: int | None,
) -> None:
    """Update a job. Omitted settings are unchanged; a new schedule replaces the old one."""
    if no_attempt_timeout and attempt_timeout_ms is not None:
        raise click.UsageError("--attempt-timeout and --no-attempt-timeout are mutually exclusive")
    given = {"schedule": schedule, "priority": priority, "timeout_ms": attempt_timeout_ms}
    fields: dict[str, Any] = {name: value for name, value in given.items() if value is not None}
    if payload is not None:
        fields["payload"] = read_json(payload, "--payload")
    if no_attempt_timeout:
        fields["timeout_ms"] = None
    fields |= _updated_options(options, no_requires, no_tags, no_expiry)
    if not (retry_changes or fields):
        raise click.UsageError("nothing to update: specify an option such as --payload or --cron")

    async def change(client: Client) -> JobChanged:
        version = if_version
        if retry_changes:
            # The API replaces the whole policy. The condition keeps a concurrent change to it.
            view = await client.job(job_id, consistency="strong")
            fields["retry"] = apply_retry_options(view.retry, retry_changes)
            version = if_version or view.version
        return await client.update_job(job_id, **fields, if_version=version)

    cli.run(change, format_change)


def _updated_options(
    options: dict[str, Any], no_requires: bool, no_tags: bool, no_expiry: bool
) -> dict[str, Any]:
    """Combine the given options with those that a --no-* flag clears."""
    cleared: dict[str, Any] = {}
    if no_requires:
        cleared["requires"] = ()
    if no_tags:
        cleared["tags"] = ()
    if no_expiry:
        cleared.update(expires_at=None, expires_after_ms=None)
    if both := sorted(cleared.keys() & options.keys()):
        option = both[0].removesuffix("_ms").replace("_", "-").replace("tags", "tag")
        raise click.UsageError(f"--{option} cannot be combined with the --no-* flag that clears it")
    return {**options, **cleared}


@job.command()
@show_sensitive_option
@consistency_options
@with_client
@with_job_id
def get(cli: CliContext, job_id: str, /, show_sensitive: bool, **read_options: Any) -> None:
    """Show a job."""
    stored = cli.call(lambda client: client.job(job_id, **read_options))
    view = stored if show_sensitive else masked(stored)
    cli.show(view, lambda: _format_details(view))


@job.command()
@click.option(
    "--arg",
    "changes",
    multiple=True,
    metavar="NAME=VALUE",
    help="Add or replace an argument. VALUE is JSON, or else text. Repeatable.",
)
@click.option("--remove", multiple=True, metavar="NAME", help="Leave out an argument. Repeatable.")
@click.option("--payload", help="A whole new payload: JSON, @FILE, or @- for standard input.")
@with_client
@with_job_id
def rerun(
    cli: CliContext,
    job_id: str,
    /,
    changes: tuple[str, ...],
    remove: tuple[str, ...],
    payload: str | None,
) -> None:
    """Submit a copy of a finished or recurring job, optionally with other arguments.

    The copy runs once, now. It keeps the job's options and headers, but not its idempotency key,
    debounce or --expires-at. JOB_ID may also be the id of one of the job's executions.
    """
    job_id = re.sub(r"\A(\d+)-\d+\Z", r"\1", job_id)
    args = dict(read_assignment(change, "--arg") for change in changes) or None
    whole = {} if payload is None else {"payload": read_json(payload, "--payload")}
    cli.run(lambda client: client.rerun(job_id, args, remove=remove, **whole), _created)


@job.command(name="list")
@click.option("--queue", help="Only jobs in this queue.")
@click.option("--state", help="Only jobs in this state: active, completed or cancelled.")
@click.option("--tag", help="Only jobs with this tag.")
@click.option("--task", help="Only jobs of this task.")
@click.option(
    "--created-after", help="Only jobs created at or after this time (ISO 8601 or epoch ms)."
)
@click.option("--created-before", help="Only jobs created before this time (ISO 8601 or epoch ms).")
@limit_option()
@consistency_options
@with_client
def list_jobs(cli: CliContext, /, limit: int, **filters: Any) -> None:
    """List jobs, newest first."""
    for name in ("created_after", "created_before"):
        filters[name] = filters[name] and parse_timestamp(filters[name])
    views = [masked(view) for view in cli.collect(Client.jobs, limit, **filters)]
    cli.show(views, lambda: _jobs_table(views))


@job.command()
@click.argument("job_id", required=False)
@click.option("--name", "job_name", help="Select the job by name instead of JOB_ID.")
@click.option("--force", is_flag=True, help="Skip or end the clean-up of durable tasks.")
@click.option(
    "--children", is_flag=True, help="If the job has ended, cancel its unfinished children."
)
@bulk.bulk_options
@with_client
def cancel(
    cli: CliContext,
    /,
    filters: dict[str, Any],
    flags: dict[str, bool],
    force: bool,
    children: bool,
    **job: Any,
) -> None:
    """Cancel a job, or all executions that match filters.

    No further attempt starts, and workers that are running them are notified. A schedule ends only
    if it is selected by JOB_ID or --name. Exits with 1 if the job has ended and its children go on.
    """
    if not filters and not flags["dry_run"]:
        _cancel_one(cli, select_job(cli, **job), force, children)
    elif children:
        raise click.UsageError("--children cannot be combined with filters or --dry-run")
    elif any(value is not None for value in job.values()):
        raise click.UsageError("JOB_ID and --name cannot be combined with filters or --dry-run")
    else:
        bulk.run_bulk(cli, "cancel", filters, flags, force=force)


def _cancel_one(cli: CliContext, job_id: str, force: bool, children: bool) -> None:
    response = cli.call(lambda client: client.cancel(job_id, force=force, children=children))
    messages: dict[CancelStatusName, str] = {
        "cancelled": "is cancelled",
        "requested": "is being cancelled: the worker that is running it will be notified",
        "finished": "had already finished and was not changed",
    }
    text = f"job {response.job_id} {messages[response.status]}"
    if response.cleans_up:
        text = f"job {job_id} is being cancelled, and cleans up first; --force skips that"
    if children:
        text += f"; children cancelled: {response.children}"
    cli.show(response, lambda: text)
    if response.children and not children:
        raise click.ClickException(
            f"children that go on: {response.children}; to stop them, run: timeball job cancel"
            f" {job_id} --children"
        )


def _created(created: JobCreated) -> str:
    return output.key_values(
        [
            ("job", created.job_id),
            ("status", "merged" if created.merged else created.status),
            ("execution", created.execution_id),
            ("next fires", created.next_fires),
        ]
    )


def _format_details(view: JobView) -> str:
    return output.key_values(
        [
            ("job", view.job_id),
            ("queue", view.queue),
            ("task", view.task),
            ("state", _outcome(view)),
            ("name", view.timetable.name if view.timetable else None),
            ("schedule", describe(view.schedule)),
            *details(view.schedule),
            ("version", view.version),
            ("payload", output.compact(view.payload)),
            ("priority", view.priority),
            ("partition key", view.partition_key),
            *describe_retry(view.retry),
            ("attempt timeout", f"{view.timeout_ms} ms" if view.timeout_ms else None),
            *describe_key(view),
            *describe_debounce(view),
            *describe_job_options(view),
            ("created", view.created_at),
            ("next fires", view.next_fires),
            ("executions", _execution_counts(view)),
            *(describe_timetable(view.timetable, view.execution_counts) if view.timetable else ()),
        ]
    )


def _execution_counts(view: JobView) -> dict[str, int]:
    counts = Counter(view.execution_counts)
    counts.update(scheduled=-view.suspended, suspended=view.suspended)
    return +counts


def _state(view: JobView) -> str:
    timetable = view.timetable
    if timetable is not None and timetable.paused is not None:
        return f"{view.state} (paused)"
    if timetable is not None and timetable.parked is not None:
        return f"{view.state} (parked)"
    return _outcome(view)


def _outcome(view: JobView) -> str:
    """Describe how a job ended: `completed` alone would also describe one that died."""
    counts = {state: count for state, count in view.execution_counts.items() if count}
    if view.state != "completed" or not counts:
        return view.state
    if view.timetable is None:
        return ", ".join(counts)
    return f"{view.state} ({counts['dead']} dead)" if "dead" in counts else view.state


def _jobs_table(views: list[JobView]) -> str:
    return output.table(
        ["job", "name", "queue", "task", "arguments", "state", "schedule", "created", "next fire"],
        [
            (
                view.job_id,
                view.timetable.name if view.timetable else None,
                view.queue,
                view.task,
                view.summary,
                _state(view),
                describe(view.schedule),
                view.created_at,
                view.next_fires[0] if view.next_fires else None,
            )
            for view in views
        ],
        optional=("created", "schedule", "queue", "name"),
    )


for _command in (pause, resume, trigger, backfill, explain, bulk.run_now, bulk.retry, bulk.move):
    job.add_command(_command)
