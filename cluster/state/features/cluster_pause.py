"""The pause of the whole cluster, for maintenance.

While it lasts, `leases.claim` grants nothing and no idle lease becomes active (`durable.idle`), so
the number of running jobs can only fall. The time for a clean-up that waits stands still, because
nothing could make up for it later. All else goes on as if the workers were away.
"""

from msgspec.structs import replace

from timeball.cluster.state.hooks import Feature, Section
from timeball.cluster.state.model.records import ExecutionState
from timeball.cluster.state.schema import feature_levels
from timeball.cluster.state.schema.operations import SetClusterPaused
from timeball.cluster.state.schema.results import ChangeStatus
from timeball.cluster.state.store import Store


def set_cluster_paused(store: Store, operation: SetClusterPaused) -> ChangeStatus:
    """Pause or resume the cluster. A repeated pause keeps the time of the first."""
    if operation.paused == bool(store.cluster_paused_ms):
        return ChangeStatus.UNCHANGED
    # A resume gives clean-ups their time back (from `STILL_PAUSE` on). That needs the pause's
    # start, which is cleared below.
    if store.is_still():
        _postpone_cleanups(store)
    store.cluster_paused_ms = max(store.log_time_ms, 1) if operation.paused else 0
    return ChangeStatus.CHANGED


def _postpone_cleanups(store: Store) -> None:
    """Give each clean-up that waits the time back that the pause has taken from it."""
    # Sorted, because a node that has loaded a snapshot has them in another order.
    for execution in sorted(store.durable.cleaning_up, key=lambda x: (x.job.id, x.nominal_ms)):
        table = execution.table
        if execution.state is ExecutionState.SCHEDULED and table and table.cleanup:
            store.will_change(execution)
            # A backoff or a snooze beyond the deadline was cut to it, and must not end there now.
            is_delayed = not table.waiting_for and (execution.suspended or not execution.resumes)
            waits_for_deadline = is_delayed and execution.due_ms == table.cleanup.deadline_ms
            # A clean-up that was requested during the pause has used none of its time.
            used_ms = max(store.cluster_paused_ms - table.cleanup.cancelled_ms, 0)
            # Its deadline counts from `cancelled_ms`, so that is what moves.
            table.cleanup = replace(table.cleanup, cancelled_ms=store.log_time_ms - used_ms)
            if waits_for_deadline:
                store.discard_pending(execution)
                execution.due_ms = table.cleanup.deadline_ms
                store.add_pending(execution)
            store.touched.append(execution)


def _records(store: Store) -> list[int]:
    return [store.cluster_paused_ms] if store.cluster_paused_ms else []


def _load(store: Store, time_ms: int) -> str | None:
    if not 0 < time_ms <= max(store.log_time_ms, 1):
        return "the time of the cluster's pause is out of range"
    store.cluster_paused_ms = time_ms
    return None


def _rewind(store: Store, _from_ms: int) -> None:
    # The time stays at least 1, because 0 would end the pause.
    store.cluster_paused_ms = min(store.cluster_paused_ms, max(store.log_time_ms, 1))


FEATURE: Feature = Feature(
    rules={SetClusterPaused: set_cluster_paused},
    sections=(Section(62, feature_levels.CLUSTER_PAUSE, int, _records, _load),),
    rewind=_rewind,
)
