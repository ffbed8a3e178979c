"""Declares options by the conventions of the command line, alone or in groups.

The modules of this package have the groups and parameter types that several commands share.
"""

import functools
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, get_args

import click

from timeball.client.cli.options.types import DURATION

Decorator = Callable[[Callable[..., None]], Callable[..., None]]


class _Filter(click.Option):
    """Refuses a second value. Click keeps only the last, but `--key a --key b` means both."""

    def add_to_parser(self, parser: Any, ctx: click.Context) -> None:  # noqa: ARG002
        parser.add_option(obj=self, opts=self.opts, dest=self.name, action="append")

    def handle_parse_result(
        self, ctx: click.Context, opts: Mapping[str, Any], args: list[str]
    ) -> Any:
        given = opts.get(self.name)
        if isinstance(given, list):
            if len(set(given)) > 1 and not ctx.resilient_parsing:
                raise click.BadParameter(
                    "it takes one value; run the command once for each", ctx, self
                )
            opts = {**opts, self.name: given[0]}
        return super().handle_parse_result(ctx, opts, args)


def option(usage: str, text: str, kind: Any = None, *, to: str = "", **settings: Any) -> Decorator:
    """Declare an option. The help shows its default, unless that is empty.

    Args:
        usage: Its names and metavar as the help shows them: "--queue, -q" or "--raft HOST:PORT".
        text: Its help. That of a filter begins with "Only".
        kind: A click type, or a `Literal` of the choices. Default: any text.
        to: The command's parameter, if that is not named like the option.
        settings: Further arguments of `click.option`.
    """
    names, _, metavar = usage.replace(", ", ",").partition(" ")
    if choices := get_args(kind):
        kind = click.Choice(choices)
    settings.setdefault("show_default", bool(settings.get("default")) or None)
    if text.startswith("Only ") and settings.keys().isdisjoint(("is_flag", "multiple")):
        settings["cls"] = _Filter
    declarations = filter(None, [*names.split(","), to])
    return click.option(*declarations, type=kind, metavar=metavar or None, help=text, **settings)


def flag(usage: str, text: str, **settings: Any) -> Decorator:
    """Declare an option without a value."""
    return option(usage, text, is_flag=True, **settings)


def repeatable(usage: str, text: str, kind: Any = None, **settings: Any) -> Decorator:
    """Declare an option that is passed as a tuple. Its help says so, unless `text` does."""
    text = text if "Repeat" in text else f"{text} Repeatable."
    return option(usage, text, kind, multiple=True, **settings)


def duration_option(name: str, text: str, **settings: Any) -> Decorator:
    """Declare a duration. `--max-wait` is passed as `max_wait_ms`."""
    settings.setdefault("to", f"{name.removeprefix('--').replace('-', '_')}_ms")
    return option(name, text, DURATION, **settings)


def combined(*options: Decorator) -> Decorator:
    """Return a decorator that adds the options to a command, in this order."""
    return lambda command: functools.reduce(lambda done, add: add(done), reversed(options), command)


def option_group(
    parameter: str, options: Sequence[Decorator], convert: Callable[[dict[str, Any]], object] = dict
) -> Decorator:
    """Return a decorator that adds options, and passes them to the command as one `parameter`.

    `convert` receives those that were given.
    """
    names = flags_of(options)

    def decorate(command: Callable[..., None]) -> Callable[..., None]:
        @functools.wraps(command)
        def wrapped(*args: Any, **kwargs: Any) -> None:
            # Options that were not given are left out, so that an update changes only the others.
            given = only_given({name: kwargs.pop(name) for name in names})
            command(*args, **kwargs, **{parameter: convert(given)})

        return combined(*options)(wrapped)

    return decorate


def flags_of(options: Iterable[Decorator]) -> dict[str, str]:
    """Return what each option is called on the command line, by its parameter."""
    # An option's decorator reveals its names only when it is applied, hence this unused command.
    command = click.command()(combined(*options)(lambda: None))
    return {str(each.name): each.opts[0] for each in command.params}


def only_given(values: Mapping[str, Any]) -> dict[str, Any]:
    """Leave out the values of the options and flags that were not given."""
    # `False` is compared by identity, because an option that was given as 0 equals it.
    return {k: v for k, v in values.items() if v is not False and v not in (None, ())}


yes_option = flag("--yes", "Do not prompt for confirmation.")
