"""The samples of the guide to idempotent tasks reject stale and repeated writes."""

import sqlite3
from pathlib import Path
from typing import Any

import pytest

from support import samples
from timeball.client.fencing import StaleToken, sqlite

GUIDE = Path(__file__).resolve().parents[4] / "docs" / "guides/idempotent-handlers.md"


def test_examples_of_the_idempotent_handlers_guide_run(tmp_path: Path) -> None:
    names: dict[str, Any] = {}
    exec(samples.files_of(GUIDE)["store.py"], names)
    path = tmp_path / "store.db"
    connection = sqlite3.connect(path)
    sqlite.create_tables(connection)
    connection.executescript(
        "CREATE TABLE reports (text); INSERT INTO reports VALUES ('');"
        "CREATE TABLE payments (cents);"
        "CREATE TABLE documents (id, text, fence); INSERT INTO documents VALUES (1, '', 0);"
    )
    old, new = 5, 9

    names["save_report"](path, new, "new")
    with pytest.raises(StaleToken):
        names["save_report"](path, old, "zombie")
    assert connection.execute("SELECT text FROM reports").fetchall() == [("new",)]

    for _ in range(3):
        names["add_payment"](path, "7-1", 100)
    assert connection.execute("SELECT * FROM payments").fetchall() == [(100,)]

    names["update_document"](connection, new, "new")
    with pytest.raises(StaleToken):
        names["update_document"](connection, old, "zombie")
    assert connection.execute("SELECT text FROM documents").fetchall() == [("new",)]
    connection.close()
