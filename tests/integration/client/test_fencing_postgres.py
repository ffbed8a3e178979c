"""Fences in PostgreSQL, on a real server: older tokens refused, effects done once, under races."""

import asyncio
import contextlib
import re
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import psycopg
import pytest

from support import samples
from support.building import ROOT
from timeball.client.fencing import StaleToken, postgres


@pytest.fixture
def store(database: str) -> Iterator[psycopg.Connection]:
    with psycopg.connect(database) as connection:
        postgres.create_tables(connection)
        connection.execute("CREATE TABLE notes (id serial, text text NOT NULL)")
        connection.commit()
        yield connection


def notes(connection) -> list[str]:
    found = [text for (text,) in connection.execute("SELECT text FROM notes ORDER BY id")]
    connection.rollback()
    return found


def write(connection, resource: str, token: int, text: str | None) -> None:
    with postgres.fenced(connection, resource, token):
        connection.execute("INSERT INTO notes (text) VALUES (%s)", (text,))


def test_column_that_the_guide_gives_holds_every_token(store) -> None:
    guide = (ROOT / "docs/guides/idempotent-handlers.md").read_text("utf-8")
    (column,) = re.findall("`(fence [A-Z].*?)`", guide)
    store.execute(f"CREATE TEMPORARY TABLE documents ({column})")
    stored = store.execute("INSERT INTO documents VALUES (%s) RETURNING fence", (2**53 - 1,))
    assert stored.fetchone() == (2**53 - 1,)


def test_write_with_an_older_fencing_token_is_rejected(store) -> None:
    high = 2**53 - 1
    write(store, "r", 5, "first")
    write(store, "r", 5, "the same holder again")
    write(store, "r", high, "the next holder")
    with pytest.raises(StaleToken, match="r: token 5 is stale"):
        write(store, "r", 5, "zombie")
    write(store, "other", 5, "another resource")
    assert notes(store) == ["first", "the same holder again", "the next holder", "another resource"]


def test_exception_in_a_fenced_block_rolls_back_the_write_and_the_fence(store) -> None:
    with pytest.raises(psycopg.errors.NotNullViolation):
        write(store, "r", 9, None)
    write(store, "r", 5, "an older one may still")
    assert notes(store) == ["an older one may still"]


def test_once_block_applies_its_effect_only_once(store) -> None:
    with pytest.raises(psycopg.errors.NotNullViolation), postgres.once(store, "7-1"):
        store.execute("INSERT INTO notes (text) VALUES (NULL)")
    done = []
    for _ in range(3):
        with postgres.once(store, "7-1") as first:
            if first:
                store.execute("INSERT INTO notes (text) VALUES ('paid')")
            done.append(first)
    assert done == [True, False, False]
    assert notes(store) == ["paid"]


def test_older_token_holder_waits_for_a_newer_one_and_is_rejected(store, database) -> None:
    """Both write at the same time. The one that waits is checked against the other's commit."""
    outcome: list[BaseException] = []

    def be_a_zombie() -> None:
        with psycopg.connect(database, application_name="zombie") as connection:
            try:
                write(connection, "r", 5, "zombie")
            except StaleToken as error:
                outcome.append(error)

    zombie = threading.Thread(target=be_a_zombie)
    with postgres.fenced(store, "r", 9):
        zombie.start()
        with psycopg.connect(database, autocommit=True) as watcher:
            while True:
                [state] = watcher.execute(
                    "SELECT count(*) FROM pg_stat_activity"
                    " WHERE application_name = 'zombie' AND wait_event_type = 'Lock'"
                ).fetchone()
                if state:
                    break
        store.execute("INSERT INTO notes (text) VALUES ('new')")
    zombie.join()
    assert [type(error) for error in outcome] == [StaleToken]
    assert notes(store) == ["new"]


def test_concurrent_once_blocks_apply_the_effect_once(store, database) -> None:
    def race() -> None:
        with psycopg.connect(database) as connection, postgres.once(connection, "7-1") as first:
            if first:
                connection.execute("INSERT INTO notes (text) VALUES ('paid')")

    racers = [threading.Thread(target=race) for _ in range(8)]
    for racer in racers:
        racer.start()
    for racer in racers:
        racer.join()
    assert notes(store) == ["paid"]


