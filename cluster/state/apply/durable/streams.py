"""Appends to the streams of an execution, and discards what a lease has left unfinished.

A checkpoint or a suspension keeps the items before it. The next lease removes all later ones,
because its run writes them again. If the execution ends first, they stay.

At a limit, the items from before a restart or snooze make way. If that is not enough, the new ones
are dropped. The API reports that to the worker, which decides whether the job fails.

A parent has a copy of each stream that a child shares with it, among its own items. While the
parent waits for the child, the entry that changes such a stream changes the copy too.

The child's lease fences both. After a discard, the two are compared, which needs no further state.

A streaming function cannot suspend, so it may exceed its queue's limit with its items and its
value. The excess is bounded, stays within the budget, and is no debt, so the argument in
`overdraft` holds. The leader holds back further jobs of that task meanwhile.

Beyond that, an append waits with its lease. One writer holds the overdraft, and so can end and make
room. If the holder needs the slot of a writer that waits, the leader lets that writer through.
"""

from collections.abc import Collection, Sequence
from typing import Final

from timeball.cluster.state.apply import budget
from timeball.cluster.state.apply.durable import backpressure, overdraft
from timeball.cluster.state.apply.durable.tables import table_of, warn
from timeball.cluster.state.model.durable import ExecutionTable
from timeball.cluster.state.model.records import Execution
from timeball.cluster.state.model.streams import STREAM_BYTES, Stream, Streams, chunk_bytes
from timeball.cluster.state.model.transitions import TERMINAL
from timeball.cluster.state.schema import feature_levels
from timeball.cluster.state.schema.durable import WriteStatus
from timeball.cluster.state.schema.results import ChangeStatus, Written
from timeball.cluster.state.schema.streams import MAX_BYTES, MAX_ITEMS, MAX_STREAMS, Append, Items
from timeball.cluster.state.store import Store

_FULL: Final = (
    "its streams have reached a limit (100 streams, with 100,000 items and 8 MiB in total, or the"
    " cluster's memory), so later items are dropped; write fewer items, restart, or continue in"
    " another job"
)


def append(store: Store, execution: Execution, batch: Append) -> Written:
    """Apply an append of the open lease. `NO_ROOM` leaves its number unused."""
    streams = _streams_of(execution) or Streams()
    # Items have no names, so the lease numbers its batches. A repeat must not add them twice.
    token, sequence = streams.last_append
    expected = sequence + 1 if token == execution.token else 1
    if batch.sequence != expected:
        return Written(WriteStatus.DUPLICATE if batch.sequence < expected else WriteStatus.INVALID)
    _stop_sharing(store, execution, batch.discard)
    was_cut = _discard(store, execution, batch.discard)
    was_cut |= _make_way(store, execution, streams, batch.items)
    if store.level >= feature_levels.UNINTERRUPTED_STREAMS:
        may_wait = _may_wait(store, execution, batch)
        has_room = _take_room(store, execution, streams, batch.items, may_wait=may_wait)
        # No wait would lift the limits of an execution's streams.
        if may_wait and not has_room and _fits(store, execution, streams, batch.items):
            if was_cut:
                _pass_on(store, execution, None)
            size = _added_bytes(streams, batch.items)
            backpressure.note_overshoot(store, execution, streams.size + size)
            backpressure.note_refusal(store, execution, size)
            refusal = budget.refusal(store, execution.job.queue, 0, size)
            return Written(WriteStatus.NO_ROOM, refusal=refusal or ChangeStatus.NO_MEMORY)
        added = _add(store, execution, streams, batch.items, has_room)
        # The size is that of all its streams, as an estimate for the task's other executions.
        backpressure.note_overshoot(store, execution, streams.size)
    else:
        fits = _fits(store, execution, streams, batch.items)
        size = _added_bytes(streams, batch.items) if fits else 0
        if not backpressure.take_room(store, execution, size):
            needed = size + discard_unkept(store, execution)  # the next run writes all of that
            return Written(
                WriteStatus.NO_ROOM, refusal=backpressure.refuse(store, execution, needed, "")
            )
        added = _add(store, execution, streams, batch.items, fits)
    streams.last_append = execution.token, batch.sequence
    _pass_on(store, execution, None if was_cut else added)
    return Written(WriteStatus.STORED)


