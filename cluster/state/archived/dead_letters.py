"""Replaying and purging dead letters that retention may have removed from memory.

The state cannot see the archives, so the leader reads a letter from its own and puts it into the
operation. A letter stops being one only by a replay or a purge, and the state counts both. The
operation carries that count as it was before the read. If it is unchanged, the letter is still
dead. Otherwise nothing is applied and the leader reads again, so no letter runs twice.

A record with many checkpoints exceeds an entry. The leader stages it in parts, and the operation
carries only its hash. Only one record is staged at a time, so a wrong hash also means: read again.

A durable letter comes with the children that it resumes, and a workflow's retry with its steps.

Every archive removes a letter when it sees the `REPLAYED` or `PURGED` event.
"""

import hashlib
from typing import Final

from timeball.cluster.state.apply import budget, dead_letters
from timeball.cluster.state.apply.durable import overdue, replays, successors
from timeball.cluster.state.apply.retention import RETENTION, delete_dead
from timeball.cluster.state.apply.workflows import scheduled
from timeball.cluster.state.indexes import continued
from timeball.cluster.state.indexes.fifo import Fifo
from timeball.cluster.state.indexes.idempotency_keys import IdempotencyKey
from timeball.cluster.state.model.counts import Counters
from timeball.cluster.state.model.expiry import NEVER_MS, expires_by
from timeball.cluster.state.model.records import (
    Execution,
    ExecutionState,
    Job,
    JobState,
    Origin,
    Runs,
)
from timeball.cluster.state.model.sizes import Usage, add_usage, kept_bytes
from timeball.cluster.state.schema import feature_levels
from timeball.cluster.state.schema.bounds import max_queues
from timeball.cluster.state.schema.defaults import DEFAULT_POLICY
from timeball.cluster.state.schema.operations import (
    PurgeArchived,
    PurgeDead,
    Replay,
    ReplayArchived,
    RetryWorkflow,
    StageLetter,
)
from timeball.cluster.state.schema.results import ChangeStatus, ItemResult
from timeball.cluster.state.schema.workflows import WorkflowResult
from timeball.cluster.state.snapshot.dead_letter import (
    DeadLetter,
    Family,
    Related,
    decode_family,
    decode_letter,
)
from timeball.cluster.state.store import EndedJob, Store

LettersMoved = list[ItemResult] | ChangeStatus
"""One result per letter; or `OUTDATED` or one of `NO_ROOM`, which change nothing."""

PART_BYTES: Final = 256 * 1024
_STAGED: Final = b"\xc1"
"""Starts a hash. MessagePack never uses this byte, so no record starts with it."""


def max_parts(level: int) -> int:
    """Return how many parts may be staged. They hold the largest record of a feature level."""
    return 128 if level >= feature_levels.LARGE_VALUES else 64


