"""Writes the command-line reference as Markdown, from the commands' help."""

import inspect
import re
from collections import Counter
from collections.abc import Iterator

import click

from sitegen.markdown import code_block, table
from timeball.client.cli.app import main

Record = tuple[str, str]
"""An option's names and its help."""

COMMON_ABOVE = 30
"""An option that more commands than this share is described once, on the index page."""
GROUP_ABOVE = 20
"""A command with more options than this gets a table for each `MODE`."""
MODE = re.compile(r"With (modules|--[\w-]+(?: or --[\w-]+)?): ")
"""How the help of an option begins if it applies to only one way of running a command."""
NOTE = r"default: |env var: |required\b|(?:[-\d.]+<=?)?x[<>]"
"""How each of the notes begins that end an option's help, in square brackets."""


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


def options(context: click.Context) -> list[Record]:
    """Return each visible option with its help."""
    own = [each for each in context.command.params if isinstance(each, click.Option)]
    records = [option.get_help_record(context) for option in own]
    return [
        (name.replace(" RANGE", ""), _notes_as_sentences(text))
        for name, text in filter(None, records)
    ]


def _notes_as_sentences(text: str) -> str:
    """Turn "[default: 1; 1<=x<=9]" into "Default: 1. Range: 1 to 9."."""

    def sentence(note: str) -> str:
        note = re.sub(r"^env var: (.*)", r"environment variable: `\1`", note)
        note = re.sub(r"^default: \((.*)\)$", r"default: \1", note)
        note = re.sub(r"^(\S+)<=x<=(\S+)$", r"range: \1 to \2", note)
        note = re.sub(r"^(\S+)<x<=(\S+)$", r"more than \1, and at most \2", note)
        note = re.sub(r"^x>=", "at least ", note).replace("x>", "more than ")
        return f"{_capitalize(note)}."

    def sentences(notes: re.Match[str]) -> str:
        return " ".join(map(sentence, re.split(f"; (?={NOTE})", notes[1])))

    return re.sub(rf"\[((?:{NOTE})[^\]]*)\]", sentences, text)


def _capitalize(text: str) -> str:
    return text[:1].upper() + text[1:]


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
        own = [x for x in options(context) if x not in self._common]
        general, modes = _by_mode(own)
        parts.append(_options_table(general))
        if common := [f"`{x[0].split()[0]}`" for x in options(context) if x in self._common]:
            parts.append(f"[Common options](../cli.md#common-options): {', '.join(common)}.")
        for mode, records in modes.items():
            heading = "#" * len(context.command_path.split())
            parts += [f"{heading} With {mode}", _options_table(records)]
        rows = [
            (f"[`{x.info_name}`](#{x.command_path.replace(' ', '-')})", _summary(x))
            for x in self.commands
            if x.parent is context
        ]
        parts += [table(("command", "purpose"), rows), *map(_paragraph, _help(command.epilog))]
        return "\n\n".join(filter(None, parts))


def _by_mode(records: list[Record]) -> tuple[list[Record], dict[str, list[Record]]]:
    """Split a long list of options into the general ones, and those for each mode."""
    modes: dict[str, list[Record]] = {}
    for name, text in records:
        mode = MODE.match(text)
        if mode and len(records) > GROUP_ABOVE and len(MODE.findall(text)) == 1:
            title = re.sub(r"--\S+", r"`\g<0>`", mode[1])
            modes.setdefault(title, []).append((name, _capitalize(text[mode.end() :])))
        else:
            modes.setdefault("", []).append((name, text))
    return modes.pop("", []), modes


def _help(text: str | None) -> list[str]:
    return inspect.cleandoc(text or "").partition("\f")[0].split("\n\n")


def _summary(context: click.Context) -> str:
    return _escape(context.command.get_short_help_str(limit=200))


def _paragraph(text: str) -> str:
    if text.lstrip(" \n").startswith("\b"):  # click's mark for text that must not be rewrapped
        return code_block(inspect.cleandoc(text.replace("\b", "")), "text")
    return _escape(" ".join(text.split()))


def _options_table(records: list[Record]) -> str:
    return table(("option", "meaning"), [(f"`{name}`", _escape(text)) for name, text in records])


def _escape(text: str) -> str:
    """Keep help text from being read as Markdown or HTML, except for its `code`."""
    return re.sub(
        r"`[^`]*`|[<>&*_|\[\]\\]", lambda m: m[0] if m[0][1:] else f"&#{ord(m[0])};", text
    )