def test_fencing_tables_can_be_created_concurrently(database) -> None:
    failures: list[BaseException] = []

    def create() -> None:
        try:
            with psycopg.connect(database) as connection:
                postgres.create_tables(connection)
        except psycopg.Error as error:
            failures.append(error)

    creators = [threading.Thread(target=create) for _ in range(8)]
    for creator in creators:
        creator.start()
    for creator in creators:
        creator.join()
    assert not failures


def test_fence_rejects_autocommit_but_works_in_an_explicit_transaction(store) -> None:
    store.autocommit = True
    with pytest.raises(ValueError, match="autocommit"):
        write(store, "r", 5, "a")
    for token, text in ((9, "new"), (9, "again")):
        with store.transaction():
            postgres.hold(store.cursor(), "r", token)
            store.execute("INSERT INTO notes (text) VALUES (%s)", (text,))
    with pytest.raises(StaleToken), store.transaction():
        postgres.hold(store.cursor(), "r", 5)
    assert [text for (text,) in store.execute("SELECT text FROM notes")] == ["new", "again"]


def test_forget_deletes_old_fencing_records(store) -> None:
    write(store, "old", 9, "a")
    with postgres.once(store, "old"):
        pass
    for table in ("timeball_fences", "timeball_effects"):
        store.execute(f"UPDATE {table} SET at = at - interval '1000 seconds'")
    store.commit()
    write(store, "new", 9, "a")
    assert postgres.forget(store, older_than_s=2_000) == 0
    assert postgres.forget(store, older_than_s=500) == 2
    write(store, "old", 5, "nobody remembers")


async def test_fencing_works_on_async_connections(store, database) -> None:
    async with await psycopg.AsyncConnection.connect(database) as connection:
        for token, text in ((9, "new"), (9, "again")):
            async with postgres.fenced_async(connection, "r", token):
                await connection.execute("INSERT INTO notes (text) VALUES (%s)", (text,))
        with pytest.raises(StaleToken):
            async with postgres.fenced_async(connection, "r", 5):
                raise AssertionError("the block must not run")
        done = []
        for _ in range(2):
            async with postgres.once_async(connection, "7-1") as first:
                done.append(first)
        assert done == [True, False]
        with pytest.raises(psycopg.errors.NotNullViolation):
            async with postgres.once_async(connection, "7-2"):
                await connection.execute("INSERT INTO notes (text) VALUES (NULL)")
        async with postgres.once_async(connection, "7-2") as first:
            assert first
        await connection.set_autocommit(True)
        with pytest.raises(ValueError, match="autocommit"):
            async with postgres.once_async(connection, "7-3"):
                raise AssertionError("the block must not run")
    assert notes(store) == ["new", "again"]


NOTE = "INSERT INTO notes (text) VALUES (%s)"


def pay(connection, key: str) -> bool:
    with postgres.once(connection, key) as first:
        if first:
            connection.execute(NOTE, (key,))
    return first


async def test_a_second_task_on_the_same_connection_is_refused(store, database) -> None:
    async with await psycopg.AsyncConnection.connect(database) as connection:

        async def second() -> None:
            async with postgres.once_async(connection, "b"):
                raise AssertionError("the block must not run")

        async with postgres.once_async(connection, "a"):
            await connection.execute(NOTE, ("a",))
            with pytest.raises(RuntimeError, match=r"^b: .* its own connection"):
                await asyncio.create_task(second())
    assert (pay(store, "a"), pay(store, "b")) == (False, True)
    assert notes(store) == ["a", "b"]


def test_a_second_thread_on_the_same_connection_is_refused(store) -> None:
    with ThreadPoolExecutor(1) as pool:
        with postgres.fenced(store, "r", 5), pytest.raises(RuntimeError, match="own connection"):
            pool.submit(pay, store, "b").result()
        assert pool.submit(pay, store, "b").result()


