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
    *("idempotency_key", "tags", "payload", "result", "tenant"),
)
# The web UI has the same rule in `lib/downloads.js`, and `test_spreadsheets.py` compares the two.
# A spreadsheet runs a cell that begins like a formula, such as `=1+1`. One that splits at
# semicolons or tabs does not recognize our quotes, so it begins a cell after each of those, and
# after each line break. The escapes are the full-width forms of = + - and @.
_BEFORE_FORMULA = re.compile(r"""(?:^|(?<=[;\t\r\n]))(?=[\0 "]*[=+\-@'\uff1d\uff0b\uff0d\uff20])""")
# It converts a cell that looks like a value, such as `007` or `Mar 5`.
_MONTH = "(?:jan|feb|mar|apr|may|jun|jul|aug|sep|oct|nov|dec)[a-z]{0,6}"
_DIGITS = "[0-9 .,:/%)e+$€£-]*"
_NUMBER = rf"(?:{_MONTH}[ ./-]*|[$€£¥(. ]*)[0-9]{_DIGITS}(?:(?:{_MONTH}|[ap]m){_DIGITS})?"
_VALUE = re.compile(rf"[\t\r\n].*| *(?:true|false) *|{_NUMBER}", re.IGNORECASE | re.DOTALL)
# An id must stay as it is, to be pasted into a search. Up to 15 digits are not rounded.
_ID = re.compile(r"[1-9][0-9]{0,14}|[1-9][0-9]*-[0-9]{12,}")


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
        execution.tenant or "",
    ]


def as_text(cell: str) -> str:
    """Put an apostrophe before whatever a spreadsheet would evaluate or convert.

    An apostrophe in such a place gets one too. So removing one at the start, and one after each
    semicolon, tab and line break, restores any cell.
    """
    start = "'" if _VALUE.fullmatch(cell) and not _ID.fullmatch(cell) else ""
    return start + _BEFORE_FORMULA.sub("'", cell)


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
