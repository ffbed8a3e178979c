"""Acts on one execution by the rules of a bulk action, but without its record.

So it needs no place among the running bulk actions, and does not wait for their turns.
"""

from timeball.cluster.state.features.bulk import effects, obstacles
from timeball.cluster.state.hooks import Feature
from timeball.cluster.state.schema import bulk
from timeball.cluster.state.schema.operations import ActOnExecution
from timeball.cluster.state.schema.results import Acted, ChangeStatus
from timeball.cluster.state.store import Store


def act(store: Store, operation: ActOnExecution) -> Acted:
    """Act on an execution, which may have changed since the leader read it."""
    kind = operation.kind
    if kind not in (bulk.CANCEL, bulk.FORCE_CANCEL, bulk.RUN_NOW, *bulk.OF_PARKED):
        return Acted(ChangeStatus.INVALID)
    execution = store.execution_to_change(operation.job, operation.nominal_ms)
    if execution is None:
        return Acted(ChangeStatus.UNCHANGED, obstacles.STATE_CHANGED)
    remedy = (operation.remedy or bulk.Remedy()) if kind in bulk.OF_PARKED else None
    request = bulk.BulkRequest(kind, filter="", stops_running=kind != bulk.RUN_NOW, remedy=remedy)
    reason = obstacles.obstacle(request, execution, store.log_time_ms, store.workflows, store.keys)
    if not reason and kind == bulk.RUN_NOW:
        reason = effects.run_now(store, execution, kind)
    elif not reason and remedy is not None:
        reason = effects.on_parked(store, execution, kind, remedy)
    elif not reason:
        effects.cancel(store, execution, "", force=kind == bulk.FORCE_CANCEL)
    return Acted(ChangeStatus.UNCHANGED if reason else ChangeStatus.CHANGED, reason)


FEATURE: Feature = Feature(rules={ActOnExecution: act})