def test_a_block_that_swallows_a_database_error_raises(store) -> None:
    def swallow() -> None:
        with postgres.once(store, "a"):
            store.execute(NOTE, ("lost",))
            with contextlib.suppress(psycopg.errors.NotNullViolation):
                store.execute(NOTE, (None,))

    with pytest.raises(RuntimeError, match=r"^a: the block caught a database error"):
        swallow()
    with postgres.once(store, "a") as first:
        assert first
        with contextlib.suppress(psycopg.errors.NotNullViolation), store.transaction():
            store.execute(NOTE, (None,))
        store.execute(NOTE, ("kept",))
    assert notes(store) == ["kept"]


@pytest.mark.parametrize("pipeline", [False, True])
async def test_an_async_block_that_swallows_a_database_error_raises(store, database, pipeline):
    async with await psycopg.AsyncConnection.connect(database) as connection:

        async def swallow() -> None:
            async with postgres.once_async(connection, "a") as first:
                assert first
                await connection.execute(NOTE, ("lost",))
                with contextlib.suppress(psycopg.errors.NotNullViolation):
                    await (await connection.execute(NOTE + " RETURNING 1", (None,))).fetchall()

        async with connection.pipeline() if pipeline else contextlib.nullcontext():
            with pytest.raises((RuntimeError, psycopg.Error)):
                await swallow()
            async with postgres.once_async(connection, "a") as first:
                assert first
                await connection.execute(NOTE, ("kept",))
    assert notes(store) == ["kept"]


def test_fencing_gives_the_same_results_in_pipeline_mode(store) -> None:
    with store.pipeline():
        assert [pay(store, "a") for _ in range(8)] == [True] + [False] * 7
        write(store, "r", 9, "new")
        with pytest.raises(StaleToken):
            write(store, "r", 5, "zombie")
        with pytest.raises(psycopg.errors.NotNullViolation), postgres.once(store, "b"):
            store.execute(NOTE, (None,))
        assert pay(store, "b")
        assert postgres.forget(store, older_than_s=-1) == 3
    assert notes(store) == ["a", "new", "b"]


@pytest.mark.parametrize("end", ["commit", "rollback", "ROLLBACK"])
def test_once_block_cannot_commit_its_marker_without_its_effect(store, end) -> None:
    def separate() -> None:
        with postgres.once(store, "a"):
            store.execute(end) if end.isupper() else getattr(store, end)()
            store.execute(NOTE, ("unmarked",))

    with pytest.raises((RuntimeError, psycopg.ProgrammingError)):
        separate()
    assert pay(store, "a")
    assert notes(store) == ["a"]


def test_nested_fenced_blocks_commit_together(store) -> None:
    def fail_after_the_inner_block() -> None:
        with postgres.fenced(store, "r", 9):
            assert pay(store, "a")
            raise KeyError

    with pytest.raises(KeyError):
        fail_after_the_inner_block()
    assert notes(store) == []
    with postgres.fenced(store, "r", 5):
        assert pay(store, "a")
        with pytest.raises(psycopg.errors.NotNullViolation), postgres.once(store, "b"):
            store.execute(NOTE, (None,))
    assert (pay(store, "a"), pay(store, "b")) == (False, True)


def test_earlier_writes_of_an_open_transaction_commit_or_roll_back_with_the_block(store) -> None:
    store.execute(NOTE, ("kept",))
    write(store, "r", 9, "new")
    store.execute(NOTE, ("dropped",))
    with pytest.raises(StaleToken):
        write(store, "r", 5, "zombie")
    assert notes(store) == ["kept", "new"]


async def test_the_postgres_example_of_the_guide_runs(store, database) -> None:
    names = {}
    exec(samples.files_of(ROOT / "docs/guides/idempotent-handlers.md")["postgres_store.py"], names)
    store.execute("CREATE TABLE reports AS SELECT '' AS text")
    store.commit()
    await names["save_report"](database, 9, "new")
    with pytest.raises(StaleToken):
        await names["save_report"](database, 5, "zombie")
    assert store.execute("SELECT text FROM reports").fetchall() == [("new",)]
