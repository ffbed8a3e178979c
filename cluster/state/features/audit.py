"""Adds the audit entry and the `admin_action` event of an operation, as part of applying it.

An operation that changes nothing, such as a repeat or one that is refused, adds no entry.
"""

from __future__ import annotations

from collections.abc import Mapping

from timeball.cluster.state.hooks import Feature, Rules, Section
from timeball.cluster.state.model.events import EventKind
from timeball.cluster.state.model.records import Job, JobState
from timeball.cluster.state.schema import feature_levels, operations
from timeball.cluster.state.schema.api_keys import LIMIT_GRANT
from timeball.cluster.state.schema.audit import Affected, AuditEntry, AuditNote, AuditRetention
from timeball.cluster.state.schema.create_result import CreateStatus
from timeball.cluster.state.schema.durable import WriteStatus
from timeball.cluster.state.schema.operations import NUMBERED_PER_ENTRY, Audited, Operation
from timeball.cluster.state.schema.results import (
    CancelStatus,
    ChangeStatus,
    ItemResult,
    JobsCreated,
    TriggerStatus,
)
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
_OF_LIMITS = (
    operations.DeclareLimit,
    operations.ConfigureLimit,
    operations.HoldLimit,
    operations.DeleteLimit,
)


def apply_audited(rules: Rules, store: Store, operation: Audited) -> object:
    """Apply the wrapped operation by its rule, then emit the event unless nothing changed."""
    wrapped, note = operation.operation, operation.note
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
    result = None if operation is None else rules[type(operation)](store, operation)
    if isinstance(result, list):
        jobs = [job for job, one in zip(named, result, strict=True) if job and _is_change(one)]
        if not jobs:
            return result
    elif isinstance(result, JobsCreated):
        jobs = [one.job for one in result.jobs if _is_change(one) and not result.repeated]
        if not jobs:
            return result
    elif result is None or _is_change(result):
        jobs = named or [getattr(result, "job", 0)]
    else:
        return result
    jobs = [job for job in jobs if job]
    known |= _queues_of_jobs(store, jobs)
    parts: dict[_Queues, list[int]] = {}
    for job in jobs:
        parts.setdefault(known.get(job, note.queues), []).append(job)
    if not parts:
        parts[_named_queues(store, operation) or note.queues] = []
    if note.job and note.job not in jobs:
        parts.setdefault(known.get(note.job) or next(iter(parts)), []).append(note.job)
    target = audited.target or (str(result) if isinstance(operation, operations.StartBulk) else "")
    log = store.audit
    entry = AuditEntry(
        max(store.applied_index * NUMBERED_PER_ENTRY, log.entries[-1].id + 1 if log.entries else 0),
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


def _is_change(result: object) -> bool:
    status = getattr(result, "status", result)
    return status in _CHANGES[type(status)] if type(status) in _CHANGES else bool(status)


def _named_jobs(store: Store, operation: Operation | None) -> list[int]:
    """Return the job of each item. A cancel's result does not tell a repeat, so its job is 0."""
    if isinstance(operation, operations.CancelJobs):
        jobs = [store.jobs.get(job_id) for job_id in operation.jobs]
        return [job.id if job and _is_cancellable(job, operation.force) else 0 for job in jobs]
    if isinstance(job_id := getattr(operation, "job", None), int):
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


def _named_queues(store: Store, operation: Operation | None) -> _Queues:
    """Return the queues, or the limit, of an operation that names no job."""
    if isinstance(operation, operations.ConfigureQueue | operations.DeclareQueue):
        return (operation.queue,)
    if isinstance(operation, _OF_LIMITS):
        return (LIMIT_GRANT + operation.name,)
    if isinstance(operation, operations.CancelWorkflow | operations.RetryWorkflow):
        workflow = store.workflows.by_id.get(operation.workflow)
        return () if workflow is None else tuple(sorted(workflow.queues))
    if isinstance(operation, operations.StopBulk) and (
        bulk := store.bulk_actions.get(operation.action)
    ):
        operation = operations.StartBulk(bulk.request)
    if isinstance(operation, operations.StartBulk) and (request := operation.request).queue:
        return tuple(sorted({request.queue, request.to_queue} - {""}))
    return ()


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
    return [log.retention, *log.entries] if log.entries else []


FEATURE = Feature(
    wrappers={Audited: apply_audited},
    sections=(Section(36, feature_levels.AUDIT_LOG, AuditRetention | AuditEntry, _records, _load),),
    rewind=lambda store, _from_ms: store.audit.rewind(store.log_time_ms),
)
