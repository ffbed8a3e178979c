"""Writes the command-line reference as Markdown, from the commands' help."""

from __future__ import annotations

import inspect
import re
from collections import Counter
from collections.abc import Iterator

import click

from sitegen.markdown import code_block, table
from timeball.client.cli.app import main

COMMON_ABOVE = 30
"""An option that more commands than this share is described once, on the index page."""


def walk(context: click.Context) -> Iterator[click.Context]:
    """Yield the context of a command, then those of all visible commands below it."""
    yield context
    group = context.command
    if isinstance(group, click.Group):
        for name in group.list_commands(context):
            command = group.get_command(context, name)
            if command is not None and not command.hidden:
                settings = command.context_settings
                yield from walk(click.Context(command, parent=context, info_name=name, **settings))


def options(context: click.Context) -> list[tuple[str, str]]:
    """Return each visible option with its help."""
    own = [each for each in context.command.params if isinstance(each, click.Option)]
    records = [option.get_help_record(context) for option in own]
    return [record for record in records if record is not None]


class Reference:
    """All commands, including those from entry points."""

    def __init__(self) -> None:
        _, *self.commands = walk(click.Context(main, info_name="timeball"))
        uses = Counter(option for context in self.commands for option in options(context))
        self._common = [option for option, count in uses.items() if count > COMMON_ABOVE]

    def pages(self) -> dict[str, str]:
        """Return a page for each top-level command, by file name."""
        pages: dict[str, str] = {}
        for context in self.commands:
            file = f"{context.command_path.split()[1]}.md"
            heading = f"{'##' if file in pages else '#'} {context.command_path}"
            pages[file] = pages.get(file, "") + f"{heading}\n\n{self._describe(context)}\n\n"
        return pages

    def index(self, directory: str) -> str:
        """Return a table of the pages in `directory`, and the common options."""
        rows = [
            (f"[`{x.command_path}`]({directory}/{x.info_name}.md)", _summary(x))
            for x in self.commands
            if x.command_path.count(" ") == 1
        ]
        commands = table(("command", "purpose"), rows)
        return f"{commands}\n\n## Common options\n\n{_options_table(self._common)}"

    def _describe(self, context: click.Context) -> str:
        command = context.command
        usage = " ".join([context.command_path, *command.collect_usage_pieces(context)])
        parts = [code_block(usage, "text"), *map(_paragraph, _help(command.help))]
        parts.append(_options_table([x for x in options(context) if x not in self._common]))
        if common := [f"`{x[0].split()[0]}`" for x in options(context) if x in self._common]:
            parts.append(f"[Common options](../cli.md#common-options): {', '.join(common)}.")
        rows = [
            (f"[`{x.info_name}`](#{x.command_path.replace(' ', '-')})", _summary(x))
            for x in self.commands
            if x.parent is context
        ]
        parts += [table(("command", "purpose"), rows), *map(_paragraph, _help(command.epilog))]
        return "\n\n".join(filter(None, parts))


def _help(text: str | None) -> list[str]:
    return inspect.cleandoc(text or "").partition("\f")[0].split("\n\n")


def _summary(context: click.Context) -> str:
    return _escape(context.command.get_short_help_str(limit=200))


def _paragraph(text: str) -> str:
    if text.lstrip(" \n").startswith("\b"):  # click's mark for text that must not be rewrapped
        return code_block(inspect.cleandoc(text.replace("\b", "")), "text")
    return _escape(" ".join(text.split()))


def _options_table(records: list[tuple[str, str]]) -> str:
    return table(("option", "meaning"), [(f"`{name}`", _escape(text)) for name, text in records])


def _escape(text: str) -> str:
    """Keep help text from being read as Markdown or HTML, except for its `code`."""
    return re.sub(
        r"`[^`]*`|[<>&*_|\[\]\\]", lambda m: m[0] if m[0][1:] else f"&#{ord(m[0])};", text
    )
