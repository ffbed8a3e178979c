"""Times in the past, and the cells of a CSV export."""

import csv
import io
import time
from datetime import datetime

import click
import msgspec
import pytest
from click.testing import CliRunner

from timeball.client import FoundExecution
from timeball.client.cli import export
from timeball.client.cli.commands import dead_letters, history
from timeball.client.cli.options.types import PAST_TIME, require_order

EXECUTION = {
    "execution_id": "7-2", "job_id": "7", "queue": "mail", "state": "dead", "reason": "",
    "origin": None, "nominal_at": "", "due_at": "", "due": False, "finished_at": None,
    "attempts_used": 1, "max_attempts": 1, "cancel_requested": False, "result": None,
}  # fmt: skip
ATTEMPT = {
    "number": 1, "token": 1, "outcome": "failed", "claimed_at": "", "started_at": None,
    "finished_at": None,
}  # fmt: skip
TEXT_COLUMNS = ("task", "job_name", "worker", "error_type", "message", "idempotency_key", "tenant")


def exported(text, *, for_terminal=False):
    attempt = ATTEMPT | dict.fromkeys(("worker", "error_type", "message"), text)
    fields = EXECUTION | dict.fromkeys(TEXT_COLUMNS, text) | {"attempts": [attempt], "result": -5}
    line = export.csv_row(msgspec.convert(fields, FoundExecution), for_terminal=for_terminal)
    [row] = csv.DictReader(io.StringIO(line.decode(), newline=""), export.CSV_COLUMNS)
    assert row["result"] == "'-5"
    return {row[name] for name in TEXT_COLUMNS}


@pytest.mark.parametrize(
    "text",
    [
        *("=1+1", "+1", "-1", "@SUM(A1)", "\ta", "  =1", "\uff1d1", "'quoted"),
        *("007", "1e5", "3/4", "2026-01-01", "12:30", "50%", "$5", "TRUE", "12345678901234567890"),
        *("Mar 5", "5 March", "1 PM", "€5", "\0=1", '"=1'),
    ],
)
def test_csv_export_escapes_text_that_a_spreadsheet_would_evaluate_or_convert(text):
    assert exported(text) == {f"'{text}"}


@pytest.mark.parametrize(
    "text",
    ["", "send", 'a,=1,"b";c\r\nd', "é 漢", "404 Not Found", "\x1b[2J", "42", "4096-1799509365000"],
)
def test_csv_export_leaves_ordinary_text_unchanged(text):
    assert exported(text) == {text}


@pytest.mark.parametrize("separator", ";\t\r\n")
@pytest.mark.parametrize("formula", ["=1+1", " -1", '"=1"', "'a"])
def test_csv_export_escapes_a_formula_where_another_separator_begins_a_cell(separator, formula):
    assert exported(f"a{separator}{formula}") == {f"a{separator}'{formula}"}


def test_csv_export_to_a_terminal_has_no_control_characters():
    assert "\x1b" not in exported("\x1b[2J", for_terminal=True).pop()


@pytest.mark.parametrize(
    ("text", "ago_ms"),
    [("1d", 86_400_000), ("90m", 5_400_000), ("2 hours ago", 7_200_000), ("PT5M", 300_000),
     ("1500ms", 1_500), ("now", 0)],
)  # fmt: skip
def test_duration_as_a_time_filter_counts_back_from_now(text, ago_ms, monkeypatch):
    monkeypatch.setattr(time, "time_ns", lambda: 10**18)
    assert PAST_TIME.convert(text, None, None) == 10**12 - ago_ms


@pytest.mark.parametrize(
    ("text", "start"),
    [
        ("today", "2026-03-30T00:00+02:00"),
        ("yesterday", "2026-03-29T00:00+01:00"),  # a day of 23 hours
        ("2026-01-05", "2026-01-05T00:00+01:00"),
    ],
)
def test_date_as_a_time_filter_starts_at_local_midnight(text, start, monkeypatch):
    now = int(datetime.fromisoformat("2026-03-30T00:30+02:00").timestamp())
    with monkeypatch.context() as patch:
        patch.setattr(time, "time_ns", lambda: now * 10**9)
        patch.setenv("TZ", "CET-1CEST,M3.5.0,M10.5.0/3")
        time.tzset()
        try:
            converted = PAST_TIME.convert(text, None, None)
        finally:
            patch.undo()
            time.tzset()
    assert converted == datetime.fromisoformat(start).timestamp() * 1_000


@pytest.mark.parametrize(
    "command", [history.search, history.export, history.stats, *dead_letters.dead.commands.values()]
)
@pytest.mark.parametrize(
    ("since", "until"),
    [
        ("1d", "2d"),
        ("2020-01-01T09:00:00Z", "2020-01-01T10:00:00+02:00"),
        ("1d", "2001-01-01T00:00:00Z"),
    ],
)
def test_reversed_time_range_is_a_usage_error(command, since, until, monkeypatch):
    monkeypatch.setattr(history.CliContext, "call", lambda *_: pytest.fail("sent a request"))
    result = CliRunner().invoke(command, ["--since", since, "--until", until])
    assert result.exit_code == 2
    assert "--since must be earlier than --until" in result.output


@pytest.mark.parametrize(
    "since", ["2020-01-01T10:00:00+02:00", "2030-01-01T09:00", "2030-13", None]
)
def test_time_range_of_unknown_order_is_left_to_the_server(since):
    assert require_order(since, "2020-01-01T09:00:00Z") is None


def test_timestamp_filter_is_passed_to_the_server():
    assert PAST_TIME.convert("2026-01-01T03:00+01:00", None, None) == "2026-01-01T03:00+01:00"
    assert PAST_TIME.convert("1767225600000", None, None) == 1_767_225_600_000


@pytest.mark.parametrize(
    ("text", "why"),
    [
        ("monday", "not a duration"),
        ("5", "no unit"),
        ("1767225600", "seconds"),
        ("2026-02-30", "not a valid date"),
    ],
)
def test_unrecognised_time_filter_is_a_usage_error(text, why):
    with pytest.raises(click.UsageError, match=why):
        PAST_TIME.convert(text, None, None)
