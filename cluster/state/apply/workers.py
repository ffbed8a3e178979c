"""Instructions for workers (stop claiming, or exit), and the queues and stores they have used.

A worker is identified only by the name that it claims with. An instruction is removed
`limits.INSTRUCTION_KEPT_MS` of log time after it was last given, so workers that exited long ago
leave nothing behind.
"""

# Compiled with mypyc.

from __future__ import annotations

from timeball.cluster.state.schema import bounds
from timeball.cluster.state.schema.declarations import MAX_STORE_USES
from timeball.cluster.state.schema.operations import (
    INSTRUCTIONS,
    InstructWorker,
    ResetStores,
    ServeQueues,
    UseStores,
)
from timeball.cluster.state.schema.results import ChangeStatus
from timeball.cluster.state.store import Store


def instruct_worker(store: Store, operation: InstructWorker) -> ChangeStatus:
    """Set or clear a worker's instruction."""
    name, instructions = operation.worker, store.instructions
    if not operation.instruction:
        if instructions.pop(name, None) is None:
            return ChangeStatus.UNCHANGED
    elif not is_valid_instruction(name, operation.instruction):
        return ChangeStatus.INVALID
    elif name not in instructions and len(instructions) >= bounds.max_instructions(store.level):
        return ChangeStatus.FULL
    else:
        instructions.pop(name, None)  # the latest comes last
        instructions[name] = (operation.instruction, store.log_time_ms)
    store.instructed.append(name)
    return ChangeStatus.CHANGED


def is_valid_instruction(worker: str, instruction: str) -> bool:
    """Check a worker name and an instruction."""
    return 0 < len(worker) <= bounds.MAX_WORKER_CHARS and instruction in INSTRUCTIONS


def serve_queues(store: Store, operation: ServeQueues) -> None:
    """Remember queues for good, until the limit is reached."""
    for queue in operation.queues:
        if len(store.served) < bounds.MAX_SERVED_QUEUES and len(queue) <= bounds.MAX_QUEUE_CHARS:
            store.served[queue] = None


def use_stores(store: Store, operation: UseStores) -> None:
    """The first store of an app and queue stays, until the limit is reached."""
    for use in operation.uses:
        if len(store.store_uses) < MAX_STORE_USES and use.is_valid():
            store.store_uses.setdefault((use.queue, use.app), use)


def reset_stores(store: Store, _: ResetStores) -> ChangeStatus:
    """Forget all stores."""
    status = ChangeStatus.CHANGED if store.store_uses else ChangeStatus.UNCHANGED
    store.store_uses.clear()
    return status
