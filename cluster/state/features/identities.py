"""Adopts the cluster's identity, which `indexes.identities` adds to the keys of new executions.

It has no operation of its own. It comes with `Lead` and `RaiseLevel`, so that no job can be created
between the start of a new or restored cluster and its identity.
"""

from timeball.cluster.state.hooks import Feature, Section
from timeball.cluster.state.schema.feature_levels import IDENTITIES
from timeball.cluster.state.schema.settings import Identity
from timeball.cluster.state.store import Store


def adopt(store: Store, name: str) -> None:
    """Give later executions this identity, unless it is the current one."""
    if store.level >= IDENTITIES and name and name != store.identities.current:
        store.identities.add(Identity(name, store.next_job_id, store.log_time_ms))


def _load(store: Store, identity: Identity) -> str | None:
    earlier = store.identities.all
    lowest_job = earlier[-1].first_job if earlier else 0
    if identity.first_job < lowest_job or identity.since_ms > store.log_time_ms:
        return f"identity {identity.name!r} is out of order"
    store.identities.add(identity)
    return None


FEATURE: Feature = Feature(
    sections=(Section(70, IDENTITIES, Identity, lambda store: list(store.identities.all), _load),),
    rewind=lambda store, _: store.identities.rewind(store.log_time_ms),
)
