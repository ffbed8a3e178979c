"""Formats executions for export, one row each: JSON Lines, CSV, or the cells of a workbook."""

import csv
import io
import os
import re
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import BinaryIO

import click
import msgspec

from timeball.client.cli.execution_views import attempts_begun
from timeball.client.cli.output import compact
from timeball.client.messages import FoundExecution
from timeball.client.runtime.logs import printable

CSV_COLUMNS = (
    *("execution_id", "job_id", "state", "nominal_at", "due_at", "finished_at", "attempts"),
    *("queue", "task", "job_name", "reason", "worker", "error_type", "message"),
    *("idempotency_key", "tags", "payload", "result"),
)
# A spreadsheet runs a cell that begins like a formula, such as `=1+1`, and converts one that looks
# like a value, such as `007`. The escapes are the full-width forms of = + - and @.
_FORMULA = r"[\t\r\n]|\s*[=+\-@'\uff1d\uff0b\uff0d\uff20]"
_VALUE = r"\s*(?:[$(.]*\d[\d\s.,:/%)eE+-]*|true|false)\s*\Z"
_NOT_READ_AS_TEXT = re.compile(f"{_FORMULA}|{_VALUE}", re.IGNORECASE)


def json_line(record: msgspec.Struct) -> bytes:
    """Render a record as one line of JSON, with every field unchanged."""
    return msgspec.json.encode(record) + b"\n"


def csv_row(execution: FoundExecution, *, for_terminal: bool) -> bytes:
    """Render an execution and its last attempt. A terminal gets control characters escaped."""
    texts = [as_text(printable(text) if for_terminal else text) for text in _texts(execution)]
    # Ids, states and times are generated, so they cannot hold a formula and need no apostrophe.
    return csv_line([*_generated(execution), *texts])


def cells(execution: FoundExecution) -> list[str | int]:
    """Return the values of `CSV_COLUMNS`, unchanged."""
    return [*_generated(execution), *_texts(execution)]


def _generated(execution: FoundExecution) -> list[str | int]:
    return [
        execution.execution_id,
        execution.job_id,
        execution.state,
        execution.nominal_at,
        execution.due_at,
        execution.finished_at or "",
        attempts_begun(execution),
    ]


def _texts(execution: FoundExecution) -> list[str]:
    """Return the values that users and their programs choose."""
    last = execution.attempts[-1] if execution.attempts else None
    return [
        execution.queue,
        execution.task or "",
        execution.job_name or "",
        execution.reason,
        *(("", "", "") if last is None else (last.worker, last.error_type, last.message)),
        execution.idempotency_key or "",
        compact(execution.tags) if execution.tags else "",
        "" if execution.payload is None else compact(execution.payload),
        "" if execution.result is None else compact(execution.result),
    ]


def as_text(cell: str) -> str:
    """Put an apostrophe before a cell that a spreadsheet would evaluate or convert.

    A cell that starts with an apostrophe gets one too, so removing the first restores any cell.
    """
    return f"'{cell}" if _NOT_READ_AS_TEXT.match(cell) else cell


def csv_line(cells: Iterable[object]) -> bytes:
    """Render one line of CSV."""
    line = io.StringIO()
    csv.writer(line, quoting=csv.QUOTE_NONNUMERIC).writerow(cells)
    return line.getvalue().encode()


@contextmanager
def writing_to(stream: BinaryIO) -> Iterator[None]:
    """Report a failure to write an export, unless its reader has merely stopped reading."""
    try:
        yield
    except OSError as error:
        # Python flushes standard output at exit, which would fail again.
        os.dup2(os.open(os.devnull, os.O_WRONLY), stream.fileno())
        if not isinstance(error, BrokenPipeError):
            raise click.ClickException(f"the export is incomplete: {error.strerror}") from error
