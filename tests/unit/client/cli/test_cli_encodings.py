"""Commands and tasks print any text, whatever the encoding of standard output."""

import io
import json
import sys

import click
import pytest

from timeball._system import terminal
from timeball.client.cli.app import LazyGroup
from timeball.client.runtime.logs import flush_each_printed_line

TEXT = '"Łukasz é 🙂"'


@pytest.fixture
def redirect(monkeypatch):
    def redirect(encoding):
        file = io.BytesIO()
        monkeypatch.setenv("PYTHONIOENCODING", encoding)
        monkeypatch.setattr(sys, "stdout", io.TextIOWrapper(file, encoding, write_through=True))
        monkeypatch.setattr(sys, "stderr", io.TextIOWrapper(io.BytesIO(), encoding))
        return file

    return redirect


def run_command():
    command = click.Command("show", callback=lambda: click.echo(TEXT))
    LazyGroup(commands=[command]).main(["show"], standalone_mode=False)


@pytest.mark.parametrize("encoding", ["cp1252", "latin-1", "utf-8"])
def test_command_keeps_the_chosen_encoding_and_prints_valid_json(redirect, encoding):
    file = redirect(encoding)
    run_command()
    printed = file.getvalue().decode(encoding)
    assert "é" in printed
    assert json.loads(printed) == json.loads(TEXT)


def test_command_writes_utf8_to_a_file_on_windows(redirect, monkeypatch):
    file = redirect("cp1252")
    monkeypatch.delenv("PYTHONIOENCODING")
    monkeypatch.setattr(terminal, "WINDOWS", True)
    run_command()
    assert file.getvalue().decode().strip() == TEXT


def test_print_in_a_worker_does_not_raise(redirect):
    file = redirect("cp1252")
    flush_each_printed_line()
    sys.stdout.write("Łé\n")
    assert file.getvalue().decode("cp1252").strip() == r"\u0141é"
