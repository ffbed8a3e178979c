"""Applies the content of an outbox row at most once. Decision 0038 has the reasons.

Each row has a random key, for which the entry that creates its job stores a *receipt*.

1. A row whose key has a receipt creates nothing, and gets the first result.
2. A receipt is held until a relay releases it. Neither time nor a lack of memory removes it.
3. A relay releases only keys that it has read as `sent` from the database, and a row never leaves
   `sent` or `done` for `pending`.
4. Each send carries `seen_index`, a log index that the relay had received *before* it read the rows
   as pending.
5. The cluster keeps the latest released receipts, each with the index of its release. It refuses a
   row without a receipt as stale if it may have forgotten one that was released after `seen_index`,
   or if `seen_index` is not in its log. The relay then reads again.

At most one job: suppose a send creates a second. By rules 1 and 2, the first receipt was released
and forgotten. By rule 3, that release came after the row was marked as sent, and so after this
send's read. By rule 4, the index of the release is then above `seen_index`. So rule 5 refuses the
send.

At least one job: a committed row leaves `pending` only when the cluster has returned a receipt, or
has refused the row for good, which is reported. A relay sees only committed rows, so a rollback
leaves nothing.
"""

from typing import Final

from msgspec.structs import replace

from timeball.cluster.state.apply import jobs
from timeball.cluster.state.apply.deletions import cancel_jobs
from timeball.cluster.state.apply.durable_operations.send_or_start import send_or_start
from timeball.cluster.state.apply.job_updates import put_job
from timeball.cluster.state.apply.workflows.graphs import take_draft
from timeball.cluster.state.apply.workflows.lifecycle import create_workflow
from timeball.cluster.state.hooks import Feature, Section
from timeball.cluster.state.schema import feature_levels
from timeball.cluster.state.schema.create_result import Created, CreateStatus
from timeball.cluster.state.schema.operations import (
    CancelJobs,
    CreateWorkflow,
    NewJob,
    PutJob,
    ReleaseRows,
    SendRow,
)
from timeball.cluster.state.schema.outbox import (
    MAX_KEY_CHARS,
    SCHEDULE_ROW,
    NamedChange,
    RowReceipt,
)
from timeball.cluster.state.schema.results import NO_ROOM, Changed, ChangeStatus, Written
from timeball.cluster.state.schema.workflows import WorkflowResult
from timeball.cluster.state.store import Store

_WORKFLOW_EXISTS: Final = (ChangeStatus.CREATED, ChangeStatus.UNCHANGED)
_APPLIED: Final = (ChangeStatus.CREATED, ChangeStatus.CHANGED, ChangeStatus.UNCHANGED)
_TEMPORARY: Final = NO_ROOM | {ChangeStatus.DRAINING, ChangeStatus.TOO_MANY_REQUIREMENTS}


def send_row(
    store: Store, operation: SendRow
) -> RowReceipt | Created | WorkflowResult | Changed | Written | None:
    """Return the row's receipt, or the refusal of its content; None if it is stale."""
    key = operation.key
    work = operation.workflow or operation.job
    receipts = store.outbox
    known = receipts.find(key)
    is_current = receipts.forgotten_index() <= operation.seen_index < store.applied_index
    # The row that it must follow has no receipt, so this one counts as stale and is read again.
    if operation.after and receipts.find(operation.after) is None:
        is_current = False
    is_full = len(receipts.held) >= store.settings.idempotency_keys_held
    if not (work or operation.schedule or operation.message) or not 0 < len(key) <= MAX_KEY_CHARS:
        return Created(CreateStatus.INVALID, 0, 0)
    if known is not None or not is_current or is_full:
        if isinstance(work, CreateWorkflow):
            # A large workflow was uploaded in parts, which nothing will use now.
            take_draft(store, work.part.draft)
        if known is not None:
            return known
        return Created(CreateStatus.KEYS_FULL, 0, 0) if is_current else None
    if isinstance(work, CreateWorkflow):
        result = create_workflow(store, work)
        if result.status not in _WORKFLOW_EXISTS:
            return result
        receipt = RowReceipt(key, result.id, int(result.status), is_workflow=True)
    elif operation.schedule is not None:
        status = _change_schedule(store, operation.schedule, work)
        # There is no receipt, so that the relay can send the row again.
        if status in _TEMPORARY:
            return Changed(status)
        # A refusal has a receipt too: after later changes, a repeat might be applied.
        receipt = RowReceipt(key, SCHEDULE_ROW, int(status))
    else:
        created = _create_or_send(store, operation)
        if isinstance(created, Written):
            return created
        if not created.job or created.status is CreateStatus.REJECTED:
            return created
        receipt = RowReceipt(key, created.job, int(created.status), created.nominal_ms)
    receipts.put(receipt)
    return receipt


