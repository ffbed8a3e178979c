"""A fault between the commit of a `run.transaction` and its checkpoint."""

from timeball.client.durable.record.table import CheckpointTable


def lose_checkpoint(monkeypatch, name):
    """End each first attempt just before it stores this checkpoint, as a crash would."""
    write = CheckpointTable.write

    async def failing(table, call, *args):
        if call.name == name and table._context.attempt == 1:
            table._decision.fail(ConnectionError("the worker has died"))
        return await write(table, call, *args)

    monkeypatch.setattr(CheckpointTable, "write", failing)
