"""The `timeball` command group: built-in commands, and those registered as entry points.

Commands that need the server packages (`server`, `demo`) are entry points in the group
"timeball.commands". They are imported on demand, so the client stays light. If their dependencies
are missing, the command prints what to install.
"""

from __future__ import annotations

from importlib.metadata import EntryPoint, entry_points

import click

from timeball.client.cli.commands.api_keys import apikey
from timeball.client.cli.commands.cluster import cluster
from timeball.client.cli.commands.dead_letters import dead
from timeball.client.cli.commands.events import events
from timeball.client.cli.commands.executions import execution
from timeball.client.cli.commands.history import stats
from timeball.client.cli.commands.jobs import job
from timeball.client.cli.commands.queues import queue
from timeball.client.cli.commands.run_worker import worker
from timeball.client.cli.commands.schedules import schedule
from timeball.client.cli.commands.workers import workers
from timeball.client.cli.commands.workflows import workflow
from timeball.client.cli.top.command import top

COMMANDS = "timeball.commands"


class NotInstalled(click.ClickException):
    """The command needs a package that is not installed."""

    exit_code = 2


class LazyGroup(click.Group):
    """A group that also offers the commands registered as entry points."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        """List built-in and entry-point commands."""
        return sorted({*super().list_commands(ctx), *entry_points(group=COMMANDS).names})

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        """Return a built-in command, or import one from its entry point."""
        own = super().get_command(ctx, cmd_name)
        if own is not None:
            return own
        for entry in entry_points(group=COMMANDS, name=cmd_name):
            return _load(entry)
        return None


def _load(entry: EntryPoint) -> click.Command:
    try:
        command = entry.load()
    except (ImportError, AttributeError) as error:
        return _missing(entry.name, str(error))
    assert isinstance(command, click.Command), f"{entry.value} is not a command"
    return command


def _missing(name: str, why: str) -> click.Command:
    """Build a placeholder command that reports what to install."""
    hint = "requires the server extra: run pip install '.[server]' in a clone of Timeball"

    def fail() -> None:
        raise NotInstalled(f"`timeball {name}` {hint} ({why})")

    return click.Command(
        name,
        callback=fail,
        short_help="(requires the server extra)",
        context_settings={"ignore_unknown_options": True, "allow_extra_args": True},
    )


@click.group(cls=LazyGroup, context_settings={"help_option_names": ["-h", "--help"]})
@click.version_option(package_name="timeball", prog_name="timeball")
def main() -> None:
    """Timeball, a replicated job scheduler: never early, milliseconds late, nothing lost."""


for _command in (job, execution, dead, queue, events, schedule, cluster, worker, workers, apikey):
    main.add_command(_command)
main.add_command(stats)
main.add_command(workflow)
main.add_command(top)
