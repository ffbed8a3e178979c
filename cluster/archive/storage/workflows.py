"""The index of ended workflows: a copy of each one's latest `WORKFLOW` row, by id."""

import sqlite3
from collections.abc import Sequence

import msgspec

from timeball.cluster.archive.commands import Found, ListWorkflows
from timeball.cluster.archive.rows import USES, Row, encode

MAX_SCANNED = 5_000
_INDEX_BYTES = 100
_decode = msgspec.msgpack.Decoder(Row).decode


def add(db: sqlite3.Connection, block_id: int, rows: Sequence[Row]) -> int:
    """Index the `WORKFLOW` rows of a block, and return about how many bytes that takes."""
    values = [
        # In such a row, `job` is the workflow's id, `task` its name, `reason` its state, and
        # `nominal_ms` the job that started it.
        (row.job, row.position, block_id, row.task, row.reason, row.nominal_ms, encode(row))
        for row in rows
    ]
    db.executemany(
        # A retried workflow ends again. Its older row may be stored later, and must not win.
        "INSERT INTO workflows VALUES (?, ?, ?, ?, ?, ?, ?) ON CONFLICT (id) DO UPDATE SET"
        " position = excluded.position, block = excluded.block, state = excluded.state,"
        " summary = excluded.summary WHERE excluded.position >= position",
        values,
    )
    return sum([_INDEX_BYTES + len(value[-1]) for value in values])


def queues_if_failed(db: sqlite3.Connection, workflow_id: int) -> list[str]:
    """Return the queues of a workflow whose latest end is a failure; none for any other."""
    sql = "SELECT summary FROM workflows WHERE id = ? AND state = 'failed'"
    found = db.execute(sql, (workflow_id,)).fetchone()
    if found is None:
        return []
    return [label.removeprefix(USES) for label in _decode(found[0]).labels]


def find(db: sqlite3.Connection, command: ListWorkflows) -> Found:
    """List matching workflows by descending id."""
    wanted = command.wanted
    given = {"id": wanted.id, "job": wanted.job, "name": wanted.name, "state": wanted.state}
    equal = {column: value for column, value in given.items() if value is not None}
    # Only the first condition, the most selective, is in SQL, so the scan has a known length.
    first = next(iter(equal), None)
    rows = db.execute(
        "SELECT summary, last_ms FROM workflows CROSS JOIN blocks ON blocks.id = block"
        f" WHERE workflows.id < ? {'' if first is None else f'AND workflows.{first} = ?'}"
        " ORDER BY workflows.id DESC",
        (command.below, *([] if first is None else [equal[first]])),
    )
    found: list[Row] = []
    last = 0
    for scanned, (summary, last_ms) in enumerate(rows):
        if len(found) == command.limit or scanned == MAX_SCANNED:
            # The cursor is the last workflow scanned, so a page without matches still advances.
            return Found(found, last)
        row = _decode(summary)
        last = row.job
        if (
            wanted.name in (None, row.task)
            and wanted.state in (None, row.reason)
            and wanted.job in (None, row.nominal_ms)
            # `row.queue` is set only if all steps share it, but each queue has a label.
            and (wanted.queue is None or USES + wanted.queue in row.labels)
        ):
            row.finished_ms = min(row.finished_ms, last_ms)  # log time may have been set back
            found.append(row)
    return Found(found)
