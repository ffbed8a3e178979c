"""Reads a crontab as cronie, Debian's cron and busybox do: variables, times, user and command."""

import os
import re
import shutil
from pathlib import Path
from typing import Literal, NamedTuple

from timeball.client.cli.schedule_files.crontab_mail import addresses
from timeball.client.cli.schedule_files.crontab_times import translate
from timeball.client.cli.schedule_files.upload import InvalidFile
from timeball.client.messages import clip
from timeball.client.runners.job_command import USER_NAME, Command

_BLANKS = " \t"
_VARIABLE = re.compile(r"""("[^"=]+"|'[^'=]+'|[^\s="']+)[ \t]*=[ \t]*(.*)""")
_ENTRY = re.compile(r"-?(@[^ \t]+|(?:[^ \t]+[ \t]+){4}[^ \t]+)[ \t]+(.+)")
_MAIL = ("MAILTO", "MAILFROM")
_SPECIAL = (*_MAIL, "CRON_TZ", "RANDOM_DELAY", "SHELL", "PATH", "HOME")
_JOB = re.compile(r"-?(?:@[a-z]+|[0-9*~][^ \t]*[ \t]+[0-9*~])", re.IGNORECASE)
_OPTIONS = re.compile(r"(?:-[nq][ \t]+(?=[^ \t]))*")
"""They switch off mail after a success, and the log line."""
_QUOTED_OR_COMMENT = re.compile(r"""\\.|'[^']*'|"(?:\\.|[^\\"])*"|`[^`]*`|(?<![^ \t])#.*""")
_URL_END = re.compile(r"://\S*\Z")
_NOT_UTF8 = re.compile("[\udc80-\udcff]")
_HEADER = re.compile(r"#[\s*]*(?:m\s+h\s+dom\s+mon\s+dow\s+)?user(?:-name)?\s+command\b")
"""The comment that names the columns in the /etc/crontab of Debian and of Red Hat."""

_USERS = ("root", "www-data", "nobody")
_USERS_AND_PROGRAMS = ("backup", "git", "mail", "man", "munin", "mysql", "nginx", "postgres")
_PROGRAMS = re.compile(
    r"cd|test|if|for|while|until|case|export|source|exec|eval|command|set|umask|ulimit|time|trap"
    r"|(?:ba|da|a|k|z)?sh|(?:python|php|perl|ruby|node|lua|pypy)[0-9.]*|Rscript|java|dotnet|deno"
    r"|sudo|su|runuser|env|nice|ionice|nohup|setsid|flock|timeout|chronic|cronic|run-one|run-parts"
    r"|curl|wget|rsync|rclone|restic|borg|logrotate|tmpwatch|docker|podman|kubectl|npm|npx|bundle"
    r"|uv|poetry|pipenv|wp|drush|certbot|pg_dump|mysqldump|psql|sqlite3"
)
_PATH_OR_SHELL_SYNTAX = re.compile(r"[/~$(\[{]|\.\.?(?:/|$)|\w+=")
_SYSTEM_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"

Likelihood = Literal["certain", "likely", "possible", "no"]


class CrontabEntry(NamedTuple):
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

    entries: list[CrontabEntry]
    warnings: list[str]
    left_out: list[CrontabEntry]
    """Lines whose times give no job, such as 31 February."""


def read_crontab(source: str, text: str, *, system: bool | None) -> Crontab:
    """Parse a crontab, in which surrogates stand for bytes that are not UTF-8.

    A `system` crontab has a user column. With None it has none, but is refused if it seems to.
    Raises `InvalidFile`, also for a line that cron would run and that can become no job.
    """
    reader = _Reader(source, system)
    problems = []
    for number, line in _lines(text):
        try:
            reader.read(number, line)
        except ValueError as error:
            problems.append(f"{source}:{number}: {error}")
    # The user column is judged from all lines together, so a file with invalid lines is not judged.
    if problems := problems or reader.check_user_column():
        raise InvalidFile(problems)
    return reader.crontab


def _lines(text: str) -> list[tuple[int, str]]:
    """Number the lines. One that is invalid alone continues a line that ends in a backslash."""
    lines: list[tuple[int, str]] = []
    # Cron ends a line only at "\n". `splitlines` would also split a command at other characters.
    for number, whole in enumerate(text.split("\n"), start=1):
        line = whole.lstrip(_BLANKS)
        start, previous = lines[-1] if lines else (0, "")
        is_valid = not line or line[0] == "#" or _VARIABLE.fullmatch(line) or _JOB.match(line)
        if previous.endswith("\\") and not previous.startswith("#") and not is_valid:
            lines[-1] = (start, previous[:-1] + whole)
        else:
            lines.append((number, line))
    return lines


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
        # A blank after a backslash is escaped for the shell, so it belongs to the command.
        command if trimmed.endswith("\\") else trimmed,
        stdin if stdin.endswith("\n") or not stdin else stdin + "\n",
    )


