"""Reads a crontab as Vixie cron and cronie do: variables, time fields, user, command and input.

The time fields are left to the cluster, whose cron syntax includes theirs.
"""

from __future__ import annotations

import re
from typing import NamedTuple

from timeball.client.cli.schedule_files.declarations import InvalidFile
from timeball.client.runners.job_command import USER_NAME, Command

_BLANKS = " \t"
_VARIABLE = re.compile(r"""("[^"=]+"|'[^'=]+'|[^\s="']+)[ \t]*=[ \t]*(.*)""")
_ENTRY = re.compile(r"-?(@[^ \t]+|(?:[^ \t]+[ \t]+){4}[^ \t]+)[ \t]+(.+)")
_MAIL = ("MAILTO", "MAILFROM")
_SPECIAL = (*_MAIL, "CRON_TZ", "RANDOM_DELAY", "SHELL", "PATH", "HOME")
_USUAL_USERS = ("root", "www-data", "nobody")


class Entry(NamedTuple):
    """One job of a crontab, with the settings that were in effect on its line."""

    line: int
    expression: str
    time_zone: str
    """From `CRON_TZ`; empty if the crontab sets none."""
    time_zone_line: int
    jitter_ms: int
    command: Command


class Crontab(NamedTuple):
    """The jobs of a crontab, and warnings about what they leave out, with file and line."""

    entries: list[Entry]
    warnings: list[str]


def read_crontab(source: str, text: str, *, system: bool) -> Crontab:
    """Parse a crontab; a `system` one has a user column. Raises `InvalidFile`."""
    reader = _Reader(source, system)
    problems = []
    for number, line in enumerate(text.split("\n"), start=1):
        try:
            reader.read(number, line.lstrip(_BLANKS))
        except ValueError as error:
            problems.append(f"{source}:{number}: {error}")
    if problems:
        raise InvalidFile(problems)
    return reader.crontab


def split_command(text: str) -> tuple[str, str]:
    """Split at the first unescaped `%` into the command and its standard input.

    In the input, each further `%` is a newline. `\\%` is a percent sign in both.
    """
    found = re.fullmatch(r"((?:\\.?|[^\\%])*)%?(.*)", text, re.DOTALL)
    assert found is not None, "the pattern matches any text"
    command = re.sub(r"\\.", lambda pair: "%" if pair[0] == "\\%" else pair[0], found[1])
    # Unlike in the command, a backslash does not escape another backslash here.
    stdin = re.sub(r"\\?%", lambda sign: "\n" if sign[0] == "%" else "%", found[2])
    trimmed = command.rstrip(_BLANKS)
    return (
        command if trimmed.endswith("\\") else trimmed,
        stdin if stdin.endswith("\n") or not stdin else stdin + "\n",
    )


class _Reader:
    """Reads lines in order. A variable applies to the jobs below it."""

    def __init__(self, source: str, system: bool) -> None:
        self.crontab = Crontab([], [])
        self._source, self._system = source, system
        self._env: dict[str, str] = {}
        self._line = self._time_zone_line = self._jitter_ms = 0
        self._time_zone = ""

    def read(self, number: int, line: str) -> None:
        """Read one line without leading blanks. Raises ValueError."""
        self._line = number
        if not line.strip() or line.startswith("#"):
            return
        if variable := _VARIABLE.fullmatch(line):
            self._set(variable[1].strip("\"'"), _unquoted(variable[2].rstrip(_BLANKS)))
        elif (entry := _ENTRY.fullmatch(line)) and line[0] in "0123456789*@-~":
            self._add(" ".join(entry[1].split()), entry[2])
        else:
            raise ValueError(_diagnosis(line))

    def _warn(self, text: str) -> None:
        self.crontab.warnings.append(f"{self._source}:{self._line}: {text}")

    def _set(self, name: str, value: str) -> None:
        if name == "CRON_TZ":
            self._time_zone, self._time_zone_line = value, self._line
        elif name == "RANDOM_DELAY":
            if not re.fullmatch("[0-9]{1,4}", value):
                raise ValueError(f"RANDOM_DELAY: expected a number of minutes, got {value!r}")
            self._jitter_ms = int(value) * 60_000
        elif name in ("LOGNAME", "USER"):
            self._warn(f"{name} is ignored, as in cron: it is always the job's user")
        else:
            self._env[name] = value
        if name in _MAIL and value:
            self._warn(
                f"{name} is not carried over: Timeball sends no mail. Output is kept with each"
                " run, and a failure becomes a dead letter"
            )
        elif name == "TZ":
            self._warn("TZ applies to the commands only; set CRON_TZ to move the schedules")
        elif name != name.upper() and name.upper() in _SPECIAL:
            self._warn(f"{name} is an ordinary variable, as in cron; did you mean {name.upper()}?")
        elif re.search(r"\$[{A-Za-z_]|(?:^|:)~/|[ \t]#", value):
            self._warn(f"{name} is taken literally, as in cron: $, ~ and # have no meaning there")

    def _add(self, expression: str, rest: str) -> None:
        if expression.lower() == "@reboot":
            self._warn("@reboot is not carried over: start this command from your init system")
            return
        user = ""
        first, remainder = [*re.split("[ \t]+", rest, maxsplit=1), ""][:2]
        if self._system:
            if not USER_NAME.fullmatch(first) or not remainder:
                raise ValueError(
                    f"expected a user name and a command after the schedule, got {rest[:60]!r};"
                    " omit --system for a crontab without a user column"
                )
            user, rest = first, remainder
        elif first in _USUAL_USERS:
            raise ValueError(f"{first!r} looks like a user column; import this file with --system")
        if rest.startswith("*"):
            raise ValueError("there are more than five time fields; a crontab has no seconds")
        command, stdin = split_command(rest)
        if stdin and re.search(r"\+['\"]?\Z", command):
            self._warn("the command ends at the first %, as in cron; write \\% for a percent sign")
        if "\\\\" in command:
            self._warn("a double backslash is kept, as in cronie; some other crons make it one")
        self.crontab.entries.append(
            Entry(
                self._line,
                expression.lower(),
                self._time_zone,
                self._time_zone_line,
                self._jitter_ms,
                Command(command, user, dict(self._env), stdin),
            )
        )


def _unquoted(value: str) -> str:
    if not value.startswith(('"', "'")):
        return value
    inner, quote, rest = value[1:].partition(value[0])
    if not quote or rest:
        raise ValueError(
            f"the value {value[:60]} must end at its closing quote; a comment needs its own line"
        )
    return inner


def _diagnosis(line: str) -> str:
    """Say why a line is neither a variable nor a job."""
    if re.search("[\xa0\u200b\ufeff]", line):
        return "the line has a no-break or zero-width space: retype it"
    if line.startswith("export "):
        return "a crontab sets variables without `export`"
    return (
        "expected NAME=value, or five time fields (or a name such as @daily) and a command, got"
        f" {line[:60]!r}"
    )
