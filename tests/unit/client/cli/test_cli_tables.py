"""Tables that fit the terminal."""

import pytest

from timeball.client.cli import output
from timeball.client.cli.columns import display_width

ID = "1234567890-1767225600000"
HEADINGS = ("execution", "queue", "task", "arguments", "state", "due", "attempts")
DUE = "2001-02-03T04:05:06.789Z"
ROWS = [
    (ID, "billing", "shop.billing.tasks.charge", f"order=1042, note={note}", "dead", DUE, 1234)
    for note in ("x" * 90, "東京" * 30)
]


def lines(width):
    optional = ("attempts", "queue", "due")
    notes = [["説明 " * 40], ["a long note " * 20]]
    return output.table(HEADINGS, ROWS, notes=notes, optional=optional, width=width).splitlines()


@pytest.mark.parametrize("width", [24, 40, 60, 79, 80, 81, 120, 160])
def test_table_fits_without_cutting_an_id_or_a_number(width):
    assert max(map(display_width, lines(width))) <= width
    assert lines(width)[1].startswith(ID)
    assert ("ATTEMPTS" in lines(width)[0]) == lines(width)[1].endswith(" 1234")


def test_narrow_table_keeps_the_end_of_a_task_and_the_start_of_its_arguments():
    heading, first, *_ = lines(80)
    assert heading.split() == ["EXECUTION", "TASK", "ARGUMENTS", "STATE"]
    assert ".tasks.charge  order=1042, " in first


def test_times_get_shorter_before_columns_go():
    assert "  2001-02-03 04:05:06Z  " in lines(160)[1]


@pytest.mark.parametrize("is_terminal", [True, False])
def test_table_is_cut_only_for_a_terminal(monkeypatch, is_terminal):
    monkeypatch.setenv("COLUMNS", "80")
    monkeypatch.setattr("sys.stdout.isatty", lambda: is_terminal)
    assert ("x" * 90 in output.table(HEADINGS, ROWS)) is not is_terminal
