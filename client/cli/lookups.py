"""Asks the cluster what a name on the command line stands for: a job, or a task."""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any

import click

from timeball.client.api.client import Client
from timeball.client.cli import output
from timeball.client.cli.context import CliContext
from timeball.client.cli.options import combined, option
from timeball.client.errors import TimeballError
from timeball.client.runtime.logs import printable

job_selector = combined(
    click.argument("job_id", required=False),
    option("--name", "Select the job by name instead of JOB_ID.", to="job_name"),
)
"""Adds the parameters of `select_job`."""


def with_job_id(command: Callable[..., None]) -> Callable[..., None]:
    """Add JOB_ID and --name to a command, and pass it the selected job's id."""

    @job_selector
    @functools.wraps(command)
    def wrapped(cli: CliContext, job_id: str | None, job_name: str | None, **own: Any) -> None:
        command(cli, select_job(cli, job_id, job_name, **own), **own)

    return wrapped


def select_job(cli: CliContext, job_id: str | None, job_name: str | None, **parameters: Any) -> str:
    """Return the id of the job that JOB_ID or --name selects. `parameters` are the command's."""
    if job_name is not None and job_id is None:
        read_options = _lookup_consistency(parameters)
        return cli.call(
            lambda client: client.job_by_name(job_name, show_sensitive=False, **read_options)
        ).job_id
    if job_name is not None or job_id is None:
        raise click.UsageError("specify exactly one of JOB_ID and --name")
    return job_id


def _lookup_consistency(parameters: Mapping[str, object]) -> dict[str, Any]:
    """Choose how to resolve a name: as the read options specify, or strongly for a write."""
    given = {name: parameters[name] for name in ("consistency", "min_index") if name in parameters}
    return given or {"consistency": "strong"}


def warn_of_short_tasks(cli: CliContext, tasks: Sequence[str | None]) -> None:
    """Warn of each name that is only the last part of a task's, such as an `App` gives it."""

    async def warn(client: Client) -> None:
        for task in filter(None, tasks):
            with suppress(TimeballError):  # an older cluster, or a key that may not read
                known = (await client.names(task, limit=50)).tasks
                full = [name for name in known if name.endswith(f".{task}")]
                if full and task not in known:
                    meant = printable(" or ".join(full[:3]))
                    output.warn(f"no task is named {task!r}. Use {meant}")

    if any(tasks):
        cli.call(warn)
