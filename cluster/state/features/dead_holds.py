"""Stores the concurrency keys that dead letters hold; see `indexes.key_holders`."""

from timeball.cluster.state.hooks import Feature, Section
from timeball.cluster.state.indexes.key_holders import DeadHold
from timeball.cluster.state.schema import feature_levels
from timeball.cluster.state.store import Store

_Record = tuple[int, int, str, str, tuple[int, int] | None]
"""The letter's job id and nominal time, and the fields of its `DeadHold`."""


def _records(store: Store) -> list[_Record]:
    return [(*identity, *hold) for identity, hold in store.durable.keys.dead.items()]


def _load(store: Store, record: _Record) -> str | None:
    job_id, nominal_ms, queue, key, lender = record
    if not (queue and key) or (job_id, nominal_ms) in store.durable.keys.dead:
        return f"the key of dead letter {job_id} is invalid or appears twice"
    store.durable.keys.add_dead((job_id, nominal_ms), DeadHold(queue, key, lender))
    return None


FEATURE: Feature = Feature(
    sections=(Section(81, feature_levels.DEAD_HOLDS, _Record, _records, _load),)
)
