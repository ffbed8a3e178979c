"""Retention: finished records are removed by age, count and total size.

It runs as part of every entry, by log time and in small steps. Every node therefore removes the
same records at the same entry, and no entry stalls.

While the state takes more than half of its memory budget, each kind of record is also cut down to
its part of the budget. The parts add up to about that half, so they cannot keep new work out.
"""

# Compiled with mypyc.

from __future__ import annotations

from typing import Final

from timeball.cluster.state.model.records import Execution
from timeball.cluster.state.model.sizes import kept_bytes
from timeball.cluster.state.schema.limits import INSTRUCTION_KEPT_MS, TRIM_STEP
from timeball.cluster.state.store import Store
from timeball.cluster.state.store_records import EndedJob

RETENTION: Final = "retention"
"""The event reason for a dead execution that retention removed."""
_FINISHED_PART: Final = 16
_REQUESTS_PART: Final = 16
_CLAIMS_PART: Final = 32
_RECEIPTS_PART: Final = 32
_KEYS_PART: Final = 8
_DEAD_PART: Final = 8
"""Each kind may always keep the budget divided by this."""


def trim(store: Store) -> None:
    """Remove a bounded number of records of each kind that exceed a retention limit.

    The bound grows with the records that the entry touched, so retention keeps up at any rate.
    """
    settings = store.settings
    now_ms = store.log_time_ms
    steps = TRIM_STEP + len(store.touched)
    _trim_finished(store, steps)
    _trim_dead(store, steps)
    store.counters.keys_forgotten += store.keys.trim(now_ms, settings.idempotency_keys, steps)
    store.requests.trim(now_ms, settings.request_memory_ms, settings.request_memory, steps)
    store.claims.trim(now_ms, settings.claim_memory_ms, settings.claim_memory, steps)
    store.receipts.trim(now_ms, settings.request_memory_ms, settings.request_memory, steps)
    if store.instructions:
        _trim_instructions(store, steps)
    store.count_other_bytes()
    if store.memory.used > store.memory.retention_limit:
        _trim_to_budget(store, steps)


def allowed_bytes(store: Store, size: int, part: int) -> int:
    """Return how far a kind of record that takes `size` bytes must shrink for the budget."""
    memory = store.memory
    return max(memory.limit // part, size - (memory.used - memory.retention_limit))


def _trim_to_budget(store: Store, steps: int) -> None:
    """Remove what is missed least first. The archive keeps the executions."""
    memory = store.memory
    allowed = allowed_bytes(store, memory.finished, _FINISHED_PART)
    for _ in range(min(steps, len(store.finished))):
        if memory.finished <= allowed:
            break
        _drop(store, [store.finished.take()])
    store.claims.shrink(allowed_bytes(store, store.claims.size, _CLAIMS_PART), steps)
    store.count_other_bytes()
    store.receipts.shrink(allowed_bytes(store, store.receipts.size, _RECEIPTS_PART), steps)
    store.count_other_bytes()
    store.requests.shrink(allowed_bytes(store, store.requests.size, _REQUESTS_PART), steps)
    store.count_other_bytes()
    allowed = allowed_bytes(store, memory.dead, _DEAD_PART)
    for _ in range(min(steps, len(store.dead))):
        if memory.dead <= allowed:
            break
        store.purge_dead(next(iter(store.dead)), RETENTION)
    allowed = allowed_bytes(store, store.keys.size, _KEYS_PART)
    store.counters.keys_forgotten += store.keys.shrink(allowed, steps)
    store.count_other_bytes()


def _trim_finished(store: Store, steps: int) -> None:
    finished, settings = store.finished, store.settings
    newest_gone_ms = store.log_time_ms - settings.keep_finished_ms
    too_many = min(max(len(finished) - settings.keep_finished, 0), steps)
    _drop(store, finished.take_many(too_many))
    for _ in range(min(steps - too_many, len(finished))):
        if (
            store.finished_bytes <= settings.keep_finished_bytes
            and finished.oldest.finished_ms > newest_gone_ms
        ):
            return
        _drop(store, [finished.take()])


def _drop(store: Store, records: list[Execution | EndedJob]) -> None:
    for ended in records:
        store.finished_bytes -= kept_bytes(ended if isinstance(ended, Execution) else ended.job)
    for ended in records:
        if isinstance(ended, Execution):
            store.drop_execution(ended)
        else:
            store.memory.finished -= ended.job.size
            store.drop_job(ended.job)


def _trim_instructions(store: Store, steps: int) -> None:
    instructions = store.instructions
    newest_gone_ms = store.log_time_ms - INSTRUCTION_KEPT_MS
    for _ in range(min(steps, len(instructions))):
        worker = next(iter(instructions))
        if instructions[worker][1] > newest_gone_ms:
            return
        del instructions[worker]


def _trim_dead(store: Store, steps: int) -> None:
    dead, settings = store.dead, store.settings
    for _ in range(min(steps, len(dead))):
        if len(dead) <= settings.keep_dead and store.dead_bytes <= settings.keep_dead_bytes:
            return
        store.purge_dead(next(iter(dead)), RETENTION)
