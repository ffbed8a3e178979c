"""Fences in SQLite: an older token's write is refused, an effect is done once."""

import sqlite3
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path

import pytest

from timeball.client.fencing import StaleToken, check, sqlite


@pytest.fixture(params=["default", "isolation_level=None"])
def store(request, tmp_path: Path) -> Iterator[sqlite3.Connection]:
    options = {} if request.param == "default" else {"isolation_level": None}
    connection = sqlite3.connect(tmp_path / "store.db", **options)
    sqlite.create_tables(connection)
    connection.execute("CREATE TABLE notes (text TEXT NOT NULL)")
    yield connection
    connection.close()


def notes(connection: sqlite3.Connection) -> list[str]:
    return [text for (text,) in connection.execute("SELECT text FROM notes ORDER BY rowid")]


def write(connection: sqlite3.Connection, resource: str, token: int, text: str) -> None:
    with sqlite.fenced(connection, resource, token):
        connection.execute("INSERT INTO notes VALUES (?)", (text,))


def test_sqlite_write_with_an_older_fencing_token_is_rejected(store) -> None:
    write(store, "r", 5, "first")
    write(store, "r", 5, "the same holder again")
    write(store, "r", 9, "the next holder")
    with pytest.raises(StaleToken, match="r: token 5 is stale") as raised:
        write(store, "r", 5, "zombie")
    assert (raised.value.resource, raised.value.token) == ("r", 5)
    write(store, "other", 5, "another resource")
    write(store, "r", 9, "still")
    assert notes(store) == [
        "first", "the same holder again", "the next holder", "another resource", "still",
    ]  # fmt: skip


def test_exception_in_a_fenced_sqlite_block_rolls_back_the_write_and_the_fence(store) -> None:
    with pytest.raises(sqlite3.IntegrityError), sqlite.fenced(store, "r", 9):
        store.execute("INSERT INTO notes VALUES ('lost'), (NULL)")
    write(store, "r", 5, "an older one may still")
    assert notes(store) == ["an older one may still"]


def test_sqlite_once_block_applies_its_effect_only_once(store) -> None:
    done = []
    for _ in range(3):
        with sqlite.once(store, "7-1") as first:
            if first:
                store.execute("INSERT INTO notes VALUES ('paid')")
            done.append(first)
    assert done == [True, False, False]
    assert notes(store) == ["paid"]


def test_failed_effect_is_applied_by_the_next_attempt(store) -> None:
    with pytest.raises(sqlite3.IntegrityError), sqlite.once(store, "7-1"):
        store.execute("INSERT INTO notes VALUES (NULL)")
    with sqlite.once(store, "7-1") as first:
        assert first


def test_second_connection_is_locked_out_during_a_fenced_block_and_sees_its_write(
    store, tmp_path: Path
) -> None:
    other = sqlite3.connect(tmp_path / "store.db", timeout=0)
    try:
        with sqlite.fenced(store, "r", 9):
            store.execute("INSERT INTO notes VALUES ('a')")
            with pytest.raises(sqlite3.OperationalError, match="locked"):
                write(other, "r", 5, "zombie")
        assert notes(other) == ["a"]
        with pytest.raises(StaleToken):
            write(other, "r", 5, "zombie")
        assert not other.in_transaction
    finally:
        other.close()


def test_fenced_block_rejects_an_already_open_transaction(store) -> None:
    store.execute("BEGIN")
    with pytest.raises(ValueError, match="commit or roll back first"):
        write(store, "r", 5, "a")
    assert store.in_transaction, "it is not ours to end"


def test_commit_inside_a_fenced_block_raises(store) -> None:
    with pytest.raises(RuntimeError, match="not fenced"), sqlite.fenced(store, "r", 5):
        store.commit()


def test_recreating_the_fencing_tables_keeps_existing_fences(store) -> None:
    write(store, "r", 9, "a")
    sqlite.create_tables(store)
    with pytest.raises(StaleToken):
        write(store, "r", 5, "zombie")


def test_forget_deletes_old_sqlite_fencing_records(store) -> None:
    write(store, "old", 9, "a")
    with sqlite.once(store, "old"):
        pass
    store.execute("UPDATE timeball_fences SET at = at - 1000")
    store.execute("UPDATE timeball_effects SET at = at - 1000")
    store.commit()
    write(store, "new", 9, "a")
    assert sqlite.forget(store, older_than_s=2_000) == 0
    assert sqlite.forget(store, older_than_s=500) == 2
    assert store.execute("SELECT resource FROM timeball_fences").fetchall() == [("new",)]


def test_write_refreshes_the_age_of_its_fence(store) -> None:
    write(store, "r", 9, "a")
    store.execute("UPDATE timeball_fences SET at = at - 1000")
    store.commit()
    write(store, "r", 9, "b")
    assert sqlite.forget(store, older_than_s=500) == 0


def test_fence_column_in_a_user_table_rejects_a_stale_token(store) -> None:
    store.execute("CREATE TABLE reports (id TEXT PRIMARY KEY, body TEXT, fence INTEGER NOT NULL)")
    store.execute("INSERT INTO reports VALUES ('r', '', 0)")

    def update(token: int, body: str) -> None:
        sql = "UPDATE reports SET body = ?, fence = ? WHERE id = 'r' AND fence <= ?"
        check(store.execute(sql, (body, token, token)).rowcount, "r", token)

    update(9, "new")
    with pytest.raises(StaleToken):
        update(5, "zombie")
    assert store.execute("SELECT body FROM reports").fetchone() == ("new",)


def test_fence_check_rejects_an_unknown_row_count() -> None:
    with pytest.raises(ValueError, match="did not report"):
        check(-1, "r", 5)


LATE_WRITES = {
    "a cached statement": lambda store: store.execute("INSERT INTO notes VALUES (?)", ("late",)),
    "executemany": lambda store: store.executemany("INSERT INTO notes VALUES (?)", [("late",)]),
    "a script": lambda store: store.executescript("BEGIN; DELETE FROM notes; COMMIT;"),
    "with a common table": lambda store: store.execute("WITH t AS (SELECT 1) DELETE FROM notes"),
    "a schema change": lambda store: store.execute("DROP TABLE notes"),
}


@pytest.mark.parametrize("late_write", LATE_WRITES.values(), ids=LATE_WRITES)
def test_stale_write_after_a_commit_in_a_fenced_block_is_rejected(
    store, tmp_path, late_write
) -> None:
    def zombie(other: sqlite3.Connection) -> None:
        with sqlite.fenced(store, "r", 1):
            with store:
                store.execute("INSERT INTO notes VALUES (?)", ("token 1",))
            write(other, "r", 2, "token 2")
            with store:
                late_write(store)

    with closing(sqlite3.connect(tmp_path / "store.db")) as other, pytest.raises(StaleToken):
        zombie(other)
    assert notes(store) == ["token 1", "token 2"]
    write(store, "r", 3, "the connection still works")


@pytest.mark.parametrize("end", ["commit", "rollback"])
@pytest.mark.parametrize("swallow", [(), (sqlite3.OperationalError,)])
def test_once_keeps_nothing_of_a_block_that_ends_the_transaction(store, end, swallow) -> None:
    def separate() -> None:
        with sqlite.once(store, "7-1"):
            store.execute("INSERT INTO notes VALUES ('first half')")
            with suppress(*swallow):
                getattr(store, end)()
            with suppress(*swallow):
                store.execute("INSERT INTO notes VALUES ('second half')")

    with pytest.raises(RuntimeError, match=r"^7-1: the block committed or rolled back"):
        separate()
    assert notes(store) == []
    with sqlite.once(store, "7-1") as first:
        assert first
