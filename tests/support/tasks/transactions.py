"""A task with a `run.transaction`, and a fault between such a commit and its checkpoint."""

import sqlite3
from functools import partial

from timeball.client import current_execution, task
from timeball.client.durable.record.table import CheckpointTable


def lose_checkpoint(monkeypatch, name):
    """End each first attempt just before it stores this checkpoint, as a crash would."""
    write = CheckpointTable.write

    async def failing(table, call, *args):
        if call.name == name and table._context.attempt == 1:
            table._decision.fail(ConnectionError("the worker has died"))
        return await write(table, call, *args)

    monkeypatch.setattr(CheckpointTable, "write", failing)


@task(run_in="process")
def book_in_process(path: str) -> None:
    def book(connection) -> None:
        connection.execute("INSERT INTO ledger VALUES (5)")

    current_execution().sync.transaction("book", partial(sqlite3.connect, path), book)
