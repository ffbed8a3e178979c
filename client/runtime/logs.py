"""The log format of `timeball server` and `timeball worker`: text or JSON, on standard error.

Messages quote text that users control, such as queue names and a command's output. Neither format
lets it forge a record: JSON has one object per line, and in text only the first line of a record
starts in the first column.

A task's record names its job and attempt. Every record keeps the fields of its `extra`.
"""

import io
import json
import logging
import re
import sys
from collections.abc import Mapping
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any, Literal

from timeball._system import terminal
from timeball.client.runtime.lost_output import discard_unwritable_output
from timeball.client.runtime.running import EXECUTION
from timeball.client.runtime.stderr_handler import StderrHandler

LogLevel = Literal["debug", "info", "warning", "error"]
LogFormat = Literal["text", "json"]

STANDARD_FIELDS = frozenset(vars(logging.LogRecord("", 0, "", 0, "", (), None))) | {"asctime"}
_OWN_NAMES = ("time", "level", "node", "logger", "exception")
_STACK = re.compile(r'\n(?=(?:Traceback|Stack) \(most recent call last\):|  File ")')
"""The line break before a traceback or a stack that is part of a message."""


def log_to_stderr(log_format: LogFormat, level: str, node: str | None = None) -> None:
    """Send this process's log records and Python warnings to standard error."""
    # A plain handler would block the event loop when nobody reads standard error.
    handler = StderrHandler()
    handler.setFormatter(formatter(log_format, node))
    logging.basicConfig(level=level.upper(), handlers=[handler])
    logging.captureWarnings(True)


def formatter(log_format: LogFormat, node: str | None = None) -> logging.Formatter:
    """Return the formatter of a log format."""
    return JsonFormatter(node) if log_format == "json" else TextFormatter(node)


def enable_own_loggers() -> None:
    """Undo what `dictConfig` and `fileConfig` do by default to loggers that they do not name."""
    for name, logger in list(logging.root.manager.loggerDict.items()):
        if name.partition(".")[0] == "timeball" and isinstance(logger, logging.Logger):
            logger.disabled = False


def printable(text: str) -> str:
    """Escape characters that could move a terminal's cursor or break the line."""
    if text.isprintable():
        return text
    return "".join(c if c.isprintable() else c.encode("unicode_escape").decode() for c in text)


def extra_of(record: logging.LogRecord) -> dict[str, Any]:
    """Return the fields that were added to a record, as data that JSON can hold."""
    return {
        name: _as_data(value)
        for key, value in vars(record).items()
        # A formatter adds `message`.
        # Timeball's own marks, such as `_observed`, are not for readers.
        if key not in STANDARD_FIELDS and (name := str(key)) != "message" and name[:1] != "_"
    }


def _as_data(value: object) -> Any:
    with suppress(Exception):  # a cycle, NaN, a tuple as a key, or the value's own `__str__`
        return json.loads(json.dumps(value, default=str, allow_nan=False))
    with suppress(Exception):
        return repr(value)
    return f"<{type(value).__name__}>"


def as_pairs(fields: Mapping[str, Any]) -> str:
    """Return ` [NAME=VALUE ...]`, or nothing. A value is JSON, unless it is a simple word."""
    pairs = [f"{name}={_as_word(value)}" for name, value in fields.items()]
    return f" [{' '.join(pairs)}]" if pairs else ""


def _as_word(value: object) -> str:
    is_simple = isinstance(value, str) and re.fullmatch(r"[\w.:/@-]+", value)
    return str(value) if is_simple else json.dumps(value, ensure_ascii=False)


class _Formatter(logging.Formatter):
    def __init__(self, node: str | None) -> None:
        super().__init__()
        self._node = node

    def _time(self, record: logging.LogRecord) -> str:
        """RFC 3339 in the local time zone, with its UTC offset."""
        local = datetime.fromtimestamp(record.created, UTC).astimezone()
        return local.isoformat(timespec="milliseconds")

    def _details(self, record: logging.LogRecord) -> dict[str, Any]:
        """The attempt that has logged a record, and then `extra`, which cannot replace a field."""
        fields: dict[str, Any] = {}
        # The worker's own records name their job in the message.
        if (run := EXECUTION.get(None)) is not None and not record.name.startswith("timeball."):
            fields = run.log_fields()
        for name, value in extra_of(record).items():
            fields[f"extra.{name}" if name in fields or name in _OWN_NAMES else name] = value
        return fields

    def _traceback(self, record: logging.LogRecord) -> str:
        return self.formatException(record.exc_info) if record.exc_info else record.exc_text or ""


class TextFormatter(_Formatter):
    """`TIME [NODE] LEVEL LOGGER: MESSAGE [NAME=VALUE ...]`, followed by any traceback, indented."""

    def format(self, record: logging.LogRecord) -> str:
        """Return the record as text."""
        head = " ".join(filter(None, (self._time(record), self._node, record.levelname)))
        # The message of a stuck task contains its stack, which escaping would make one long line.
        message, *stacks = _STACK.split(record.getMessage(), maxsplit=1)
        stacks.append(self._traceback(record))
        lines = [f"{head} {record.name}: {message}{as_pairs(self._details(record))}"]
        lines += [f"  | {line}" for stack in stacks for line in stack.splitlines()]
        return "\n".join(map(printable, lines))


class JsonFormatter(_Formatter):
    """One ASCII-only JSON object per record."""

    def format(self, record: logging.LogRecord) -> str:
        """Return the record as one line of JSON."""
        fields = {
            "time": self._time(record),
            "level": record.levelname.lower(),
            "node": self._node,
            "logger": record.name,
            "message": record.getMessage(),
            "exception": self._traceback(record) or None,
        }
        given = {name: value for name, value in fields.items() if value is not None}
        return json.dumps(given | self._details(record))


def flush_each_printed_line() -> None:
    """Let a task's `print` show through a pipe at once, and outlast a kill of its process.

    A line is one write even with PYTHONUNBUFFERED, so that another process cannot split it.
    """
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(line_buffering=True, write_through=False)
    # Without these, a `print` could fail its job.
    terminal.escape_unencodable()
    discard_unwritable_output()
