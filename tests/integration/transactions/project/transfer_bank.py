"""Transfers whose workers kill or freeze themselves next to a commit.

A file in `FAULTS`, named after a transfer and a point, holds the signal to raise there once.
"""

import os
import signal
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path

from psycopg_pool import ConnectionPool

from timeball import App, Retry, current_execution

app = App("bank")
pool = ConnectionPool(os.environ["DATABASE"], min_size=1, max_size=8, open=True)


def fault(number: int, point: str) -> None:
    path = Path(os.environ["FAULTS"], f"{number} {point}")
    with suppress(FileNotFoundError):
        name = path.rename(path.with_suffix(f".{os.getpid()}")).read_text()
        signal.raise_signal(signal.Signals[name])


@contextmanager
def connect(number: int):
    fault(number, "before")
    with pool.connection() as connection:
        yield connection
    fault(number, "after")


def move(connection, number: int) -> int:
    for account, change in ((number % 50, -1), (50 + number % 49, 1)):
        sql = "UPDATE accounts SET balance = balance + %s WHERE id = %s"
        connection.execute(sql, (change, account))
    fault(number, "inside")
    sql = "INSERT INTO transfers (number) VALUES (%s) RETURNING id"
    return connection.execute(sql, (number,)).fetchone()[0]


def move_and_commit(number: int) -> int:
    with connect(number) as connection:
        return move(connection, number)


@app.task(name="transfer", retry=Retry(max_attempts=50, initial_ms=10, max_ms=100))
async def transfer(number: int, method: str) -> int:
    run = current_execution()
    if method == "checkpoint":
        return await run.checkpoint("move", move_and_commit, number)
    return await run.transaction("move", partial(connect, number), move, number)
