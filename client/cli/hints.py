"""Points out filters that name a task without its module, which match nothing."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

import click

from timeball.client.api.client import Client
from timeball.client.cli.context import CliContext
from timeball.client.errors import TimeballError
from timeball.client.logs import printable


def warn_of_short_tasks(cli: CliContext, tasks: Sequence[str | None]) -> None:
    """Warn of each name that is only the last part of a task's, such as an `App` gives it."""

    async def warn(client: Client) -> None:
        for task in filter(None, tasks):
            with suppress(TimeballError):  # an older cluster, or a key that may not read
                known = (await client.names(task, limit=50)).tasks
                full = [name for name in known if name.endswith(f".{task}")]
                if full and task not in known:
                    meant = printable(" or ".join(full[:3]))
                    click.echo(f"Warning: no task is named {task!r}. Use {meant}", err=True)

    if any(tasks):
        cli.call(warn)