def _streams_of(execution: Execution) -> Streams | None:
    return None if execution.table is None else execution.table.streams


def _make_way(store: Store, execution: Execution, streams: Streams, items: Sequence[Items]) -> bool:
    """Remove the items without a source if these need their place. Return whether any are gone."""
    # A restart or a snooze clears the source of the items before it, so "" selects those.
    is_needed = not (streams.is_full or _fits(store, execution, streams, items))
    return is_needed and _discard(store, execution, [""])


def _may_wait(store: Store, execution: Execution, batch: Append) -> bool:
    is_stopping = execution.cancel_requested and not execution.cleans_up
    return batch.may_wait and not is_stopping and store.level >= feature_levels.WAITING_STREAMS


def _take_room(
    store: Store,
    execution: Execution,
    streams: Streams,
    items: Sequence[Items],
    *,
    may_wait: bool = False,
) -> bool:
    """Return whether the items have room. The caller then stores them."""
    size = _added_bytes(streams, items)
    fits = _fits(store, execution, streams, items)
    if fits and size and not backpressure.overshoot(store, execution, size, may_wait):
        fits = backpressure.take_room(store, execution, size)
    return fits


def _add(
    store: Store, execution: Execution, streams: Streams, items: Sequence[Items], fits: bool
) -> Sequence[Items]:
    """Store the items and return them, or drop these and all later ones."""
    added = items if fits else ()
    table_of(store, execution).streams = streams
    charged = streams.size + _added_bytes(streams, added)
    for one in added:
        streams.append(one)
    # A later batch that fits would otherwise leave a gap in the stream.
    streams.is_full = not fits
    _changed(store, execution, charged - streams.size)  # merged chunks take less
    if not fits and store.level >= feature_levels.STREAM_DEBTS:  # also in a full queue
        table_of(store, execution).warn(_FULL)
        store.recharge(execution)
    elif not fits:
        warn(store, execution, _FULL)
    return added


def _added_bytes(streams: Streams, items: Sequence[Items]) -> int:
    new_names = {one.stream for one in items} - streams.by_name.keys()
    return STREAM_BYTES * len(new_names) + sum(map(chunk_bytes, items))


def _fits(store: Store, execution: Execution, streams: Streams, items: Sequence[Items]) -> bool:
    return not streams.is_full and within_limits(store.level, execution, streams, items)


def within_limits(
    level: int, execution: Execution, streams: Streams, items: Sequence[Items]
) -> bool:
    """Return whether an execution may have these items too, if the cluster has the memory."""
    size = _added_bytes(streams, items)
    stored = sum(x.length for x in streams.by_name.values())
    return (
        len({one.stream for one in items}.union(streams.by_name)) <= MAX_STREAMS
        and stored + sum(one.count for one in items) <= MAX_ITEMS
        and streams.size + size <= MAX_BYTES
        and (execution.table or ExecutionTable()).fits(level, size)
    )


def _discard(store: Store, execution: Execution, sources: Collection[str]) -> bool:
    """Return whether these sources had any items."""
    if not sources or (streams := _streams_of(execution)) is None:
        return False
    size_before = streams.size
    streams.discard(frozenset(sources).__contains__)
    _changed(store, execution, size_before - streams.size)
    return streams.size < size_before


