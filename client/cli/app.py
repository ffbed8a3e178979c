"""The `timeball` command group: built-in commands, and those registered as entry points.

Each command is imported only when it is called or listed. Those that need the server packages
(`server`, `demo`) are entry points in the group "timeball.commands". If their dependencies are
missing, the command prints what to install.
"""

from __future__ import annotations

import gc
from importlib import import_module
from importlib.metadata import EntryPoint, entry_points

import click

COMMANDS = "timeball.commands"
_INSTALL_HINT = "requires the server extra: run pip install '.[server]' in a clone of Timeball"
_BUILT_IN = {
    "apikey": "commands.api_keys",
    "audit": "commands.audit",
    "bulk": "commands.bulk",
    "cluster": "commands.cluster",
    "dead": "commands.dead_letters",
    "durable": "commands.durable",
    "deploy": "commands.deploy",
    "events": "commands.events",
    "execution": "commands.executions",
    "job": "commands.jobs",
    "limits": "commands.named_limits",
    "notify": "commands.notify",
    "outbox": "commands.outbox",
    "queue": "commands.queues",
    "schedule": "commands.schedules",
    "stats": "commands.history",
    "store": "commands.store",
    "task": "commands.tasks",
    "top": "top.command",
    "versions": "commands.versions",
    "worker": "commands.run_worker",
    "workers": "commands.workers",
    "workflow": "commands.workflows",
}
"""The module that defines each command, under the command's name."""


class NotInstalled(click.ClickException):
    """The command needs a package that is not installed."""

    exit_code = 2


class LazyGroup(click.Group):
    """A group that imports its commands on demand."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        """List built-in and entry-point commands."""
        return sorted(
            {*super().list_commands(ctx), *_BUILT_IN, *entry_points(group=COMMANDS).names}
        )

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        """Return a built-in command, or import one from its entry point."""
        if cmd_name in _BUILT_IN:
            return _built_in(cmd_name)
        for entry in entry_points(group=COMMANDS, name=cmd_name):
            return _load(entry)
        for name in _BUILT_IN:  # click suggests similar names only from among the added commands
            self.add_command(_built_in(name))
        return super().get_command(ctx, cmd_name)

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """Also check the command's arguments for repeated options."""
        from timeball.client.cli.options.repeats import check_repeats

        name, command, rest = super().resolve_command(ctx, args)
        if command is not None and not ctx.resilient_parsing:
            check_repeats(command, rest)
        return name, command, rest


def _built_in(name: str) -> click.Command:
    command: click.Command = getattr(import_module(f"{__package__}.{_BUILT_IN[name]}"), name)
    return command


def _load(entry: EntryPoint) -> click.Command:
    collecting = gc.isenabled()
    gc.disable()  # collections would take a sixth of the time of the server's imports
    try:
        command = entry.load()
    except (ImportError, AttributeError) as error:
        return _missing(entry.name, str(error))
    finally:
        if collecting:
            gc.enable()
    assert isinstance(command, click.Command), f"{entry.value} is not a command"
    return command


def server_command(group: str, name: str) -> click.Command:
    """Return a subcommand of an entry point, for a built-in command. Raises NotInstalled."""
    for entry in entry_points(group=COMMANDS, name=group):
        if isinstance(loaded := _load(entry), click.Group):
            return loaded.commands[name]
    raise NotInstalled(_INSTALL_HINT)


def _missing(name: str, why: str) -> click.Command:
    """Build a placeholder command that reports what to install."""

    def fail() -> None:
        raise NotInstalled(f"`timeball {name}` {_INSTALL_HINT} ({why})")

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
