"""Starts, advances and ends bulk actions.

The leader finds the matches and proposes them in steps. A step changes its executions and records
the progress in one operation, so a new leader continues exactly where the last one stopped.

The audit event is emitted when the action ends. An event at its start would have no counts, and the
action's own events would push it out of the event log.
"""

from collections import Counter

from msgspec.structs import replace

from timeball.cluster.state.apply.durable import deadlocks
from timeball.cluster.state.archived.dead_letters import letters_moved
from timeball.cluster.state.features.bulk import effects, obstacles
from timeball.cluster.state.features.bulk.obstacles import IN_OUTBOX
from timeball.cluster.state.hooks import Feature, Section
from timeball.cluster.state.indexes.memory import BULK_PART
from timeball.cluster.state.model.events import EventKind
from timeball.cluster.state.model.records import ExecutionState
from timeball.cluster.state.schema import bulk, feature_levels
from timeball.cluster.state.schema.bulk import BulkAction
from timeball.cluster.state.schema.operations import StartBulk, StepBulk, StopBulk
from timeball.cluster.state.schema.results import ChangeStatus
from timeball.cluster.state.store import Store

AUDITED_AS = "bulkAction"
"""The action in the audit event."""
_ASKED_TO_STOP = "asked_to_stop"


def start(store: Store, operation: StartBulk) -> int:
    """Record a new action. A full budget never refuses the only one: it may free memory."""
    if not operation.request.is_valid():
        return ChangeStatus.INVALID
    if len(store.bulk_actions.running) >= bulk.MAX_RUNNING:
        return ChangeStatus.FULL
    if store.level >= feature_levels.BOUNDED_REGISTRIES and not store.bulk_actions.make_room(
        operation.request, store.memory.limit // BULK_PART
    ):
        return ChangeStatus.NO_MEMORY
    # The id is a job id, so the leader can leave out every job that is newer than the action.
    action = BulkAction(store.number_job(), operation.request, store.log_time_ms)
    if operation.in_outbox > 0 and store.level >= feature_levels.UNSENT_ROWS:
        action = replace(action, left_alone=((IN_OUTBOX, operation.in_outbox),))
    store.bulk_actions.put(action)
    return action.id


def stop(store: Store, operation: StopBulk) -> ChangeStatus:
    """End a running action. What it has done stays done."""
    action = store.bulk_actions.get(operation.action)
    if action is None:
        return ChangeStatus.UNKNOWN
    if action.state != bulk.RUNNING:
        return ChangeStatus.UNCHANGED
    state = bulk.FAILED if operation.failed else bulk.STOPPED
    _end(store, replace(action, detail=operation.detail[: bulk.MAX_DETAIL_CHARS]), state)
    return ChangeStatus.CHANGED


def step(store: Store, operation: StepBulk) -> ChangeStatus:
    """Apply the next step of a running action."""
    action = store.bulk_actions.running.get(operation.action)
    # A repeated or outdated proposal must not be applied or counted twice.
    if action is None or action.steps != operation.number:
        return ChangeStatus.UNCHANGED
    # A letter from the archive may have been replayed or purged since the leader read it.
    if operation.letters and operation.moved != letters_moved(store.counters):
        return ChangeStatus.OUTDATED
    why = f"bulk:{action.id}"
    if store.level >= feature_levels.SCOPED_OPERATIONS:
        # The leader proposes the steps, so the queues of the API key come from the action's record.
        store.scope = action.request.scope
    outcomes = Counter(_apply(store, action, *named, why) for named in operation.executions)
    outcomes.update(
        effects.retry(store, (job_id, nominal_ms, token, record), queue)
        for job_id, nominal_ms, token, record, queue in operation.letters
    )
    store.scope = ()
    if action.request.kind == bulk.MOVE:
        # A moved job may now wait for a concurrency key whose holder waits for it.
        moved = (store.jobs.get(job_id) for job_id, _ in operation.executions)
        deadlocks.check_changed(store, filter(None, moved))
    asked_to_stop = outcomes.pop(_ASKED_TO_STOP, 0)
    action = replace(
        action,
        steps=action.steps + 1,
        changed=action.changed + outcomes.pop("", 0) + asked_to_stop,
        asked_to_stop=action.asked_to_stop + asked_to_stop,
        detail=operation.detail[: bulk.MAX_DETAIL_CHARS],
    )
    if effects.OUTDATED in outcomes:  # the letters that are still dead are read and counted again
        store.bulk_actions.put(action)
        return ChangeStatus.OUTDATED
    outcomes.update(dict(action.left_alone))
    outcomes.update(dict(operation.left_alone))
    action = replace(action, left_alone=tuple(sorted(outcomes.items())))
    if operation.position is None:
        _end(store, action, bulk.FINISHED)
    else:
        store.bulk_actions.put(replace(action, position=operation.position))
    return ChangeStatus.CHANGED


