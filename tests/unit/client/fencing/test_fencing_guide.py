"""The Python examples of the guide to idempotent handlers run as written."""

from __future__ import annotations

import re
import sqlite3
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from timeball.client.fencing import StaleToken, sqlite

GUIDE = Path(__file__).resolve().parents[4] / "docs" / "guides/idempotent-handlers.md"


def test_examples_of_the_idempotent_handlers_guide_run(tmp_path: Path) -> None:
    names: dict[str, Any] = {}
    for block in re.findall(r"^```python\n(.*?)^```$", GUIDE.read_text("utf-8"), re.M | re.S):
        exec(compile(block, str(GUIDE), "exec"), names)
    path = tmp_path / "store.db"
    connection = sqlite3.connect(path)
    sqlite.create_tables(connection)
    connection.executescript(
        "CREATE TABLE reports (text); CREATE TABLE payments (key, amount);"
        "CREATE TABLE documents (id, text, fence); INSERT INTO documents VALUES (1, '', 0);"
    )
    old, new = (SimpleNamespace(token=token, idempotency_key="7-1") for token in (5, 9))

    names["save_report"](path, new, "new")
    with pytest.raises(StaleToken):
        names["save_report"](path, old, "zombie")
    assert connection.execute("SELECT text FROM reports").fetchall() == [("new",)]

    for execution in (old, new, old):
        names["pay"](path, execution, 100)
    assert connection.execute("SELECT * FROM payments").fetchall() == [("7-1", 100)]

    names["update"](connection, new, "new")
    with pytest.raises(StaleToken):
        names["update"](connection, old, "zombie")
    assert connection.execute("SELECT text FROM documents").fetchall() == [("new",)]
    connection.close()
