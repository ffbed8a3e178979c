"""`execution export --format excel` writes a workbook that holds every value unchanged."""

import io
import re
import zipfile
from xml.etree import ElementTree

import pytest
from click.testing import CliRunner

from timeball.client import NewJob
from timeball.client.api.sync_client import run_sync
from timeball.client.cli import app
from timeball.client.cli.context import CliContext
from timeball.client.messages import Failure

TEXTS = [
    *("=1+1", "007", "2026-01-01", "MARCH1", "'quoted", " é 漢 😀 ", 'a,"b";\r\n<c>&amp;'),
    *("\x00\x1b[2J\uffff", "_x0041_"),
    *("{=1+1}", "http://127.0.0.1/a", "<r><t>a</t></r>"),
]


def sheets_of(data: bytes) -> list[list[dict[str, str | int]]]:
    """Read each sheet's rows by their headings, as ECMA-376 describes."""
    with zipfile.ZipFile(io.BytesIO(data)) as package:
        parts = {name: ElementTree.fromstring(package.read(name)) for name in package.namelist()}
    sheets = []
    for relation in parts["xl/_rels/workbook.xml.rels"].findall("{*}Relationship"):
        if relation.get("Type").endswith("/worksheet"):
            headings, *rows = [
                {cell.get("r").rstrip("0123456789"): value_of(cell) for cell in row}
                for row in parts[f"xl/{relation.get('Target')}"].findall(".//{*}row")
            ]
            sheets.append([{headings[at]: value for at, value in row.items()} for row in rows])
    return sheets


def value_of(cell: ElementTree.Element) -> str | int:
    if cell.get("t") != "inlineStr":
        return int(cell.findtext("{*}v"))
    text = re.sub(
        "_x([0-9A-F]{4})_", lambda code: chr(int(code[1], 16)), cell.findtext("{*}is/{*}t")
    )
    assert len(text.encode("utf-16-le")) <= 2 * 32_767
    return text


@pytest.fixture
def client(timeball_sync_cluster):
    return timeball_sync_cluster.client()


@pytest.fixture
def export(client, monkeypatch):
    monkeypatch.setattr(CliContext, "call", lambda _, use: run_sync(use(client.stepped)))

    def run() -> list[list[dict[str, str | int]]]:
        arguments = ["execution", "export", "--format", "excel", "--url", "http://virtual:80"]
        result = CliRunner().invoke(app.main, arguments, catch_exceptions=False)
        assert result.exit_code == 0, result.output
        return sheets_of(result.stdout_bytes)

    return run


def fail_all(client, jobs: list[NewJob], messages: list[str]) -> None:
    client.create_many(jobs)
    held = client.claim(worker="w", max_executions=100).executions
    failures = [
        Failure(one.execution_id, one.token, message=message, non_retryable=True)
        for one, message in zip(held, messages, strict=True)
    ]
    client.fail(failures)


def test_excel_export_keeps_text_values_as_text(client, export):
    fail_all(client, [NewJob()] * len(TEXTS), TEXTS)
    (rows,) = export()
    assert sorted(row["message"] for row in rows) == sorted(TEXTS)
    assert {(row["attempts"], type(row["job_id"])) for row in rows} == {(1, str)}


@pytest.mark.parametrize("payload", ["x" * 60_000, "😀" * 15_000 + "x" * 5_000], ids=["x", "emoji"])
def test_long_value_continues_in_further_excel_columns(client, export, payload):
    fail_all(client, [NewJob(payload=payload)], [""])
    ((row,),) = export()
    assert row["payload"] + row["payload_2"] == f'"{payload}"'


def test_rows_beyond_the_excel_sheet_limit_continue_on_the_next_sheet(client, export, monkeypatch):
    monkeypatch.setattr("timeball.client.cli.workbook.MAX_ROWS", 3)
    assert export() == [[]]
    fail_all(client, [NewJob()] * 5, list("abcde"))
    sheets = export()
    assert [len(rows) for rows in sheets] == [2, 2, 1]
    assert {row["message"] for rows in sheets for row in rows} == set("abcde")
