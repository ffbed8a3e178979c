"""Warns, before something is deleted, of what its deletion undoes and of what brings it back."""

from contextlib import suppress

import click

from timeball.client.api.client import Client
from timeball.client.cli import output
from timeball.client.cli.context import CliContext
from timeball.client.cli.lookups import job_named, select_job
from timeball.client.errors import TimeballError
from timeball.client.messages import MAX_BATCH, JobView
from timeball.client.messages.schedule_list import CODE_OWNER, TASK_OWNER_PREFIX, owner_of
from timeball.client.runtime.logs import printable

_MAX_KEYS_SHOWN = 5


async def warn_of_limit(client: Client, name: str) -> None:
    """Name the pauses that end with a limit, and the app whose workers declare it again."""
    with suppress(TimeballError):  # the deletion reports its own error
        view = await client.limit(name, consistency="strong")
        if view.declared_by is not None:
            app = f"app {view.declared_by!r}" if view.declared_by else "code"
            output.warn(
                f"{app} declares limit {name}, so its workers or its next deploy create it again, "
                "without what was set for it here"
            )
        keys = client.limit_keys(name, overridden=True, page_size=MAX_BATCH, consistency="strong")
        paused = [repr(each.key) async for each in keys if each.paused]
        stopped = ["the whole limit is paused or held"] if view.paused or view.held_until_at else []
        if paused:
            more = len(paused) - _MAX_KEYS_SHOWN
            shown = ", ".join(paused[:_MAX_KEYS_SHOWN])
            if more > 0:
                shown += f" and {more:,} more"
            if len(paused) == 1:
                stopped.append(f"key {shown} is paused")
            else:
                stopped.append(f"keys {shown} are paused")
        if stopped:
            output.warn(
                f"{', and '.join(stopped)}. Deleting ends that, so those jobs run as soon as the "
                "limit exists again"
            )


def select_job_to_cancel(
    cli: CliContext, job_id: str | None, job_name: str | None
) -> tuple[str, str]:
    """Return the id as `select_job` does, and the name of the schedule that will end, or "".

    It also says what becomes of a schedule that code or a file declares.
    """
    job: JobView | None = None
    if job_id is None and job_name is not None:
        job = job_named(cli, job_name)
        given = job.job_id
    else:
        given = select_job(cli, job_id, job_name)
        with suppress(click.ClickException):
            # This only serves a warning, so a key that may not read can still cancel.
            job = cli.brief.call(lambda client: client.job(given))
    # The id of one run ends no schedule.
    if job is None or job.job_id != given or job.timetable is None or job.state != "active":
        return given, ""
    name = printable(job.timetable.name or given)
    if owner := owner_of(job.tags):
        _warn_of_schedule(name, owner)
    return given, name


def _warn_of_schedule(name: str, owner: str) -> None:
    # A schedule from `put_schedule` is owned by its task, and no deploy restores it.
    if owner == CODE_OWNER:
        output.warn(f"code declares schedule {name}, so it starts again when that code changes")
    elif not owner.startswith(TASK_OWNER_PREFIX):
        output.warn(f"{owner!r} manages schedule {name}, and creates it again when it is applied")


async def warn_of_rule(client: Client, name: str) -> None:
    """Name the tool or file that manages a notification rule."""
    with suppress(TimeballError):
        for rule in await client.notification_rules():
            if rule.name == name and rule.owner:
                output.warn(f"{rule.owner!r} manages rule {name}, and may create it again")
