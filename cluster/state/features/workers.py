"""Workers: their instructions, profiles and draining versions, and the queues and stores used.

A worker is identified only by the name that it claims with. An instruction is removed
`bounds.INSTRUCTION_KEPT_MS` of log time after it was last given, so workers that exited long ago
leave nothing behind.
"""

from timeball.cluster.state.apply.durable.pins import is_version
from timeball.cluster.state.hooks import Feature, Section
from timeball.cluster.state.schema import bounds, feature_levels
from timeball.cluster.state.schema.declarations import MAX_STORE_USES, StoreUse
from timeball.cluster.state.schema.operations import (
    INSTRUCTIONS,
    DrainVersion,
    InstructWorker,
    RecordProfiles,
    ResetStores,
    ServeQueues,
    UseStores,
)
from timeball.cluster.state.schema.results import ChangeStatus
from timeball.cluster.state.schema.worker_profiles import WorkerProfile
from timeball.cluster.state.snapshot.format import InstructedRecord
from timeball.cluster.state.store import Store


def instruct_worker(store: Store, operation: InstructWorker) -> ChangeStatus:
    """Set or clear a worker's instruction."""
    name = operation.worker
    instructions = store.instructions
    if not operation.instruction:
        if instructions.pop(name, None) is None:
            return ChangeStatus.UNCHANGED
    elif not is_valid_instruction(name, operation.instruction):
        return ChangeStatus.INVALID
    elif name not in instructions and len(instructions) >= bounds.max_instructions(store.level):
        return ChangeStatus.FULL
    else:
        # Retention removes instructions from the front, and stops at the first that is not too old.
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


def record_profiles(store: Store, operation: RecordProfiles) -> None:
    """Store what workers can run. The leader chooses which profiles make room."""
    # The leader reloads which workers can run what when this count changes.
    store.roster_changes += 1
    for key in operation.dropped:
        store.worker_profiles.discard(key)
    for profile in operation.added:
        store.worker_profiles.put(profile)


def use_stores(store: Store, operation: UseStores) -> None:
    """The first store of an app and queue stays, until the limit is reached."""
    for use in operation.uses:
        if len(store.store_uses) < MAX_STORE_USES and use.is_valid():
            # A worker with another store could not read the large values that this one has stored.
            store.store_uses.setdefault((use.queue, use.app), use)


def reset_stores(store: Store, _: ResetStores) -> ChangeStatus:
    """Forget all stores."""
    status = ChangeStatus.CHANGED if store.store_uses else ChangeStatus.UNCHANGED
    store.store_uses.clear()
    return status


def drain_version(store: Store, operation: DrainVersion) -> ChangeStatus:
    """Mark a version as draining, or as active and the latest of its app.

    Beyond the limit, the oldest mark is dropped.
    """
    draining = store.draining_versions
    version = operation.version
    if not is_version(version):
        return ChangeStatus.INVALID
    # Resuming an older version is a rollback, even if it was never drained. A rank of 0 is the
    # latest already, and -1 is unknown.
    takes_charge = not operation.draining and store.declarations.versions.rank(version) > 0
    if takes_charge:
        store.declarations.versions.make_latest(version)
    elif operation.draining == (version in draining):
        return ChangeStatus.UNCHANGED
    store.roster_changes += 1
    if not operation.draining:
        draining.pop(version, None)
        return ChangeStatus.CHANGED
    if len(draining) >= bounds.MAX_DRAINING_VERSIONS:
        del draining[next(iter(draining))]
    draining[version] = None
    return ChangeStatus.CHANGED


def _load_instruction(store: Store, record: InstructedRecord) -> str | None:
    instructions = store.instructions
    # Retention relies on the order by time.
    previous_ms = next(reversed(instructions.values()))[1] if instructions else 0
    if (
        record.worker in instructions
        or not is_valid_instruction(record.worker, record.instruction)
        or not previous_ms <= record.since_ms <= store.log_time_ms
        or len(instructions) >= bounds.MAX_INSTRUCTIONS
    ):
        return f"the instruction for worker {record.worker!r} is invalid"
    instructions[record.worker] = (record.instruction, record.since_ms)
    return None


def _load_served(store: Store, queue: str) -> None:
    store.served[queue] = None


def _load_store_use(store: Store, use: StoreUse) -> None:
    store.store_uses[use.queue, use.app] = use


def _load_draining(store: Store, version: str) -> None:
    store.draining_versions[version] = None


def _rewind(store: Store, _from_ms: int) -> None:
    now_ms = store.log_time_ms
    for worker, (instruction, since_ms) in store.instructions.items():
        store.instructions[worker] = (instruction, min(since_ms, now_ms))


FEATURE: Feature = Feature(
    rules={
        InstructWorker: instruct_worker,
        ServeQueues: serve_queues,
        RecordProfiles: record_profiles,
        UseStores: use_stores,
        ResetStores: reset_stores,
        DrainVersion: drain_version,
    },
    sections=(
        Section(
            3,
            feature_levels.FIRST_LEVEL,
            InstructedRecord,
            lambda store: [(name, *fields) for name, fields in store.instructions.items()],
            _load_instruction,
        ),
        Section(
            21, feature_levels.SERVED_QUEUES, str, lambda store: list(store.served), _load_served
        ),
        Section(
            22,
            feature_levels.STORE_USES,
            StoreUse,
            lambda store: list(store.store_uses.values()),
            _load_store_use,
        ),
        Section(
            26,
            feature_levels.PINNED_RUNS,
            str,
            lambda store: list(store.draining_versions),
            _load_draining,
        ),
        Section(
            45,
            feature_levels.WORKER_PROFILES,
            WorkerProfile,
            lambda store: list(store.worker_profiles),
            lambda store, profile: store.worker_profiles.put(profile),
        ),
    ),
    rewind=_rewind,
)
