"""Erases finished records from memory, and lists them for the archives (decision 0054).

A record is deleted as retention would delete it, so all that refers to it copes in the same way.
What prevents a second run stays: request ids, receipts, a schedule's history, and the hashes of
idempotency keys and of message ids.
"""

from collections.abc import Iterable
from typing import Final

from msgspec.structs import replace

from timeball.cluster.state.apply import retention
from timeball.cluster.state.apply.dead_letters import purge_absent, purge_dead
from timeball.cluster.state.apply.workflows.lifecycle import begin_drop
from timeball.cluster.state.hooks import Feature, Section
from timeball.cluster.state.model.records import Execution, ExecutionState
from timeball.cluster.state.model.redaction import redact_calls
from timeball.cluster.state.model.sizes import kept_bytes
from timeball.cluster.state.model.transitions import TERMINAL
from timeball.cluster.state.model.workflows import WorkflowState
from timeball.cluster.state.schema import bulk, feature_levels
from timeball.cluster.state.schema.erasures import CALL, MESSAGE, RECORD, WHOLE, ErasedItem, Erasure
from timeball.cluster.state.schema.operations import Erase, PurgeDead, RaiseBarrier
from timeball.cluster.state.store import EndedJob, Store

_PART: Final = 32
_MAX_BYTES: Final = 32 * 1024 * 1024
"""The list of erasures takes at most this much, and at most the budget divided by `_PART`."""
_DEAD: Final = ExecutionState.DEAD