def _apply(store: Store, action: BulkAction, job_id: int, nominal_ms: int, why: str) -> str:
    """Act on an unfinished execution, which may have changed since the leader read it."""
    request = action.request
    execution = store.execution_to_change(job_id, nominal_ms)
    if execution is None or request.kind == bulk.RETRY:
        return obstacles.STATE_CHANGED
    reason = obstacles.obstacle(request, execution, store.log_time_ms, store.workflows, store.keys)
    if reason:
        return reason
    if request.kind == bulk.MOVE:
        return effects.move(store, execution, request.to_queue, why)
    if request.kind == bulk.RUN_NOW:
        return effects.run_now(store, execution, why)
    if request.remedy is not None:
        return effects.on_parked(store, execution, request.kind, request.remedy)
    effects.cancel(store, execution, why, force=request.kind == bulk.FORCE_CANCEL)
    return "" if execution.state is ExecutionState.CANCELLED else _ASKED_TO_STOP


def _end(store: Store, action: BulkAction, state: str) -> None:
    """End an action and emit its one audit event, which the events of its steps cannot evict."""
    action = replace(action, state=state, finished_ms=store.log_time_ms)
    store.bulk_actions.put(action)
    # The values of a filter may be personal data, and an erase cannot change an event.
    request = action.request.masked() if store.level >= feature_levels.ERASURES else action.request
    what = f"{AUDITED_AS} {action.id} {summary(replace(action, request=request))}"
    kind = EventKind.ADMIN_ACTION
    who = request.key_name
    store.events.add(kind, 0, request.queue, action.id, 0, 0, action.changed, 0, who, what)
    if request.to_queue:
        # The event names both queues, so a reader needs access to both.
        store.events.note_target(action.id, request.to_queue)


def summary(action: BulkAction) -> str:
    """Describe an action and its outcome in one line."""
    request = action.request
    target = f" to {request.to_queue}" if request.to_queue else ""
    left = "".join(f", {count} left alone ({reason})" for reason, count in action.left_alone)
    return f"{request.kind} {request.filter}{target} {action.state}: {action.changed} changed{left}"


def _load(store: Store, action: BulkAction) -> str | None:
    if not action.request.is_valid() or store.bulk_actions.get(action.id):
        return f"bulk action {action.id} is invalid or appears twice"
    store.bulk_actions.put(action)
    return None


def _rewind(store: Store, _from_ms: int) -> None:
    now_ms = store.log_time_ms
    for action in store.bulk_actions:
        started_ms = min(action.started_ms, now_ms)
        finished_ms = min(action.finished_ms, now_ms)
        store.bulk_actions.put(replace(action, started_ms=started_ms, finished_ms=finished_ms))


FEATURE: Feature = Feature(
    rules={StartBulk: start, StepBulk: step, StopBulk: stop},
    sections=(
        Section(
            17,
            feature_levels.BULK_ACTIONS,
            BulkAction,
            lambda store: [action.stored() for action in store.bulk_actions],
            _load,
        ),
    ),
    rewind=_rewind,
)
