"""Creates the job or workflow of an outbox row at most once. Decision 0038 has the argument."""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from timeball.cluster.state.apply import jobs
from timeball.cluster.state.apply.workflows.graphs import take_draft
from timeball.cluster.state.apply.workflows.lifecycle import create_workflow
from timeball.cluster.state.schema.create_result import Created, CreateStatus
from timeball.cluster.state.schema.operations import CreateWorkflow, ReleaseRows, SendRow
from timeball.cluster.state.schema.outbox import MAX_KEY_CHARS, RowReceipt
from timeball.cluster.state.schema.results import ChangeStatus
from timeball.cluster.state.schema.workflows import WorkflowResult
from timeball.cluster.state.store import Store

_WORKFLOW_EXISTS: Final = (ChangeStatus.CREATED, ChangeStatus.UNCHANGED)


def send_row(store: Store, operation: SendRow) -> RowReceipt | Created | WorkflowResult | None:
    """Return the row's receipt, or the refusal of its job or workflow; None if it is stale."""
    key, work, receipts = operation.key, operation.workflow or operation.job, store.outbox
    known = receipts.find(key)
    is_current = receipts.forgotten_index() <= operation.seen_index < store.applied_index
    if operation.after and receipts.find(operation.after) is None:
        is_current = False
    is_full = len(receipts.held) >= store.settings.idempotency_keys_held
    if work is None or not 0 < len(key) <= MAX_KEY_CHARS:
        return Created(CreateStatus.INVALID, 0, 0)
    if known is not None or not is_current or is_full:
        if isinstance(work, CreateWorkflow):
            take_draft(store, work.part.draft)
        if known is not None:
            return known
        return Created(CreateStatus.KEYS_FULL, 0, 0) if is_current else None
    if isinstance(work, CreateWorkflow):
        result = create_workflow(store, work)
        if result.status not in _WORKFLOW_EXISTS:
            return result
        receipt = RowReceipt(key, result.id, int(result.status), is_workflow=True)
    else:
        created = jobs.create(store, work)
        if not created.job or created.status is CreateStatus.REJECTED:
            return created
        receipt = RowReceipt(key, created.job, int(created.status), created.nominal_ms)
    receipts.put(receipt)
    return receipt


def release_rows(store: Store, operation: ReleaseRows) -> None:
    """Release each key. One that is not held is recorded too, so a discarded row is not created."""
    receipts = store.outbox
    for key in operation.keys:
        if 0 < len(key) <= MAX_KEY_CHARS and key not in receipts.released:
            receipt = receipts.held.get(key) or RowReceipt(key)
            receipts.put(replace(receipt, released_index=store.applied_index))
