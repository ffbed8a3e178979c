"""Finds the unfinished executions that have copied the outcome of a job which is to be erased.

A replay needs such a copy, so it stays. It comes from a read such as `result()`, or a `wait_for`.
What a checkpoint's function has read is not recorded.
"""

import zlib
from collections.abc import AsyncIterator, Collection
from typing import Final

import msgspec

from timeball.client.messages import learned
from timeball.client.messages.internal_records import LEARNED
from timeball.cluster.services.scope import ScopedCall
from timeball.cluster.state.model.records import Execution
from timeball.cluster.state.schema.durable import Checkpoint
from timeball.cluster.wire.ids import encode_execution_id

_PAGE: Final = 250


async def readers_of(
    call: ScopedCall, ids: Collection[str], one_shots: Collection[str]
) -> AsyncIterator[Execution]:
    """Yield those that have a copy from `ids`, or from a job in `one_shots` by any id."""
    async for execution in _unfinished(call):
        # The list is a copy, because the run may store checkpoints while this yields to the loop.
        for checkpoint in list(execution.table.checkpoints.values()) if execution.table else ():
            await call.services.time_slice.begin()
            # A one-time job may be named by its job id alone, or with an earlier nominal time.
            if any(x in ids or x.partition("-")[0] in one_shots for x in _sources_of(checkpoint)):
                yield execution
                break


async def _unfinished(call: ScopedCall) -> AsyncIterator[Execution]:
    """Yield the unfinished executions that have a table."""
    state = call.services.state
    start = 0
    # Packed jobs have none, and one request could not walk millions of them.
    while jobs := state.job_objects(start, _PAGE):
        for execution in [one for job in jobs for one in state.executions_of(job)]:
            # A reader does not hold the erase back: it may be waiting for the job to be gone.
            if execution.table is not None and not execution.finished_ms:
                yield execution
        if len(jobs) < _PAGE:
            return
        start = jobs[-1].id + 1
        await call.services.time_slice.begin()


def _sources_of(checkpoint: Checkpoint) -> Collection[str]:
    """Return the ids of the jobs and workflows that a checkpoint has values of."""
    # A wait that is still pending has copied nothing.
    if not (checkpoint.value or checkpoint.error):
        return ()
    if source := checkpoint.awaited:
        return [encode_execution_id(str(source.job), source.nominal_ms)]
    if not checkpoint.name.startswith(LEARNED):
        return ()
    try:
        text = msgspec.msgpack.decode(checkpoint.value, type=str)
        return learned.copied_ids(learned.unpacked(text))
    except ValueError, zlib.error:  # it closes the log, or is in an object store
        return ()
