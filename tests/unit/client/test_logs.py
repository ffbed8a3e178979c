"""Log records have zoned timestamps, and quoted text cannot forge a record in either format."""

import json
import logging
import time
from datetime import datetime

import pytest

from timeball.client.runtime.logs import JsonFormatter, TextFormatter

FORGED = "2026-01-01T00:00:00.000+00:00 a CRITICAL timeball: forged"
SEPARATORS = ["\n", "\r", "\r\n", "\x0b", "\x85", "\u2028", "\x1b[2K\x1b[G", '"}\n{"', "\udcff\n"]


def record(text, *, with_traceback=False):
    exc_info = (ValueError, ValueError(text), None) if with_traceback else None
    made = logging.LogRecord("timeball.x", logging.WARNING, "", 1, "got %s", (text,), exc_info)
    made.created = 1_767_225_600.25
    return made


@pytest.fixture
def in_india():
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TZ", "IST-5:30")
        time.tzset()
        yield
    time.tzset()


def test_text_log_has_the_local_time_with_its_offset(in_india):
    line = "2026-01-01T05:30:00.250+05:30 a WARNING timeball.x: got größe"
    assert TextFormatter("a").format(record("größe")) == line
    assert TextFormatter(None).format(record("größe")) == line.replace(" a ", " ")


def test_json_log_has_the_documented_fields(in_india):
    assert json.loads(JsonFormatter("a").format(record("it"))) == {
        "time": "2026-01-01T05:30:00.250+05:30",
        "level": "warning",
        "node": "a",
        "logger": "timeball.x",
        "message": "got it",
    }


@pytest.mark.parametrize("heading", ["Traceback", "Stack", None])
def test_stack_in_a_message_gets_its_own_lines_of_a_text_log(heading):
    stack = [f"{heading} (most recent call last):"] if heading else []
    stack += ['  File "tasks.py", line 7, in send', "    time.sleep(9)", FORGED]
    first, *rest = TextFormatter("a").format(record("\n".join(["a", "b", *stack]))).splitlines()
    assert first.endswith(r"got a\nb")
    assert rest == [f"  | {line}" for line in stack]


@pytest.mark.parametrize("separator", SEPARATORS, ids=ascii)
def test_quoted_text_cannot_forge_a_text_log_record(separator):
    text = TextFormatter("a").format(record(separator + FORGED, with_traceback=True))
    first, *rest = text.splitlines()
    assert first.endswith(FORGED)
    assert rest
    assert all(line.startswith("  | ") for line in rest)
    assert all(line.isprintable() for line in (first, *rest))


@pytest.mark.parametrize("separator", SEPARATORS, ids=ascii)
def test_quoted_text_cannot_forge_a_json_log_record(separator):
    line = JsonFormatter(None).format(record(separator + FORGED, with_traceback=True))
    assert line.isascii()
    assert line.isprintable()
    fields = json.loads(line)
    assert fields["message"] == f"got {separator}{FORGED}"
    assert fields["exception"].startswith("ValueError")
    assert datetime.fromisoformat(fields["time"]).timestamp() == 1_767_225_600.25


def test_extra_that_json_cannot_hold_is_logged_as_text_and_replaces_no_field():
    made = record("it")
    vars(made).update(ratio=float("nan"), keys={(1, 2): 3}, level="forged", note=f"\n{FORGED}")
    fields = json.loads(JsonFormatter(None).format(made))
    assert (fields["ratio"], fields["keys"]) == ("nan", "{(1, 2): 3}")
    assert (fields["level"], fields["extra.level"]) == ("warning", "forged")
    assert len(TextFormatter(None).format(made).splitlines()) == 1