class _Reader:
    """Reads lines in order. A variable applies to the jobs below it."""

    def __init__(self, source: str, system: bool | None) -> None:
        self.crontab = Crontab([], [], [])
        self._source = source
        self._system = system
        self._env: dict[str, str] = {}
        self._line = self._time_zone_line = self._jitter_ms = 0
        self._time_zone = ""
        self._has_header = False
        self._first_words: list[tuple[int, str, Likelihood]] = []

    def read(self, number: int, line: str) -> None:
        """Read one line without leading blanks. Raises ValueError."""
        self._line = number
        if not line.strip() or line.startswith("#"):
            self._has_header |= bool(_HEADER.match(line))
            return
        line = _without_legacy_comment(line)
        if variable := _VARIABLE.fullmatch(line):
            self._set(variable[1].strip("\"'"), _unquoted(variable[2].rstrip(_BLANKS)))
        elif (entry := _ENTRY.fullmatch(line)) and line[0] in "0123456789*@-~":
            self._add(" ".join(entry[1].lower().split()), entry[2])
        else:
            raise ValueError(_diagnosis(line))

    def _warn(self, text: str) -> None:
        self.crontab.warnings.append(f"{self._source}:{self._line}: {text}")

    def _set(self, name: str, value: str) -> None:
        # Joined files have a byte order mark inside, which would make PATH another variable.
        if not name.isprintable():
            raise ValueError(f"the name {name!r} has an invisible character: retype it")
        if name == "CRON_TZ":
            self._time_zone = value
            self._time_zone_line = self._line
        elif name == "RANDOM_DELAY":
            if not re.fullmatch("[0-9]{1,4}", value):
                raise ValueError(f"RANDOM_DELAY: expected a number of minutes, got {value!r}")
            self._jitter_ms = int(value) * 60_000
        elif name in ("LOGNAME", "USER"):
            self._warn(f"{name} is ignored: it is always the user that runs the job")
        else:
            self._env[name] = value
        # MAILTO and MAILFROM stay in the environment, from which `crontab_mail` makes its rules.
        if name in _MAIL and value.strip():
            if not addresses(value):
                raise ValueError(f'{name}: expected addresses, separated by commas, or "" for none')
            if not all("@" in address for address in addresses(value)):
                self._warn(f"{name} has no domain: only a local mail server can deliver to it")
        elif name == "TZ":
            self._warn("TZ applies to the commands only; set CRON_TZ to move the schedules")
        elif name != name.upper() and name.upper() in _SPECIAL:
            self._warn(f"{name} is an ordinary variable; did you mean {name.upper()}?")
        elif re.search(r"\$[{A-Za-z_]|(?:^|:)~/|[ \t]#", value):
            self._warn(f"{name} is taken literally, also its $, ~ or #; write the value in full")

    def _add(self, expression: str, rest: str) -> None:
        if expression == "@reboot":
            raise ValueError(
                "Timeball starts nothing at boot: move this @reboot command to your init system, "
                "or leave only this line in cron, and delete it from the file"
            )
        user = ""
        if self._system:
            words = re.split("[ \t]+", rest, maxsplit=1)
            user = words[0]
            remainder = words[1] if len(words) > 1 else ""
            if not USER_NAME.fullmatch(user) or not remainder:
                raise ValueError(
                    f"expected a user name and a command after the schedule, got"
                    f" {clip(rest, 60)!r}; omit --system for a crontab without a user column"
                )
            rest = remainder
        if rest.startswith("*"):
            raise ValueError("there are more than five time fields; a crontab has no seconds")
        rest = rest.removeprefix(_OPTIONS.findall(rest)[0])
        if self._system is None:
            # A user name that is read as a command would fail in every run, so the
            # words are judged later.
            self._first_words.append((self._line, rest.split()[0], _begins_with_user(rest)))
        text, stdin = self._read_command(rest)
        # The variables are copied, because a later line must not change this job's.
        command = Command(text, user, dict(self._env), stdin)
        times = translate(expression, command.command)
        for warning in times.warnings:
            self._warn(warning)
        entry = CrontabEntry(
            line=self._line,
            expression=times.expression or expression,
            time_zone=self._time_zone,
            time_zone_line=self._time_zone_line,
            jitter_ms=self._jitter_ms,
            command=command,
        )
        # A line without a job is kept too: it still shows that this file is the one
        # imported before.
        (self.crontab.entries if times.expression else self.crontab.left_out).append(entry)

    def _read_command(self, text: str) -> tuple[str, str]:
        command, stdin = split_command(text)
        # Quoted text and comments are blanked out, so a quote that remains was cut off by the %.
        code = _QUOTED_OR_COMMENT.sub("_", command)
        is_cut = re.search(r"""['"`]|\$\([^)]*\Z|\+_?\Z""", code) or _URL_END.search(command)
        if stdin and is_cut:
            self._warn("the command ends at the first %; write \\% for a percent sign")
        if "\\\\" in command:
            self._warn("a double backslash is kept, whereas some crons make it a single one")
        return command, stdin

    def check_user_column(self) -> list[str]:
        """Return the problems of a file that seems to have a user column, or warn if in doubt."""
        words = self._first_words
        has_column = self._has_header and bool(words)
        kinds = {kind for _, _, kind in words}
        has_column |= "likely" in kinds and "no" not in kinds
        has_column |= bool(words) and _is_system_path(self._source)
        doubts: dict[str, int] = {}
        for self._line, word, kind in words:
            if kind == "certain" or has_column:
                return [
                    f"{self._source}:{self._line}: {word!r} looks like a user column; import this"
                    " file with --system, or with --no-system if it has no such column"
                ]
            if kind == "likely" or kinds == {"possible"}:
                doubts.setdefault(word, self._line)
        if doubts:  # one warning is enough, because the remedy is the same for all lines
            (word, self._line), *others = doubts.items()
            also = "".join(f", as is {other!r} in line {line}" for other, line in others[:3])
            self._warn(f"{word!r} is run as a program{also}; if it is a user, import with --system")
        return []


