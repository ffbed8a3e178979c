"""Adds the audit entry and the `admin_action` event of an operation, as part of applying it.

An operation that changes nothing, such as a repeat or one that is refused, adds no entry.

Each operation carries the leader's retention settings, because the cluster's settings have a fixed
layout that older nodes hash and compare.

A restore has two entries. Every node must compute the same restored state, so the first cannot have
the present time. The new leader adds the second.
"""

from collections.abc import Mapping

from msgspec.structs import replace

from timeball.cluster.state.hooks import Feature, Rules, Section
from timeball.cluster.state.model.events import EventKind
from timeball.cluster.state.model.records import Job, JobState
from timeball.cluster.state.model.workflows import ID_PREFIX
from timeball.cluster.state.schema import feature_levels, operations
from timeball.cluster.state.schema.api_keys import LIMIT_GRANT
from timeball.cluster.state.schema.audit import (
    RESTORE,
    START_AFTER_RESTORE,
    Affected,
    AuditEntry,
    AuditNote,
    AuditRetention,
    DroppedEntries,
)
from timeball.cluster.state.schema.create_result import Created, CreateStatus
from timeball.cluster.state.schema.durable import WriteStatus
from timeball.cluster.state.schema.operations import NUMBERED_PER_ENTRY, Audited, Operation
from timeball.cluster.state.schema.outbox import RowReceipt
from timeball.cluster.state.schema.results import (
    CancelStatus,
    Changed,
    ChangeStatus,
    ItemResult,
    JobsCreated,
    TriggerStatus,
)
from timeball.cluster.state.schema.workflows import WorkflowResult
from timeball.cluster.state.store import Store, is_idle

_Queues = tuple[str, ...]
_CHANGES: Mapping[type, tuple[int, ...]] = {
    ChangeStatus: (ChangeStatus.CREATED, ChangeStatus.CHANGED),
    CancelStatus: (CancelStatus.CANCELLED, CancelStatus.REQUESTED),
    CreateStatus: (CreateStatus.CREATED, CreateStatus.MERGED),
    TriggerStatus: (TriggerStatus.CREATED, TriggerStatus.SKIPPED),
    ItemResult: (ItemResult.ACCEPTED,),
    WriteStatus: (WriteStatus.STORED,),
}
"""The results that mean a change. So does a plain number, an id or a count, unless it is 0."""
_REPORTS = (
    operations.Succeed,
    operations.Fail,
    operations.Decline,
    operations.Suspend,
    operations.WriteCheckpoints,
)
_OF_LIMITS = (
    operations.DeclareLimit,
    operations.ConfigureLimit,
    operations.HoldLimit,
    operations.DeleteLimit,
)


def apply_audited(rules: Rules, store: Store, operation: Audited) -> object:
    """Apply the wrapped operation by its rule, then emit the event unless nothing changed."""
    wrapped = operation.operation
    note = operation.note
    # Without a note, as below the feature level `AUDIT_LOG`, there is only the event.
    if note is None:
        result = None if wrapped is None else rules[type(wrapped)](store, wrapped)
    else:
        result = _apply_with_entry(store, operation, note, rules)
        if not note.emits_event:
            return result
    count = 0
    if isinstance(result, list):
        count = sum(item is ItemResult.ACCEPTED for item in result)
    status = getattr(result, "status", result)
    changed = status is ChangeStatus.CREATED or status is ChangeStatus.CHANGED
    changed = changed or status is WriteStatus.STORED
    # Without an operation, this records an action that took place outside the log.
    if wrapped is None or changed or count:
        what = f"{operation.action} {operation.target}"
        store.events.add(
            EventKind.ADMIN_ACTION, 0, operation.queue, 0, 0, 0, count, 0, operation.key_name, what
        )
    return result


