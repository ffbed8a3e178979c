"""Retention: finished records are removed by age, count and total size.

It runs as part of every entry, by log time and in small steps. Every node therefore removes the
same records at the same entry, and no entry stalls.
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