def discard_unkept(store: Store, execution: Execution) -> int:
    """Remove the lease's items that no checkpoint or suspension follows. Return the bytes freed."""
    table = execution.table
    if table is None or (streams := table.streams) is None:
        return 0

    def is_of_lease(source: str) -> bool:
        # The items of a child stay, because the child does not write them again for its parent's
        # next lease.
        call = table.checkpoints.get(source)
        return call is None or call.child is None or store.level < feature_levels.SHARED_STREAMS

    # The next run writes the dropped items again, unless they were a child's.
    streams.is_full = streams.stays_full
    size_before = streams.size
    for stream in streams.by_name.values():
        stream.discard(is_of_lease, stream.kept)
    freed = size_before - streams.size
    _changed(store, execution, freed)
    if freed:
        _pass_on(store, execution, None)
    return freed


def _changed(store: Store, execution: Execution, freed: int) -> None:
    store.recharge(execution)
    overdraft.repay(store, execution, freed)
    # This wakes the requests that follow the streams.
    store.events.streamed.append((execution.job.id, execution.nominal_ms))


# --- the copies in parents ---------------------------------------------------------------------


def discard_calls(store: Store, parent: Execution, names: Collection[str]) -> None:
    """Remove the items of children whose calls have failed or were dropped."""
    is_open = store.level >= feature_levels.SHARED_STREAMS and parent.state not in TERMINAL
    if is_open and _discard(store, parent, names):
        _pass_on(store, parent, None)


def catch_up(store: Store, parent: Execution, child: Execution) -> None:
    """Update the copies of a child's streams, which have not changed while its parent was dead."""
    if _shares(child):
        _pass_on(store, parent, _copy(store, parent, child, None))


def _shares(execution: Execution) -> bool:
    return (streams := _streams_of(execution)) is not None and bool(streams.shared)


def _stop_sharing(store: Store, parent: Execution, sources: Collection[str]) -> None:
    """A task that discards the items of a call no longer waits for that child."""
    children = {} if parent.table is None else parent.table.children
    for job_id in (children[source] for source in sources if source in children):
        job = store.jobs.get(job_id)
        if job is None:
            continue
        for child in store.executions_of(job):
            if (streams := _streams_of(child)) is not None and streams.shared:
                store.will_change(child)
                streams.shared = ()
                store.recharge(child)


def _pass_on(store: Store, child: Execution, added: Sequence[Items] | None) -> None:
    """Copy a change to the ancestors that share it. Without `added`, compare the streams."""
    while _shares(child) and (parent := overdraft.parent_of(store, child)) is not None:
        added = _copy(store, parent, child, added)
        child = parent


def _copy(
    store: Store, parent: Execution, child: Execution, added: Sequence[Items] | None
) -> Sequence[Items] | None:
    """Return the items that the parent has gained; None if it may also have lost some."""
    table = child.table
    assert table is not None
    assert table.parent is not None
    assert table.streams is not None
    store.will_change(parent)
    source = table.parent.checkpoint
    original = table.streams
    if added is None:
        items = _align(store, parent, source, original)
    else:
        names = dict(original.shared)
        shared = (one for one in added if one.stream in names)
        items = [Items(names[one.stream], source, one.count, one.data) for one in shared]
    if not (items or original.is_full):
        return None if added is None else ()
    streams = _streams_of(parent) or Streams()
    was_cut = _make_way(store, parent, streams, items)
    stored = _add(store, parent, streams, items, _take_room(store, parent, streams, items))
    if original.is_full or not stored:  # no run of the parent writes the dropped items again
        streams.is_full = streams.stays_full = True
    return None if added is None or was_cut else stored


def _align(store: Store, parent: Execution, source: str, original: Streams) -> list[Items]:
    """Remove the copies of items that the child has discarded. Return those that are missing."""
    streams = _streams_of(parent) or Streams()
    missing = []
    size_before = streams.size
    for own_name, name in original.shared:
        chunks = original.by_name.get(own_name, Stream()).chunks
        rest = streams.by_name.get(name, Stream()).align(source, chunks)
        missing += [Items(name, source, count, data) for count, data in rest]
    _changed(store, parent, size_before - streams.size)
    return missing
