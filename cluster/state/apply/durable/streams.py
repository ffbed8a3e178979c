"""Appends to the streams of an execution, and discards what a lease has left unfinished.

A checkpoint or a suspension keeps the items before it. The next lease removes all later ones,
because its run writes them again. If the execution ends first, they stay.
"""

from __future__ import annotations

from timeball.cluster.state.apply.durable import overdraft, room
from timeball.cluster.state.apply.durable.tables import table_of
from timeball.cluster.state.model.durable import Table
from timeball.cluster.state.model.records import Execution
from timeball.cluster.state.model.streams import STREAM_BYTES, Streams, chunk_bytes
from timeball.cluster.state.schema.durable import WriteStatus
from timeball.cluster.state.schema.results import Written
from timeball.cluster.state.schema.streams import MAX_BYTES, MAX_ITEMS, MAX_STREAMS, Append
from timeball.cluster.state.store import Store


def append(store: Store, execution: Execution, batch: Append) -> Written:
    """Apply an append of the open lease. After `NO_ROOM`, the caller must release that lease."""
    table = execution.table or Table()
    streams = table.streams or Streams()
    token, sequence = streams.last_append
    expected = sequence + 1 if token == execution.token else 1
    if batch.sequence != expected:
        return Written(WriteStatus.DUPLICATE if batch.sequence < expected else WriteStatus.INVALID)
    if batch.discard and table.streams is not None:
        size_before = streams.size
        streams.discard(frozenset(batch.discard).__contains__)
        _changed(store, execution, size_before - streams.size)
    new_names = {one.stream for one in batch.items} - streams.by_name.keys()
    size = STREAM_BYTES * len(new_names) + sum(map(chunk_bytes, batch.items))
    stored = sum(one.length for one in streams.by_name.values())
    if (
        len(streams.by_name) + len(new_names) > MAX_STREAMS
        or stored + sum(one.count for one in batch.items) > MAX_ITEMS
        or streams.size + size > MAX_BYTES
        or not table.fits(store.level, size)
    ):
        return Written(WriteStatus.STREAMS_FULL)
    if not room.take_room(store, execution, size):
        needed = size + discard_unkept(store, execution)  # the next run writes all of that
        return Written(WriteStatus.NO_ROOM, refusal=room.refuse(store, execution, needed, ""))
    table_of(store, execution).streams = streams
    charged = streams.size + size
    for items in batch.items:
        streams.append(items)
    streams.last_append = execution.token, batch.sequence
    _changed(store, execution, charged - streams.size)  # merged chunks take less
    return Written(WriteStatus.STORED)


def discard_unkept(store: Store, execution: Execution) -> int:
    """Remove the items that no checkpoint or suspension follows. Return the bytes freed."""
    streams = None if execution.table is None else execution.table.streams
    if streams is None:
        return 0
    freed = sum(chunk_bytes(x) for one in streams.by_name.values() for x in one.cut(one.kept))
    _changed(store, execution, freed)
    return freed


def _changed(store: Store, execution: Execution, freed: int) -> None:
    store.recharge(execution)
    overdraft.repay(store, execution, freed)
    store.events.streamed.append((execution.job.id, execution.nominal_ms))