def _without_legacy_comment(line: str) -> str:
    """Decode a command's trailing comment as Latin-1. Raises ValueError for any other such text."""
    if not _NOT_UTF8.search(line):
        return line
    command, stdin = split_command(line)
    comments = (part for part in _QUOTED_OR_COMMENT.finditer(command) if part[0][0] == "#")
    comment = next(comments, None) if _JOB.match(line) and not stdin else None
    if comment is None or _NOT_UTF8.search(command, 0, comment.start()):
        raise ValueError("the line is not UTF-8 text; save the file as UTF-8")
    return _NOT_UTF8.sub(lambda byte: chr(ord(byte[0]) - 0xDC00), line)


def _unquoted(value: str) -> str:
    if not value.startswith(('"', "'")):
        return value
    inner, quote, rest = value[1:].partition(value[0])
    if not quote or rest:
        raise ValueError(
            f"the value {clip(value, 60)} must end at its closing quote; a comment needs its own"
            " line"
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
        f" {clip(line, 60)!r}"
    )


def _is_system_path(source: str) -> bool:
    """Whether a file is where cron expects a user column."""
    path = Path(source).absolute()
    return path.parent.name == "cron.d" or path.parts[-2:] == ("etc", "crontab")


def _begins_with_user(text: str) -> Likelihood:
    """Judge whether what follows a line's time fields begins with a user name.

    `deploy /srv/run` and `php /srv/run` have the same form, so this judges by the first word:
    whether it is a known account, or a program that is well known or installed here.
    """
    words = text.split(maxsplit=2)
    first = words[0] if words else ""
    second = words[1] if len(words) > 1 else ""
    if first in _USERS:
        return "certain"
    if not USER_NAME.fullmatch(first) or not re.match(r"[\w/~$(\[{.]", second):
        return "no"
    if first not in _USERS_AND_PROGRAMS and _is_program(first):
        return "no"
    if _PATH_OR_SHELL_SYNTAX.match(second) or _is_program(second):
        return "likely"
    return "no" if _is_program(first) else "possible"


def _is_program(word: str) -> bool:
    search = os.pathsep.join([_SYSTEM_PATH, *os.get_exec_path()])
    # `which` finds programs on this machine only, so `_PROGRAMS` names those that
    # workers often have.
    return bool(_PROGRAMS.fullmatch(word) or ("\0" not in word and shutil.which(word, path=search)))
