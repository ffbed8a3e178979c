"""Keeps a repeated option from dropping a value silently. Click itself keeps only the last."""

from __future__ import annotations

import copy
from collections.abc import Iterable, Sequence
from typing import TypeVar

import click

from timeball.client.cli import output

T = TypeVar("T")


def check_repeats(command: click.Command, args: Sequence[str]) -> None:
    """Apply `last_value` to each single option of a command line, also those of subcommands."""
    # The parse needs changed options, so it works on copies and leaves the real command alone.
    collecting = copy.copy(command)
    collecting.params = [copy.copy(each) for each in command.params]
    options = [each for each in collecting.params if isinstance(each, click.Option)]
    single = [each for each in options if not (each.multiple or each.is_flag or each.count)]
    for option in single:
        option.multiple = True
    # This parse ignores errors, which the command's own parse reports.
    context = click.Context(collecting, resilient_parsing=True, **command.context_settings)
    given, rest, _ = collecting.make_parser(context).parse_args(list(args))
    for option in single:
        if option.name in given:
            last_value(option.opts[0], given[option.name])
    if (
        isinstance(command, click.Group)
        and rest
        and (inner := command.get_command(context, rest[0]))
    ):
        check_repeats(inner, rest[1:])


def last_value(option: str, values: Sequence[T]) -> T:
    """Return the value that applies. Others only warn, since scripts override their defaults."""
    if any(each != values[-1] for each in values):
        output.warn(f"{option} is given more than once, and only its last value applies")
    return values[-1]


def by_name(option: str, pairs: Iterable[tuple[str, T]]) -> dict[str, T]:
    """Collect the values of an option of the form NAME=VALUE, with `last_value` for each name."""
    given: dict[str, list[T]] = {}
    for name, value in pairs:
        given.setdefault(name, []).append(value)
    return {name: last_value(f"{option} {name}", values) for name, values in given.items()}
