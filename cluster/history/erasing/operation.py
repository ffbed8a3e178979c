"""Builds the operation that erases records, with what the state cannot read from the archive."""

from timeball.client.messages import RANDOM_ID_PREFIX
from timeball.cluster.history.erasing.records import Identity, Record, find_all
from timeball.cluster.services.scope import ScopedCall
from timeball.cluster.state.indexes.idempotency_keys import MergedKey
from timeball.cluster.state.model.records import ExecutionState
from timeball.cluster.state.schema.erasures import ErasedItem, message_digest
from timeball.cluster.state.schema.operations import Erase


async def erase_operation(call: ScopedCall, named: list[Identity]) -> Erase:
    """Return the operation. It also names unknown records, which another node may have."""
    # Each archive learns the ids from the state, so one that the leader lacks is erased too.
    items = {one: ErasedItem(*one) for one in named}
    debounced = set()
    async for identity, record in find_all(call, named):
        items[identity] = _item_of(record)
        if record.execution.job.options.debounce is not None:
            debounced.add(identity[0])
    # These keys may hold personal data too, so the state hashes them. Finding them takes a scan of
    # all keys, which only a debounced job needs.
    merged = await _merged_keys(call, debounced) if debounced else []
    return Erase(list(items.values()), merged)


def _item_of(record: Record) -> ErasedItem:
    execution = record.execution
    job = execution.job
    table = execution.table
    link = None if table is None else table.parent
    # A sender may repeat a message to the job's key, so its id stays as a hash (decision 0054). A
    # random id is repeated only within one call.
    message_ids = table.message_ids if table is not None and job.idempotency_key else []
    # The state needs the parent to remove the call's outcome there, and `dead_in` to count a letter
    # that has left memory as purged.
    return ErasedItem(
        job=job.id,
        nominal_ms=execution.nominal_ms,
        parent=None if link is None else (link.job, link.nominal_ms),
        workflow=record.workflow,
        dead_in=job.queue if execution.state is ExecutionState.DEAD else "",
        messages=tuple(
            message_digest(job.queue, job.idempotency_key, one)
            for one in message_ids
            if not one.startswith(RANDOM_ID_PREFIX)
        ),
    )


async def _merged_keys(call: ScopedCall, jobs: set[int]) -> list[int]:
    """Return the ids of the idempotency keys of the submits that were merged into these jobs."""
    time_slice = call.services.time_slice
    found = []
    await time_slice.begin()
    for key in call.services.state.keys:
        if isinstance(key, MergedKey) and key.covering_job() in jobs:
            found.append(key.job)
        if time_slice.clock() >= time_slice.ends_s:
            await time_slice.yield_now()
    return found
