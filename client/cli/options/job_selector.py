"""Which job a command is about: one id, or one name."""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping
from typing import Any, Concatenate, ParamSpec, cast

import click

from timeball.client.cli.context import CliContext

P = ParamSpec("P")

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
