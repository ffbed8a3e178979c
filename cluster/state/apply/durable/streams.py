"""Appends to the streams of an execution, and discards what a lease has left unfinished.

A checkpoint or a suspension keeps the items before it. The next lease removes all later ones,
because its run writes them again. If the execution ends first, they stay.

A limit never fails an execution. The items from before a restart or snooze make way, and if that is
not enough, the new ones are dropped.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from timeball.cluster.state.apply.durable import overdraft, room
from timeball.cluster.state.apply.durable.tables import table_of, warn
from timeball.cluster.state.model.durable import ExecutionTable
from timeball.cluster.state.model.records import Execution
from timeball.cluster.state.model.streams import STREAM_BYTES, Streams, chunk_bytes
from timeball.cluster.state.schema.durable import WriteStatus
from timeball.cluster.state.schema.results import Written
from timeball.cluster.state.schema.streams import MAX_BYTES, MAX_ITEMS, MAX_STREAMS, Append
from timeball.cluster.state.store import Store

_FULL: Final = (
    "its streams have reached a limit (100 streams, with 100,000 items and 8 MiB in total), so"
    " later items are dropped; write fewer items, restart, or continue in another job"
)


def append(store: Store, execution: Execution, batch: Append) -> Written:
    """Apply an append of the open lease. After `NO_ROOM`, the caller must release that lease."""
    table = execution.table or ExecutionTable()
    streams = table.streams or Streams()
    token, sequence = streams.last_append
    expected = sequence + 1 if token == execution.token else 1
    if batch.sequence != expected:
        return Written(WriteStatus.DUPLICATE if batch.sequence < expected else WriteStatus.INVALID)
    _discard(store, execution, batch.discard)
    if not (streams.is_full or _fits(store, table, streams, batch)):
        _discard(store, execution, [""])
    is_full = streams.is_full or not _fits(store, table, streams, batch)
    size = 0 if is_full else _added_bytes(streams, batch)
    if not room.take_room(store, execution, size):
        needed = size + discard_unkept(store, execution)  # the next run writes all of that
        return Written(WriteStatus.NO_ROOM, refusal=room.refuse(store, execution, needed, ""))
    table_of(store, execution).streams = streams
    charged = streams.size + size
    for items in () if is_full else batch.items:
        streams.append(items)
    streams.last_append, streams.is_full = (execution.token, batch.sequence), is_full
    _changed(store, execution, charged - streams.size)  # merged chunks take less
    if is_full:
        warn(store, execution, _FULL)
    return Written(WriteStatus.STORED)


def _added_bytes(streams: Streams, batch: Append) -> int:
    new_names = {one.stream for one in batch.items} - streams.by_name.keys()
    return STREAM_BYTES * len(new_names) + sum(map(chunk_bytes, batch.items))


def _fits(store: Store, table: ExecutionTable, streams: Streams, batch: Append) -> bool:
    size, stored = _added_bytes(streams, batch), sum(x.length for x in streams.by_name.values())
    return (
        len({one.stream for one in batch.items}.union(streams.by_name)) <= MAX_STREAMS
        and stored + sum(one.count for one in batch.items) <= MAX_ITEMS
        and streams.size + size <= MAX_BYTES
        and table.fits(store.level, size)
    )


def _discard(store: Store, execution: Execution, sources: Collection[str]) -> None:
    streams = None if execution.table is None else execution.table.streams
    if sources and streams is not None:
        size_before = streams.size
        streams.discard(frozenset(sources).__contains__)
        _changed(store, execution, size_before - streams.size)


def discard_unkept(store: Store, execution: Execution) -> int:
    """Remove the items that no checkpoint or suspension follows. Return the bytes freed."""
    streams = None if execution.table is None else execution.table.streams
    if streams is None:
        return 0
    streams.is_full = streams.stays_full
    freed = sum(chunk_bytes(x) for one in streams.by_name.values() for x in one.cut(one.kept))
    _changed(store, execution, freed)
    return freed


def _changed(store: Store, execution: Execution, freed: int) -> None:
    store.recharge(execution)
    overdraft.repay(store, execution, freed)
    store.events.streamed.append((execution.job.id, execution.nominal_ms))
