"""Puts or removes a job that is declared in code, and records the declaration with it.

The leader decides which declaration wins, because that depends on which workers are alive. This
rule only makes sure that the decision was based on the current state.
"""

from __future__ import annotations

from msgspec.structs import replace

from timeball.cluster.state.apply.job_updates import put_job
from timeball.cluster.state.apply.jobs import cancel_jobs
from timeball.cluster.state.schema.declarations import MAX_DECLARATIONS, MAX_SUPERSEDED, REMOVED
from timeball.cluster.state.schema.operations import CancelJobs, DeclareJob, PutJob
from timeball.cluster.state.schema.results import Changed, ChangeStatus
from timeball.cluster.state.store import Store

_APPLIED = (ChangeStatus.CREATED, ChangeStatus.CHANGED, ChangeStatus.UNCHANGED)


def declare_job(store: Store, operation: DeclareJob) -> Changed:
    """Change the job and its declaration together, or neither."""
    new, definition = operation.declaration, operation.job
    if not new.is_valid() or (definition is None) != (new.fingerprint == REMOVED):
        return Changed(ChangeStatus.INVALID)
    before, job = store.declarations.get(new.name), store.names.get(new.name)
    current = None if before is None else before.fingerprint
    job_id = 0 if job is None else job.id
    if (current, job_id) != (operation.expected, operation.expected_job):
        same = current == new.fingerprint and job is not None  # another worker was first
        return Changed(ChangeStatus.UNCHANGED if same else ChangeStatus.OTHER_VERSION, job_id)
    evicted = ""
    if before is None and len(store.declarations) >= MAX_DECLARATIONS:
        evicted = next((old.name for old in store.declarations if old.name not in store.names), "")
        if not evicted:
            return Changed(ChangeStatus.FULL)
    if definition is None:
        cancel_jobs(store, CancelJobs([job_id]))
        changed = Changed(ChangeStatus.CHANGED, job_id)
    else:
        changed = put_job(store, PutJob(new.name, definition))
    if changed.status in _APPLIED:
        earlier = () if before is None else (before.fingerprint, *before.superseded)
        superseded = tuple(each for each in earlier if each not in (REMOVED, new.fingerprint))
        store.declarations.discard(evicted)
        store.declarations.put(replace(new, superseded=superseded[:MAX_SUPERSEDED]))
    return changed
