"""The pause of the whole cluster, for maintenance.

While it lasts, `leases.claim` grants nothing and no idle lease becomes active (`durable.idle`), so
the number of running jobs can only fall. All else goes on as if the workers were away.
"""

from __future__ import annotations

from timeball.cluster.state.hooks import Feature, Section
from timeball.cluster.state.schema import feature_levels
from timeball.cluster.state.schema.operations import SetClusterPaused
from timeball.cluster.state.schema.results import ChangeStatus
from timeball.cluster.state.store import Store


def set_cluster_paused(store: Store, operation: SetClusterPaused) -> ChangeStatus:
    """Pause or resume the cluster. A repeated pause keeps the time of the first."""
    if operation.paused == bool(store.cluster_paused_ms):
        return ChangeStatus.UNCHANGED
    store.cluster_paused_ms = max(store.log_time_ms, 1) if operation.paused else 0
    return ChangeStatus.CHANGED


def _records(store: Store) -> list[int]:
    return [store.cluster_paused_ms] if store.cluster_paused_ms else []


def _load(store: Store, time_ms: int) -> str | None:
    if not 0 < time_ms <= max(store.log_time_ms, 1):
        return "the time of the cluster's pause is out of range"
    store.cluster_paused_ms = time_ms
    return None


def _rewind(store: Store, _from_ms: int) -> None:
    store.cluster_paused_ms = min(store.cluster_paused_ms, max(store.log_time_ms, 1))


FEATURE: Feature = Feature(
    rules={SetClusterPaused: set_cluster_paused},
    sections=(Section(62, feature_levels.CLUSTER_PAUSE, int, _records, _load),),
    rewind=_rewind,
)