def erase(store: Store, operation: Erase) -> list[bool]:
    """Erase each record, unless it or what it belongs to is unfinished."""
    # An earlier operation of this entry may have reopened an execution that is still listed.
    retention.settle_finished(store)
    results = [_fits(item) and not _is_in_use(store, item) for item in operation.executions]
    items = list(
        dict.fromkeys(x for x, ok in zip(operation.executions, results, strict=True) if ok)
    )
    if not items:
        return results
    # A workflow has the arguments and results of its steps, so it goes with any of them.
    records = dict.fromkeys([(item.workflow, WHOLE) for item in items if item.workflow])
    records |= dict.fromkeys([(item.job, item.nominal_ms) for item in items])
    _delete(store, items)
    for record_id, _ in records:
        if (workflow := store.workflows.get(record_id)) is not None:
            begin_drop(store, workflow)
    _hash_keys(store, [*(record_id for record_id, _ in records), *operation.merged_keys])
    # A parent has a copy of its child's outcome. It loses only that, as it may serve other people.
    calls = [(*x.parent, x.job) for x in items if x.parent is not None and x.parent not in records]
    _redact_parents(store, calls)
    # A filter may hold the erased data, and only ids are known here, so all are masked. A running
    # action still needs its filter.
    for action in store.bulk_actions:  # such as the one that has cancelled these jobs
        if action.state != bulk.RUNNING:
            store.bulk_actions.put(replace(action, request=action.request.masked()))
    erasure = Erasure(
        store.applied_index,
        b"".join([RECORD.pack(*record) for record in records]),
        b"".join([CALL.pack(*call) for call in calls]),
        b"".join([MESSAGE.pack(one, x.job, x.nominal_ms) for x in items for one in x.messages]),
    )
    store.erasures.add(erasure)
    # Each archive learns from this list what to delete, also from a snapshot after it was down. The
    # oldest may be forgotten, because archives also pass the ids to their peers.
    store.erasures.shrink(min(store.memory.limit // _PART, _MAX_BYTES))
    return results


def _fits(item: ErasedItem) -> bool:
    """MessagePack also has unsigned 64-bit numbers, which no record has and no list can hold."""
    numbers = (item.job, item.nominal_ms, item.workflow, *(item.parent or ()), *item.messages)
    return max(numbers) < 2**63


def _execution_of(store: Store, item: ErasedItem) -> Execution | None:
    """A one-shot job is found by its id alone, as it is in the archive."""
    job = store.jobs.get(item.job)
    if job is not None and isinstance(job.executions, Execution):
        return job.executions
    return store.execution(item.job, item.nominal_ms)


def _is_in_use(store: Store, item: ErasedItem) -> bool:
    # An unfinished parent needs its copy of the child's outcome to replay.
    parent = None if item.parent is None else store.execution(*item.parent)
    if any(x is not None and x.state not in TERMINAL for x in (_execution_of(store, item), parent)):
        return True
    if (workflow := store.workflows.get(item.workflow or item.job)) is not None:
        is_running = workflow.state is WorkflowState.RUNNING
        return is_running or retention.is_awaited_by_run(store, workflow)
    job = store.jobs.get(item.job)
    recurrence = None if job is None or item.nominal_ms != WHOLE else job.recurrence
    return recurrence is not None and (not recurrence.ended or bool(recurrence.live))


def _delete(store: Store, items: list[ErasedItem]) -> None:
    """An ended schedule that has executions leaves memory with the last of them."""
    schedules = {item.job for item in items if item.nominal_ms == WHOLE}
    for job_id in schedules:
        store.ended_schedules.forget_job(job_id)
    finished: dict[Execution | EndedJob, None] = {}
    for item in items:
        execution = _execution_of(store, item)
        if execution is not None and execution.state is not _DEAD:
            finished[execution] = None
        elif execution is not None:
            purge_dead(store, PurgeDead([(item.job, execution.nominal_ms, 0)]))
        elif item.dead_in:
            # The letter is only in the archives. A replay in flight must read it again.
            purge_absent(store, item.dead_in, item.job, item.nominal_ms, token=0)
    if any(map(store.jobs.get, schedules)):
        for ended in store.finished:
            if isinstance(ended, EndedJob) and ended.job.id in schedules:
                finished[ended] = None
    retention.delete_finished(store, list(finished))


def _hash_keys(store: Store, ids: Iterable[int]) -> None:
    for key_id in ids:
        if store.jobs.get(key_id) is None and (key := store.keys.with_id(key_id)) is not None:
            if store.dump is not None:
                store.dump.keep_key(key)
            store.keys.replace_by_hash(key)


def _redact_parents(store: Store, calls: list[tuple[int, int, int]]) -> None:
    children: dict[tuple[int, int], set[int]] = {}
    for job_id, nominal_ms, child_id in calls:
        children.setdefault((job_id, nominal_ms), set()).add(child_id)
    for identity, erased in children.items():
        if (parent := store.execution_to_change(*identity)) is not None:
            size_before = kept_bytes(parent)
            redact_calls(parent, erased)
            if parent.state is _DEAD:
                store.dead_bytes += kept_bytes(parent) - size_before
            else:
                store.finished_bytes += kept_bytes(parent) - size_before
            store.recharge(parent)


def _load(store: Store, erasure: Erasure) -> str | None:
    lists = ((erasure.records, RECORD), (erasure.calls, CALL), (erasure.messages, MESSAGE))
    is_next = store.erasures.index < erasure.index <= store.applied_index
    if not is_next or any(len(packed) % item.size for packed, item in lists):
        return f"the erasure of entry {erasure.index} is invalid or out of order"
    store.erasures.add(erasure)
    # The flag is not stored, and without it no lookup would find the hashed keys.
    store.keys.has_hashes = True
    return None


def _raise_barrier(store: Store, _: RaiseBarrier) -> None:
    # Another job may be about to refer to a stored value that an erase deletes. The leader refuses
    # references that were checked before this index.
    store.erasures.barrier = store.applied_index


def _barriers(store: Store) -> list[int]:
    return [store.erasures.barrier] if store.erasures.barrier else []


def _load_barrier(store: Store, index: int) -> str | None:
    store.erasures.barrier = index
    return None if 0 < index <= store.applied_index else "the store's barrier is out of range"


FEATURE: Feature = Feature(
    rules={Erase: erase, RaiseBarrier: _raise_barrier},
    sections=(
        Section(52, feature_levels.ERASURES, Erasure, lambda store: iter(store.erasures), _load),
        Section(53, feature_levels.ERASURES, int, _barriers, _load_barrier),
    ),
)