def _apply_with_entry(store: Store, audited: Audited, note: AuditNote, rules: Rules) -> object:
    """Apply the wrapped operation by its rule, and add an entry if it changed anything."""
    operation = audited.operation
    named = _named_jobs(store, operation)
    known = _queues_of_jobs(store, [*named, note.job])  # first, because a purge deletes them
    if isinstance(operation, operations.PurgeArchived):
        known = {item[0]: (item[3],) for item in operation.executions} | known
    is_repeat = _repeats_rows(store, operation)
    result = None if operation is None else rules[type(operation)](store, operation)
    if is_repeat:
        return result
    effect = result
    if isinstance(operation, operations.SendRow):
        effect = _effect_of_row(store, operation, result)
    if (jobs := _changed_jobs(named, effect)) is None:
        return result
    target = audited.target or (str(result) if isinstance(operation, operations.StartBulk) else "")
    queues = _named_queues(store, operation) or note.queues
    if isinstance(effect, WorkflowResult) and store.level >= feature_levels.AUDITED_PEOPLE:
        target = target or f"{ID_PREFIX}{effect.id}"
        queues = _queues_of_workflow(store, effect.id) or queues
    known |= _queues_of_jobs(store, jobs)
    # Jobs are grouped by their queues, so that a reader sees only the parts that it has access to.
    parts: dict[_Queues, list[int]] = {}
    for job in jobs:
        parts.setdefault(known.get(job, note.queues), []).append(job)
    if not parts:
        parts[queues] = []
    if note.job and note.job not in jobs:
        parts.setdefault(known.get(note.job) or next(iter(parts)), []).append(note.job)
    log = store.audit
    entry = AuditEntry(
        _next_id(store),
        store.log_time_ms,
        audited.key_name,
        note.is_person,
        audited.action,
        target,
        note.detail,
        tuple(Affected(queues, tuple(ids)) for queues, ids in parts.items()),
        note.admins_only,
    )
    log.retention = note.retention
    log.add(entry)
    return result


def _next_id(store: Store) -> int:
    entries = store.audit.entries
    # An entry's id must not use up a job id, and several may be added by one log entry.
    return max(store.applied_index * NUMBERED_PER_ENTRY, entries[-1].id + 1 if entries else 0)


def _changed_jobs(named: list[int], result: object) -> list[int] | None:
    """Return the jobs that an operation has changed; None if it has changed nothing at all."""
    if isinstance(result, list):
        pairs = zip(named, result, strict=True)
        return [job for job, one in pairs if job and _is_change(one)] or None
    if isinstance(result, JobsCreated):
        return [one.job for one in result.jobs if _is_change(one) and not result.repeated] or None
    if result is None or _is_change(result):
        return [job for job in named or [getattr(result, "job", 0)] if job]
    return None


def _repeats_rows(store: Store, operation: Operation | None) -> bool:
    """The results of the outbox's operations do not show whether they are a repeat."""
    if isinstance(operation, operations.ReleaseRows):
        return all(key in store.outbox.released for key in operation.keys)
    return isinstance(operation, operations.SendRow) and bool(store.outbox.find(operation.key))


def _effect_of_row(store: Store, row: operations.SendRow, result: object) -> object:
    """Return the result that the content of an outbox row would have had on its own."""
    if not isinstance(result, RowReceipt):
        return ChangeStatus.UNCHANGED
    if result.is_workflow:
        return WorkflowResult(ChangeStatus(result.status), result.id)
    if row.schedule is not None:
        job = store.names.get(row.schedule.name)
        return Changed(ChangeStatus(result.status), 0 if job is None else job.id)
    return Created(CreateStatus(result.status), result.id, result.nominal_ms)


def _is_change(result: object) -> bool:
    status = getattr(result, "status", result)
    return status in _CHANGES[type(status)] if type(status) in _CHANGES else bool(status)


def _named_jobs(store: Store, operation: Operation | None) -> list[int]:
    """Return the job of each item. A cancel's result does not tell a repeat, so its job is 0."""
    if isinstance(operation, operations.CancelJobs):
        jobs = [store.jobs.get(job_id) for job_id in operation.jobs]
        return [job.id if job and _is_cancellable(job, operation.force) else 0 for job in jobs]
    if isinstance(operation, _REPORTS):
        return [item.job for item in operation.items]
    if isinstance(operation, operations.Start | operations.Release):
        return [hold[0] for hold in operation.holds]
    if isinstance(operation, operations.SucceedWithFollowUps):
        return [operation.success.job]
    if isinstance(operation, operations.SendRow):
        named = store.names.get(operation.schedule.name) if operation.schedule else None
        return [] if named is None else [named.id]
    job_id = getattr(operation, "job", None)
    if isinstance(job_id, int):
        return [job_id]
    return [item[0] for item in getattr(operation, "executions", ())]