def staging(record: bytes) -> tuple[list[StageLetter], bytes]:
    """Return the operations that stage a large record, and what then stands for the record."""
    starts = range(0, len(record), PART_BYTES)
    parts = [StageLetter(at // PART_BYTES, record[at : at + PART_BYTES]) for at in starts]
    return parts, _reference_to(record)


def _reference_to(record: bytes) -> bytes:
    return _STAGED + hashlib.blake2b(record, digest_size=16).digest()


def stage_letter(store: Store, operation: StageLetter) -> bool:
    """Add a part, if it is the first or the next."""
    number = operation.number
    staged = store.staged_letter
    fits = number < max_parts(store.level) and len(operation.part) <= PART_BYTES
    if number not in (0, len(staged)) or not fits:
        return False
    store.staged_letter = (*staged[:number], operation.part)
    return True


def take_staged(store: Store, record: bytes) -> bytes:
    """Replace a reference with the staged record, or with b"" if another one is staged."""
    if not (record.startswith(_STAGED) and store.level >= feature_levels.DURABLE_TASKS):
        return record
    staged = b"".join(store.staged_letter)
    if _reference_to(staged) != record:
        return b""
    store.staged_letter = ()
    return staged


def letters_moved(counters: Counters) -> int:
    """Return how many dead letters have ever been replayed or purged."""
    return counters.replayed + counters.purged


def purge_archived(store: Store, operation: PurgeArchived) -> LettersMoved:
    """Delete dead executions from memory and from every archive."""
    if operation.moved != letters_moved(store.counters):
        return ChangeStatus.OUTDATED
    results: list[ItemResult] = []
    purged: set[tuple[int, int]] = set()
    for job_id, nominal_ms, token, queue in operation.executions:
        if max(job_id, nominal_ms, token) >= 2**63:  # no letter has it, and no event can hold it
            results.append(ItemResult.UNKNOWN)
            continue
        result = dead_letters.purge_dead(store, PurgeDead([(job_id, nominal_ms, token)]))[0]
        if result is ItemResult.UNKNOWN and queue and (job_id, nominal_ms) not in purged:
            dead_letters.purge_absent(store, queue, job_id, nominal_ms, token=token)
            result = ItemResult.ACCEPTED
        purged.add((job_id, nominal_ms))
        results.append(result)
    return results


def replay_archived(store: Store, operation: ReplayArchived) -> LettersMoved:
    """Replay dead executions, first putting those that have left memory back."""
    if operation.moved != letters_moved(store.counters):
        return ChangeStatus.OUTDATED
    letters: dict[tuple[int, int], DeadLetter] = {}
    related: list[Related] = []
    runs: dict[tuple[int, int], list[Related]] = {}  # the steps of each scheduled workflow
    for job_id, nominal_ms, token, carried in operation.executions:
        family = _family_of(store, carried)
        if family is None:
            return ChangeStatus.OUTDATED
        record = family.record
        related += family.related
        if family.related and family.related[0].job in store.workflows.steps_by_job:
            runs[job_id, nominal_ms] = family.related
        if token and store.execution(job_id, nominal_ms) is None:
            if not record:
                return ChangeStatus.OUTDATED  # it has left memory since it was read there
            letter = decode_letter(record, job_id, nominal_ms, store.applied_index)
            if letter is None:
                continue
            if letter.execution.job.state is JobState.ACTIVE and store.jobs.get(job_id) is None:
                return ChangeStatus.OUTDATED  # its job has ended, and may have been cancelled
            letters[job_id, nominal_ms] = letter
    archived = _decode_related(store, related)
    no_room = _refusal(store, [*letters.values(), *archived.values()])
    if no_room is not None:
        return no_room
    of_runs = {one.job for steps in runs.values() for one in steps}
    children = [one for one in related if one.job not in of_runs]
    recalled = _recall(store, children, archived)
    callers = {one.result[0].job for one in children if one.result is not None}
    # Only a dead letter can accept the result of a child that has succeeded on its own.
    recalled += _make_overdue_dead(store, [one for one in children if one.job in callers])
    results = _replay_all(store, operation, letters, children)
    _drop_unused(store, recalled)
    for (job_id, nominal_ms, _, _), result in zip(operation.executions, results, strict=True):
        if result is ItemResult.ACCEPTED and (job_id, nominal_ms) in runs:
            _recall_steps(store, runs[job_id, nominal_ms], archived)
    return results


def retry_workflow(store: Store, operation: RetryWorkflow) -> WorkflowResult:
    """Retry a workflow, putting back the dead steps that resume and have left memory."""
    if not operation.family:
        return scheduled.retry_workflow(store, operation)
    family = _family_of(store, operation.family)
    archived = {} if family is None else _decode_related(store, family.related)
    # The count matters only for steps from the archive. Those in memory show their own state.
    if family is None or (archived and operation.moved != letters_moved(store.counters)):
        return WorkflowResult(ChangeStatus.OUTDATED, operation.workflow)
    no_room = _refusal(store, list(archived.values()))
    if no_room is not None:
        return WorkflowResult(no_room, operation.workflow)
    result = scheduled.retry_workflow(store, operation)
    if result.status is ChangeStatus.CHANGED:
        _recall_steps(store, family.related, archived)
    return result


def resume_children(store: Store, related: list[Related], moved: int) -> ChangeStatus | None:
    """Replay the children that a continuation will wait for, or return why none was replayed."""
    if moved != letters_moved(store.counters) or _has_left_memory(store, related):
        return ChangeStatus.OUTDATED
    archived = _decode_related(store, related)
    no_room = _refusal(store, list(archived.values()))
    if no_room is None:
        _recall_steps(store, related, archived)
    return no_room


def _recall_steps(store: Store, related: list[Related], letters: dict[int, DeadLetter]) -> None:
    """Put steps back for a retry, which may take several entries. Their children resume now."""
    recalled = _recall(store, related, letters) + _make_overdue_dead(store, related)
    _accept_results(store, related)
    steps = store.workflows.steps_by_job
    children = [(one.job, one.nominal_ms, 0) for one in related if one.job not in steps]
    dead_letters.replay(store, Replay(children))
    _drop_unused(store, [one for one in recalled if one.job.id not in steps])


def _family_of(store: Store, carried: bytes) -> Family | None:
    """Return what an operation carries; None if the leader has to read again."""
    encoded = take_staged(store, carried)
    if store.level < feature_levels.DURABLE_TASKS:
        return Family(encoded, [])
    family = decode_family(encoded)
    if (carried and not encoded) or _has_left_memory(store, family.related):
        return None
    return family


def _has_left_memory(store: Store, related: list[Related]) -> bool:
    in_memory = [one for one in related if not one.record and one.result is None]
    return any(store.jobs.get(one.job) is None for one in in_memory)


def _decode_related(store: Store, related: list[Related]) -> dict[int, DeadLetter]:
    """Return the dead or overdue children and steps that are not in memory, by job id."""
    letters = {}
    for one in related:
        if one.record and store.jobs.get(one.job) is None:
            letter = decode_letter(
                one.record, one.job, one.nominal_ms, store.applied_index, or_stopped=True
            )
            # Only runs of schedules have a definition, and no child or step is one.
            if letter is None or letter.definition is not None:
                continue
            is_dead = letter.execution.state is ExecutionState.DEAD
            if is_dead or overdue.can_resume(store.level, store.log_time_ms, letter.execution):
                letters[one.job] = letter
    return letters


def _refusal(store: Store, letters: list[DeadLetter]) -> ChangeStatus | None:
    """Return why there is no room for these letters; None if there is."""
    if letters and not _has_capacity(store, [one.execution.job for one in letters]):
        return ChangeStatus.FULL
    demand: dict[str, Usage] = {}
    for one in letters:
        # No jobs are counted: `_has_capacity` has checked the cluster's `max_pending`, and the
        # queue's own does not apply.
        add_usage(demand, one.execution.job.queue, 0, one.execution.size)
    return budget.refusal_of_all(store, demand)


def _recall(
    store: Store, related: list[Related], letters: dict[int, DeadLetter]
) -> list[Execution]:
    """Put children and steps back into memory, where their replay will find them."""
    recalled = []
    for one in related:
        letter = letters.pop(one.job, None)
        if letter is None:
            continue
        if is_overdue := letter.execution.state is not ExecutionState.DEAD:
            overdue.undo_cancellation(letter.execution, store.log_time_ms)
        overdue.renew_expiry(store, letter.execution)
        if _put_back(store, letter, "", with_workflow=True) is None:
            if is_overdue:
                store.counters.died += 1  # as in `overdue.make_dead`
            letter.execution.finished_ms = store.log_time_ms  # dead letters are in this order
            recalled.append(letter.execution)
    return recalled


def _make_overdue_dead(store: Store, related: list[Related]) -> list[Execution]:
    """As dead letters, these can get their children's results, and retention spares steps."""
    changed = []
    for one in related:
        execution = store.execution_to_change(one.job, one.nominal_ms)
        if execution is not None and overdue.can_resume(store.level, store.log_time_ms, execution):
            overdue.make_dead(store, execution)
            changed.append(execution)
    return changed


def _accept_results(store: Store, related: list[Related]) -> None:
    for one in related:
        if one.result is not None:
            replays.accept_result(store, one.result[0], one.job, one.result[1])


def _drop_unused(store: Store, recalled: list[Execution]) -> None:
    """Leave the children that were not replayed after all to the archive."""
    for execution in recalled:
        if execution.state is ExecutionState.DEAD:
            # With this reason, the archives keep the letter.
            delete_dead(store, execution, RETENTION)


def _replay_all(
    store: Store,
    operation: ReplayArchived,
    letters: dict[tuple[int, int], DeadLetter],
    related: list[Related],
) -> list[ItemResult]:
    names = [(job_id, nominal_ms) for job_id, nominal_ms, _, _ in operation.executions]
    found = [letters[one].execution if one in letters else store.execution(*one) for one in names]
    results = [ItemResult.UNKNOWN] * len(names)
    from_checkpoint = operation.from_checkpoint
    _accept_results(store, related)
    for place in replays.children_first(found):
        letter = letters.pop(names[place], None)
        if letter is not None and related and store.execution(*names[place]) is not None:
            letter = None  # it came with its parent too
        refusal = None if letter is None else _put_back(store, letter, from_checkpoint)
        if refusal is None:
            # The letter was not in memory at the first call, so it has yet to get these results.
            if letter is not None and letter.execution.has_extra_state:
                _accept_results(store, related)
            replay = Replay(
                [operation.executions[place][:3]], from_checkpoint, operation.drop_messages
            )
            results[place] = dead_letters.replay(store, replay)[0]
        else:
            results[place] = refusal
    return results


def _has_capacity(store: Store, jobs: list[Job]) -> bool:
    """Whether the cluster has room. One operation may exceed `max_pending` by its own letters."""
    new_queues = {job.queue for job in jobs if job.queue not in store.queues}
    return (
        len(store.pending) + store.packed.count < store.settings.max_pending
        and len(store.queues) + len(new_queues) <= max_queues(store.level)
        and all(
            store.queues[job.queue].can_add_requirements(job.options.requires, store.level)
            for job in jobs
            if job.queue not in new_queues
        )
    )


def _put_back(
    store: Store, letter: DeadLetter, from_checkpoint: str, *, with_workflow: bool = False
) -> ItemResult | None:
    """Make a letter a dead execution in memory, unless its replay would be refused."""
    execution = letter.execution
    stored = store.job_to_change(execution.job.id)
    job = execution.job = stored or execution.job
    if stored is not None and (stored.recurrence is None or letter.definition is None):
        return ItemResult.UNKNOWN  # a damaged archive: this is not that job's letter
    if job.id in store.workflows.steps_by_job and not with_workflow:
        return ItemResult.IN_WORKFLOW
    if continued.is_continued(store.keys, store.log_time_ms, execution) and not with_workflow:
        return ItemResult.CONTINUED
    if not replays.has_checkpoint(store, execution, from_checkpoint):
        return ItemResult.UNKNOWN_CHECKPOINT
    if job.state is JobState.CANCELLED:
        return ItemResult.JOB_CANCELLED
    if _has_expired(store, letter):
        return ItemResult.EXPIRED
    if dead_letters.would_repeat_steps(store, execution):
        return ItemResult.WORKFLOW_GONE
    key = letter.held_key if stored is None else store.keys.kept(job.id)
    if successors.is_key_taken(store, execution, key):
        return ItemResult.KEY_TAKEN
    if stored is None:
        _put_job_back(store, job, key)
    elif not stored.executions and stored.timetable_ended:
        _keep_from_retention(store, stored)
    _attach(store, job, letter)
    _rewind(execution, store.log_time_ms)
    store.dead[execution] = None
    store.dead_bytes += kept_bytes(execution)
    store.charge(execution)
    store.queues[job.queue].dead += 1
    return None


def _has_expired(store: Store, letter: DeadLetter) -> bool:
    execution = letter.execution
    now_ms = max(store.log_time_ms, execution.due_ms)
    if execution.table is not None and execution.table.has_suspended:
        return False
    if letter.origin is Origin.BACKFILL:  # which its job does not know yet; see `expiry`
        return NEVER_MS < execution.job.options.expires_ms <= now_ms
    return expires_by(execution, now_ms)


def _put_job_back(store: Store, job: Job, key: IdempotencyKey | None) -> None:
    if store.dump is not None:
        # A snapshot in progress is of a state without this job, but would include it because its id
        # is old.
        store.dump.leave_out(job.id)
    # Sizes and snapshots test for the default policy by identity.
    job.retry = store.share_policy(job.retry) if job.retry != DEFAULT_POLICY else DEFAULT_POLICY
    job.options = store.share_options(job.options)
    store.add_job(job)
    if key is not None:
        store.keys.keep(key)


def _attach(store: Store, job: Job, letter: DeadLetter) -> None:
    execution = letter.execution
    recurrence = job.recurrence
    if recurrence is None:
        job.executions = execution
        return
    assert isinstance(job.executions, Runs)
    # With a new number, a snapshot in progress leaves it out.
    execution.sequence = store.number_occurrence()
    job.executions.insert(execution)
    if letter.origin is not Origin.TIMETABLE:
        recurrence.set_origin(execution.nominal_ms, letter.origin)
    if letter.previous_success_ms is not None and store.level >= feature_levels.PREVIOUS_SUCCESS:
        recurrence.set_previous(execution.nominal_ms, letter.previous_success_ms)
    if letter.definition is not None:
        recurrence.set_definition(execution.nominal_ms, letter.definition.at_level(store.level))


def _rewind(execution: Execution, now_ms: int) -> None:
    """Log time may have been set back since the letter left memory; see `apply.rewind`."""
    execution.job.created_ms = min(execution.job.created_ms, now_ms)
    execution.due_ms = min(execution.due_ms, now_ms)
    for attempt in execution.attempts:
        attempt.rewind(now_ms)
    if execution.table is not None:
        execution.table.rewind(now_ms)


def _keep_from_retention(store: Store, job: Job) -> None:
    """A job that ended without executions is in line for removal. It is about to have one."""
    kept: Fifo[Execution | EndedJob] = Fifo()
    for ended in store.finished:
        if isinstance(ended, EndedJob) and ended.job is job:
            store.finished_bytes -= kept_bytes(job)
            store.memory.finished -= job.size
        else:
            kept.append(ended)
    store.finished = kept
