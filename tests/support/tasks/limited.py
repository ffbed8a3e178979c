"""Tasks with `retry_on` or a soft timeout, which a process can import."""

import os
import time
from time import sleep

from support.tasks.errors import CardDeclined, Declined
from timeball.client import RetryLater, SoftTimeout, task

CONNECTIONS = {}
ERRORS = {
    "listed": CardDeclined,
    "other": lambda: KeyError("user"),
    "later": lambda: RetryLater(after_ms=10),
    "listed group": lambda: ExceptionGroup("all", [CardDeclined(), Declined()]),
    "mixed group": lambda: ExceptionGroup("some", [CardDeclined(), KeyError()]),
}


@task(retry_on=Declined)
async def raise_in_loop(error: str):
    raise ERRORS[error]()


@task(retry_on=[OSError, Declined])
def raise_in_thread(error: str):
    raise ERRORS[error]()


@task(retry_on=(Declined,), run_in="process")
def raise_in_process(error: str):
    raise ERRORS[error]()


@task(soft_timeout_ms=20, timeout_ms=3_600_000, run_in="process")
def sleep_in_process():
    try:
        time.sleep(600)
    except SoftTimeout as error:
        return str(error)


def pause(woken: list[str]) -> None:
    began_s = time.monotonic()
    try:
        sleep(60)
    finally:
        woken.append("interrupted" if time.monotonic() - began_s < 60 else "slept")


@task(soft_timeout_ms=1_000, timeout_ms=3_600_000, run_in="process")
def query_in_process(database: str) -> str:
    with CONNECTIONS[database] as connection:
        try:
            connection.execute("SELECT pg_sleep(600)")
        except SoftTimeout:
            return connection.execute("SELECT 'cleaned up'").fetchone()[0]
    return "finished"


@query_in_process.before_run
def connect(run) -> None:
    """Connect before the limit starts to count."""
    import psycopg

    database = run.arguments["database"]
    CONNECTIONS[database] = psycopg.connect(database, autocommit=True)


@task(run_in="process", strict_retry=True)
def crash_strictly():
    os._exit(3)


@task(run_in="process")
def add_in_process(first: int, *rest: int) -> int:
    return first + sum(rest)
