"""What few jobs ask for, on the command line: keys, requirements, tags and expiry."""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping
from typing import Any, Concatenate, ParamSpec, cast

import click

from timeball.client.cli.context import CliContext
from timeball.client.cli.options.duration import DURATION, format_duration
from timeball.client.cli.options.schedule import parse_timestamp
from timeball.client.messages import JobView

P = ParamSpec("P")

_FIELDS = ("requires", "tags", "expires_at", "expires_after_ms")
_OPTIONS = (
    click.option(
        "--requires", multiple=True, metavar="TAG", help="What a worker must offer; repeat it."
    ),
    click.option(
        "--tag", "tags", multiple=True, metavar="TAG", help="To find the job by; repeat it."
    ),
    click.option(
        "--expires-at",
        help="Skip it if no attempt has begun by this instant: ISO 8601 or epoch ms.",
    ),
    click.option(
        "--expires-after",
        "expires_after_ms",
        type=DURATION,
        help="Skip each run of which no attempt has begun so long after its nominal time.",
    ),
)


def job_options(command: Callable[P, None]) -> Callable[P, None]:
    """Give a command these options, as its parameter `demands`: those given."""

    @functools.wraps(command)
    def wrapped(*args: P.args, **kwargs: P.kwargs) -> None:
        given: dict[str, Any] = {name: kwargs.pop(name) for name in _FIELDS}
        demands = {name: value for name, value in given.items() if value not in (None, ())}
        if "expires_at" in demands:
            demands["expires_at"] = parse_timestamp(demands["expires_at"])
        kwargs["demands"] = demands
        command(*args, **kwargs)

    for option in reversed(_OPTIONS):
        wrapped = option(wrapped)
    return wrapped


def describe_job_options(view: JobView) -> list[tuple[str, object]]:
    """Name and value of what a job asks for."""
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
    """Give a command the job that it is about, by its id or its name, as an id."""

    @click.argument("job_id", required=False)
    @click.option("--name", "job_name", help="The job by its name, instead of JOB_ID.")
    @functools.wraps(command)
    def wrapped(cli: CliContext, /, *args: P.args, **kwargs: P.kwargs) -> None:
        job_id = cast("str | None", kwargs.pop("job_id"))
        name = cast("str | None", kwargs.pop("job_name"))
        if name is not None and job_id is None:
            read_options = _lookup_consistency(kwargs)
            job_id = cli.call(lambda client: client.job_by_name(name, **read_options)).job_id
        elif name is not None or job_id is None:
            raise click.UsageError("give a JOB_ID or a --name")
        command(cli, job_id, *args, **kwargs)

    return wrapped


def _lookup_consistency(parameters: Mapping[str, object]) -> dict[str, Any]:
    """Tell how freshly to look the name up: as a read asks for; for what acts, as it is now."""
    given = {name: parameters[name] for name in _CONSISTENCY_PARAMETERS if name in parameters}
    return given or {"consistency": "strong"}