def _is_cancellable(job: Job, force: bool) -> bool:
    return job.state is JobState.ACTIVE or (force and not is_idle(job))


def queues_of(job: Job) -> _Queues:
    """Return the queues that a caller needs in order to see a job."""
    workflow = job.options.workflow
    return tuple(sorted({job.queue, *(() if workflow is None else workflow.queues)}))


def _queues_of_jobs(store: Store, job_ids: list[int]) -> dict[int, _Queues]:
    return {job.id: queues_of(job) for job in map(store.jobs.get, job_ids) if job is not None}


def _queues_of_workflow(store: Store, workflow_id: int) -> _Queues:
    workflow = store.workflows.by_id.get(workflow_id)
    return () if workflow is None else tuple(sorted(workflow.queues))


def _named_queues(store: Store, operation: Operation | None) -> _Queues:
    """Return the queues, or the limit, of an operation that names no job."""
    if isinstance(operation, operations.ConfigureQueue | operations.DeclareQueue):
        return (operation.queue,)
    if isinstance(operation, _OF_LIMITS):
        return (LIMIT_GRANT + operation.name,)
    if isinstance(operation, operations.CancelWorkflow | operations.RetryWorkflow):
        return _queues_of_workflow(store, operation.workflow)
    if isinstance(operation, operations.DeclareTask):
        return (operation.declaration.queue,)
    if isinstance(operation, operations.StopBulk) and (
        bulk := store.bulk_actions.get(operation.action)
    ):
        operation = operations.StartBulk(bulk.request)
    if isinstance(operation, operations.StartBulk) and (request := operation.request).queue:
        return tuple(sorted({request.queue, request.to_queue} - {""}))
    return ()


def _record_start_after_restore(store: Store) -> None:
    """A restore's own entry has the time of the backup, because all nodes must compute the same."""
    entries = store.audit.entries
    # This runs for every new leader, but only the first finds the restore as the last entry.
    if store.level >= feature_levels.AUDITED_RESTORES and entries and entries[-1].action == RESTORE:
        now = replace(entries[-1], id=_next_id(store), time_ms=store.log_time_ms)
        store.audit.add(replace(now, action=START_AFTER_RESTORE))


def _load_summary(store: Store, summary: DroppedEntries) -> str | None:
    is_past = 0 <= summary.first_ms <= summary.last_ms <= store.log_time_ms
    if not is_past or summary.action in store.audit.dropped:
        return f"the summary of dropped {summary.action!r} entries is invalid or appears twice"
    store.audit.put_summary(summary)
    return None


def _load(store: Store, record: AuditRetention | AuditEntry) -> str | None:
    log = store.audit
    if isinstance(record, AuditRetention):
        log.retention = record
    elif record.time_ms > store.log_time_ms or (log.entries and record.id <= log.entries[-1].id):
        return f"audit entry {record.id} is out of order"
    else:
        log.add(record)
    return None


def _records(store: Store) -> list[AuditRetention | AuditEntry]:
    log = store.audit
    return [log.retention, *log.entries] if log.size else []


FEATURE: Feature = Feature(
    wrappers={Audited: apply_audited},
    sections=(
        Section(36, feature_levels.AUDIT_LOG, AuditRetention | AuditEntry, _records, _load),
        Section(
            37,
            feature_levels.AUDITED_DROPS,
            DroppedEntries,
            lambda store: list(store.audit.dropped.values()),
            _load_summary,
        ),
    ),
    rewind=lambda store, _from_ms: store.audit.rewind(store.log_time_ms),
    on_start=_record_start_after_restore,
)
