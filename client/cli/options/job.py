"""Command-line options that select a job, and that set its requirements, tags and expiry."""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping
from typing import Any, Concatenate, ParamSpec, cast

import click

from timeball.client.cli.context import CliContext
from timeball.client.cli.options.duration import DURATION, format_duration
from timeball.client.cli.options.groups import option_group
from timeball.client.cli.options.schedule import parse_timestamp
from timeball.client.messages import JobView

P = ParamSpec("P")

_FIELDS = ("requires", "tags", "expires_at", "expires_after_ms")
_OPTIONS = (
    click.option(
        "--requires",
        multiple=True,
        metavar="TAG",
        help="Deliver only to workers that have this tag. Repeatable.",
    ),
    click.option(
        "--tag",
        "tags",
        multiple=True,
        metavar="TAG",
        help="Attach this label to the job, so that lists can be filtered by it. Repeatable.",
    ),
    click.option(
        "--expires-at",
        help="Skip the job if it has not started by this time (ISO 8601 or epoch ms).",
    ),
    click.option(
        "--expires-after",
        "expires_after_ms",
        type=DURATION,
        help="Skip any run that has not started this long after its scheduled time.",
    ),
)


def _parsed(given: dict[str, Any]) -> dict[str, Any]:
    if "expires_at" in given:
        given["expires_at"] = parse_timestamp(given["expires_at"])
    return given


job_options = option_group(_OPTIONS, _FIELDS, "options", _parsed)
"""Adds the requirement, tag and expiry options. Those given are passed as `options`."""


def describe_job_options(view: JobView) -> list[tuple[str, object]]:
    """Return a job's optional settings as (name, value) pairs."""
    after_ms = view.expires_after_ms
    return [
        ("concurrency key", view.concurrency_key),
        ("requires", list(view.requires)),
        ("tags", list(view.tags)),
        ("expires at", view.expires_at),
        ("expires after", None if after_ms is None else format_duration(after_ms)),
    ]


_CONSISTENCY_PARAMETERS = ("consistency", "min_index")
"""The parameters of `consistency_options`."""


def with_job_id(
    command: Callable[Concatenate[CliContext, str, P], None],
) -> Callable[Concatenate[CliContext, P], None]:
    """Add JOB_ID and --name to a command, and pass it the selected job's id."""

    @click.argument("job_id", required=False)
    @click.option("--name", "job_name", help="Select the job by name instead of JOB_ID.")
    @functools.wraps(command)
    def wrapped(cli: CliContext, /, *args: P.args, **kwargs: P.kwargs) -> None:
        job_id = cast("str | None", kwargs.pop("job_id"))
        name = cast("str | None", kwargs.pop("job_name"))
        command(cli, select_job(cli, job_id, name, kwargs), *args, **kwargs)

    return wrapped


def select_job(
    cli: CliContext,
    job_id: str | None,
    job_name: str | None,
    parameters: Mapping[str, object] | None = None,
) -> str:
    """Return the id of the job that JOB_ID or --name selects. `parameters` are the command's."""
    if job_name is not None and job_id is None:
        read_options = _lookup_consistency(parameters or {})
        return cli.call(lambda client: client.job_by_name(job_name, **read_options)).job_id
    if job_name is not None or job_id is None:
        raise click.UsageError("specify exactly one of JOB_ID and --name")
    return job_id


def _lookup_consistency(parameters: Mapping[str, object]) -> dict[str, Any]:
    """Choose how to resolve a name: as the read options specify, or strongly for a write."""
    given = {name: parameters[name] for name in _CONSISTENCY_PARAMETERS if name in parameters}
    return given or {"consistency": "strong"}
