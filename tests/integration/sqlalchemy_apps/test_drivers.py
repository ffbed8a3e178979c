"""The errors and modes of each PostgreSQL driver."""

from contextlib import closing
from datetime import timedelta

import psycopg2.errors
import pytest
from sqlalchemy import text
from sqlalchemy.exc import DBAPIError

from timeball import current_execution, task
from timeball.client.fencing import postgres
from timeball.testing import SyncVirtualCluster

DRIVERS = ["psycopg", "psycopg2", "pg8000"]
INSERT = "INSERT INTO seats VALUES (1)"


def prepared(engine):
    with closing(engine.raw_connection()) as pooled:
        postgres.create_tables(pooled.driver_connection)
    with engine.begin() as connection:
        connection.execute(text("CREATE TABLE seats (id int CONSTRAINT one_each UNIQUE)"))
        connection.execute(text(INSERT))
    return engine


def finish(body):
    with SyncVirtualCluster(tasks=[body], patience_s=60) as cluster:
        job = body.enqueue()
        return job.result(), cluster.client().execution(job.execution_id).warnings or ()


@pytest.mark.parametrize(
    ("driver", "read"),
    [
        ("psycopg", lambda error: (error.sqlstate, error.diag.constraint_name)),
        ("psycopg2", lambda error: (error.pgcode, error.diag.constraint_name)),
        ("pg8000", lambda error: (error.args[0]["C"], error.args[0]["n"])),
    ],
)
def test_task_resumes_after_it_has_caught_a_violated_constraint(engine_of, driver, read):
    engine, seen = prepared(engine_of(driver)), []

    def book(connection) -> None:
        connection.execute(text(INSERT))

    @task
    def body() -> None:
        run = current_execution().sync
        try:
            run.transaction("book", engine, book)
        except DBAPIError as error:
            seen.append((read(error.orig), type(error), error.orig.__class__, str(error.orig)))
        run.sleep("wait", timedelta(hours=1))

    assert finish(body) == (None, ())
    first, replayed = seen
    assert (replayed, replayed[0]) == (first, ("23505", "one_each"))


def test_task_resumes_after_it_has_caught_an_error_of_plain_psycopg2(engine_of, database):
    prepared(engine_of("psycopg2"))

    def book() -> None:
        with closing(psycopg2.connect(database)) as connection:
            connection.cursor().execute(INSERT)

    @task
    def body() -> str:
        run = current_execution().sync
        with pytest.raises(psycopg2.errors.UniqueViolation) as caught:
            run.checkpoint("book", book)
        run.sleep("wait", timedelta(hours=1))
        return caught.value.pgcode

    assert finish(body) == ("23505", ())


@pytest.mark.parametrize("driver", DRIVERS)
def test_serialization_failure_is_retried_within_the_attempt(engine_of, driver):
    engine, tries = prepared(engine_of(driver, isolation_level="SERIALIZABLE")), []
    move = text("UPDATE seats SET id = id + 1 RETURNING id")

    def book(connection) -> int:
        if not tries:
            with engine.begin() as other:
                other.execute(move)
        tries.append(current_execution().attempt)
        return connection.scalar(move)

    @task
    def body() -> int:
        return current_execution().sync.transaction("book", engine, book)

    assert (finish(body), tries) == ((3, ()), [1, 1])


@pytest.mark.parametrize("driver", DRIVERS)
def test_tables_are_created_and_cleaned_in_autocommit_mode(engine_of, driver):
    with engine_of(driver, isolation_level="AUTOCOMMIT").connect() as connection:
        raw = connection.connection.driver_connection
        postgres.create_tables(raw)
        connection.execute(text("INSERT INTO timeball_effects VALUES ('k', '2020-01-01')"))
        assert (postgres.forget(raw, older_than_s=60), raw.autocommit) == (1, True)