def _create_or_send(store: Store, row: SendRow) -> Created | Written:
    if row.message is not None:
        return send_or_start(store, row.message)
    assert row.job is not None
    return jobs.create(store, row.job)


def _change_schedule(store: Store, change: NamedChange, job: NewJob | None) -> ChangeStatus:
    """Put the job, or cancel the named one, unless that would undo a change from elsewhere.

    What rows last made of a name is kept among the released receipts, under a key that is too long
    for a row: the job's id, and in `status` its version, or 0 if it was cancelled.
    """
    named = store.names.get(change.name)
    key = change.name.ljust(MAX_KEY_CHARS + 1)
    ended = store.ended_schedules.by_name.get(change.name)
    if named is None and job is None:
        # The schedule has ended, but may have left unfinished runs, or a record that a put would
        # find.
        if (latest := store.latest_round(change.name)) is not None:
            _delete(store, latest.id, change)
        return ChangeStatus.UNCHANGED
    # A task's schedule may have followed its task to another queue since the row was written.
    if named is not None and named.queue != change.queue and named.options.put is None:
        return ChangeStatus.FIXED
    present = (0, 0) if named is None else (named.id, named.version)
    states = [present]
    if ended is not None and store.level >= feature_levels.SCHEDULE_RECORDS:
        states.append((ended.id, ended.version))  # that its job has finished is no change
    if not any(_may_replace(each, change.seen, store.outbox.find(key)) for each in states):
        return ChangeStatus.OTHER_VERSION
    if job is None:
        _delete(store, present[0], change)
        changed = Changed(ChangeStatus.CHANGED, present[0], 0)
    else:
        put = PutJob(change.name, job, own_job=change.own_job, caller=change.caller)
        changed = put_job(store, put)
    if changed.status in _APPLIED:
        index = store.applied_index
        store.outbox.put(RowReceipt(key, changed.job, changed.version, released_index=index))
    return changed.status


def _delete(store: Store, job_id: int, change: NamedChange) -> None:
    # A run that deletes its own schedule goes on. Rows from below level 22 have only its time.
    spared_job, spared_ms = change.caller or (0, change.spared_ms)
    delete = CancelJobs([job_id], spared_ms=spared_ms, spared_job=spared_job, whole_name=True)
    cancel_jobs(store, delete)


def _may_replace(
    present: tuple[int, int], seen: tuple[int, int] | None, by_rows: RowReceipt | None
) -> bool:
    """Whether a schedule is as the row's writer saw it, or as other rows have left it since."""
    if seen is None or seen == present:
        return True
    if by_rows is None:
        return False
    if present == (0, 0):
        return by_rows.status == 0 and by_rows.id >= seen[0]  # ids increase
    return present == (by_rows.id, by_rows.status)


def release_rows(store: Store, operation: ReleaseRows) -> None:
    """Release each key. One that is not held is recorded too, so a discarded row is not created."""
    receipts = store.outbox
    for key in operation.keys:
        if 0 < len(key) <= MAX_KEY_CHARS and key not in receipts.released:
            receipt = receipts.held.get(key) or RowReceipt(key)
            receipts.put(replace(receipt, released_index=store.applied_index))


def _load(store: Store, receipt: RowReceipt) -> str | None:
    if store.outbox.find(receipt.key) or not 0 <= receipt.released_index <= store.applied_index:
        return f"the receipt of outbox row {receipt.key!r} is invalid or appears twice"
    store.outbox.put(receipt)
    return None


FEATURE: Feature = Feature(
    rules={SendRow: send_row, ReleaseRows: release_rows},
    sections=(
        Section(16, feature_levels.OUTBOX, RowReceipt, lambda store: store.outbox.all(), _load),
    ),
)
