"""Loads the jobs and executions of a snapshot into a store, and checks them."""

# Compiled with mypyc.

from typing import Final, NoReturn

import msgspec

from timeball.cluster.state.apply.jobs import shared_policy
from timeball.cluster.state.indexes.idempotency_keys import UNTIL_ENDED, IdempotencyKey, key_name
from timeball.cluster.state.model.attempts import Outcome
from timeball.cluster.state.model.backfills import add_live
from timeball.cluster.state.model.counts import QueueCounts
from timeball.cluster.state.model.records import (
    NO_EXECUTIONS,
    Execution,
    ExecutionRecord,
    ExecutionState,
    HeldKey,
    Job,
    JobRecord,
    JobState,
    Runs,
)
from timeball.cluster.state.model.sizes import job_bytes
from timeball.cluster.state.model.transitions import TERMINAL
from timeball.cluster.state.schema import bounds
from timeball.cluster.state.schema.bounds import MAX_TIME_MS
from timeball.cluster.state.schema.defaults import NO_OPTIONS
from timeball.cluster.state.schema.durable import (
    MAX_CHECKPOINTS,
    Checkpoint,
    CheckpointKind,
    CheckpointStatus,
    TableRecord,
)
from timeball.cluster.state.schema.operations import NUMBERED_PER_ENTRY
from timeball.cluster.state.schema.requests import reply_in
from timeball.cluster.state.schema.validation import is_valid_options
from timeball.cluster.state.store import Store, count_key, is_idle

_TEXTS_SHARED: Final = 10_000
_HELD: Final = (ExecutionState.LEASED, ExecutionState.RUNNING)
# Module constants: reading an enum member from its class takes ten times as long.
_SCHEDULED: Final = ExecutionState.SCHEDULED
_ACTIVE: Final = JobState.ACTIVE

_FAILURES = (CheckpointStatus.FAILED, CheckpointStatus.TIMED_OUT)


def refuse(why: str) -> NoReturn:
    """Reject the snapshot."""
    raise ValueError(f"invalid snapshot: {why}")


class JobLoader:
    """The part of `SnapshotLoader` that loads jobs and executions."""

    def __init__(self) -> None:
        self._store = Store()
        self._highest_number = 0
        self._last_job = -1
        self._texts: dict[str, str] = {}
        self._dead = 0
        self._finished = 0
        self._recurring: list[Job] = []

    def load_alone(self, record: JobRecord, index: int) -> tuple[Execution, IdempotencyKey | None]:
        """Check and build one execution, and the key that its job held until it ended.

        `record.execution` is set for a recurring job too, and `index` is the current log position.
        The job holds no execution, so the two form no reference cycle.
        """
        # Ids and tokens derive from log indexes. A higher one could be given out again later.
        self._highest_number = (index + 1) * NUMBERED_PER_ENTRY - 1
        self._store.queues[record.queue] = QueueCounts(record.queue)
        finished = record.execution
        assert finished is not None
        recurs = record.recurrence is not None
        self._job(msgspec.structs.replace(record, execution=None) if recurs else record)
        job = self._store.jobs.get(record.id)
        assert job is not None
        if recurs:
            return self._execution(job, finished), self._store.keys.kept(job.id)
        execution = self._store.executions_of(job)[0]
        job.executions = NO_EXECUTIONS
        return execution, self._store.keys.kept(job.id)

    def _job(self, record: JobRecord) -> None:
        job = Job.from_record(record)
        execution = record.execution
        if (job.recurrence is None) is (execution is None):
            refuse(f"job {job.id} is neither one-shot nor recurring")
        self._check_job(job)
        policy = shared_policy(self._store, record.retry)
        if policy is None:
            refuse(f"job {job.id} has an invalid retry policy")
        self._last_job = job.id
        job.retry = policy
        # Decoding gives each record its own copies. Without sharing, a loaded state would take more
        # memory than the one that was saved.
        job.partition_key = self._share(job.partition_key)
        job.tenant = self._share(job.tenant)
        job.size = job_bytes(job)
        job.options = self._store.share_options(job.options)
        if job.recurrence is not None:
            job.recurrence.timetable = self._store.share_timetable(job.recurrence.timetable)
        self._store.add_job(job)
        if record.held_key is not None:
            self._keep_key(job, record.held_key)
        if execution is not None:
            if execution.job != job.id:
                refuse(f"job {job.id} holds an execution that is not its own")
            job.executions = occurrence = self._execution(job, execution)
            if job.state is _ACTIVE and occurrence.state in TERMINAL:
                self._refuse_idle(job)
            if job.options.debounce is not None and occurrence.state not in TERMINAL:
                self._store.debounced.add(occurrence)
            self._acquire_key(job)
        else:
            # Its executions come in later chunks, so `_check_whole` checks it at the end.
            self._recurring.append(job)

    def _check_job(self, job: Job) -> None:
        if not self._last_job < job.id <= self._highest_number:
            refuse(f"job id {job.id} is out of order or beyond the log position")
        if job.queue not in self._store.queues:
            refuse(f"job {job.id} belongs to an unknown queue")
        recurrence = job.recurrence
        if recurrence is not None:
            self._check_time(recurrence.planned_ms)
            if not recurrence.ended and recurrence.name in self._store.names:
                refuse(f"the name {recurrence.name!r} appears twice")
            if not recurrence.ended and job.state is not _ACTIVE:
                refuse(f"job {job.id} has ended, but its schedule has not")
        self._check_time(job.created_ms)
        if job.options is not NO_OPTIONS and not is_valid_options(job.options):
            refuse(f"job {job.id} has invalid options")
        if job.version < 1:
            refuse(f"job {job.id} has the invalid version {job.version}")

    def _occurrence(self, record: ExecutionRecord) -> None:
        job = self._store.jobs.get(record.job)
        if job is None or not isinstance(job.executions, Runs) or job.recurrence is None:
            refuse(f"execution {record.job}-{record.nominal_ms} belongs to no recurring job")
        latest = job.executions.last()
        if latest is not None and record.nominal_ms <= latest.nominal_ms:
            refuse(f"execution {record.job}-{record.nominal_ms} is out of order")
        execution = self._execution(job, record)
        job.executions.add(execution)
        if execution.state not in TERMINAL:
            add_live(job.recurrence, execution)

    def _execution(self, job: Job, record: ExecutionRecord) -> Execution:
        execution = Execution.from_record(record, job)
        self._check_execution(execution, record)
        execution.reason = self._share(execution.reason)
        if execution.tries is not None:
            for attempt in execution.attempts:
                attempt.worker = self._share(attempt.worker)
        self._index(execution)
        if record.table is not None:
            self._table(execution, record.table)
        self._store.charge(execution)
        if job.options is not NO_OPTIONS:
            self._store.deadlines.update(execution)
        return execution

    def _check_execution(self, execution: Execution, record: ExecutionRecord) -> None:
        self._check_time(execution.nominal_ms)
        self._check_time(execution.due_ms)
        self._check_time(execution.finished_ms)
        if not 0 < execution.sequence <= self._highest_number:
            refuse(f"execution {record.job}-{record.nominal_ms} has an invalid sequence number")
        if record.attempts is None:
            valid = record.token == 0 and execution.state not in _HELD
        else:
            attempts = execution.attempts
            valid = (
                0 < len(attempts) <= bounds.ATTEMPTS_KEPT
                and record.token == execution.token <= self._highest_number
                and (attempts[-1].outcome is Outcome.OPEN) is (execution.state in _HELD)
                and all(len(one.progress) <= bounds.MAX_PROGRESS_BYTES for one in attempts)
                and all(len(one.output) <= bounds.MAX_OUTPUT_BYTES for one in attempts)
            )
        if not valid or (execution.state in TERMINAL) is not (execution.finished_ms > 0):
            name = f"{record.job}-{record.nominal_ms}"
            refuse(f"state, token and attempts of execution {name} do not agree")

    def _table(self, execution: Execution, record: TableRecord) -> None:
        store = self._store
        if not is_valid_table(execution, record):
            refuse(f"execution {execution.job.id}-{execution.nominal_ms} has an invalid table")
        if execution.state not in TERMINAL:
            store.durable.add(execution)
            store.queues[execution.job.queue].suspended += int(record.suspended)

    def _index(self, execution: Execution) -> None:
        store = self._store
        counts = store.queues[execution.job.queue]
        state = execution.state
        if state is _SCHEDULED:
            store.add_pending(execution)
            if execution.attempts_used:
                store.retrying[execution] = None
            counts.scheduled += 1
        elif state in _HELD:
            if execution.token in store.leased:
                refuse(f"token {execution.token} is held twice")
            store.leased[execution.token] = execution
            counts.leased += 1
            if execution.is_idle:
                counts.idle += 1
            else:
                count_key(counts, execution.job, 1)
        elif state is ExecutionState.DEAD:
            self._dead += 1
            counts.dead += 1
        else:
            # `SnapshotLoader` compares these counts with the retention lists, which come later.
            self._finished += 1
            if state is ExecutionState.SUCCEEDED:
                counts.succeeded += 1
            elif state is ExecutionState.SKIPPED:
                counts.skipped += 1
            else:
                counts.cancelled += 1

    def _check_whole(self, job: Job) -> None:
        recurrence = job.recurrence
        assert recurrence is not None
        if job.state is _ACTIVE and recurrence.ended and not recurrence.live:
            self._refuse_idle(job)
        kept = job.executions
        assert isinstance(kept, Runs)
        if not {*recurrence.asked, *recurrence.begun, *recurrence.previous} <= set(kept):
            refuse(f"job {job.id} refers to executions that it does not have")
        self._acquire_key(job)

    def _refuse_idle(self, job: Job) -> NoReturn:
        refuse(f"job {job.id} is active but has no current or future execution")

    def _keep_key(self, job: Job, held: HeldKey) -> None:
        """Remember the key that a job holds until it has ended."""
        if not job.idempotency_key:
            refuse(f"job {job.id} is listed as holding an idempotency key, but has none")
        self._check_time(held.nominal_ms)
        name = key_name(job.idempotency_key, job.queue, within_queue=held.within_queue)
        self._store.keys.keep(
            IdempotencyKey(
                name, job.created_ms, held.fingerprint, job.id, held.nominal_ms, UNTIL_ENDED
            )
        )

    def _acquire_key(self, job: Job) -> None:
        """Let a job that has not ended hold its key."""
        keys = self._store.keys
        record = keys.kept(job.id) if job.idempotency_key else None
        # A cancelled job keeps its key until its last execution has stopped.
        if record is not None and (job.state is _ACTIVE or not is_idle(job)):
            known = keys.find(record.name, self._store.log_time_ms)
            if known is not None and known.window_ms == UNTIL_ENDED:
                refuse(f"the key of job {job.id} is held twice")
            keys.acquire(record)

    def _share(self, text: str) -> str:
        if len(self._texts) >= _TEXTS_SHARED:
            # Texts may all differ, and the table must not grow with the snapshot.
            self._texts.clear()
        return self._texts.setdefault(text, text)

    def _check_time(self, time_ms: int) -> None:
        if not 0 <= time_ms <= bounds.MAX_TIME_MS:
            refuse("a time is out of range")


def is_valid_table(execution: Execution, record: TableRecord) -> bool:
    """Return whether an execution's table, which was built from `record`, is consistent."""
    table = execution.table
    assert table is not None
    statuses = {one.name: one.status for one in record.checkpoints}
    if not (
        len(statuses) == len(record.checkpoints) <= MAX_CHECKPOINTS
        and all(_is_valid_checkpoint(one) for one in record.checkpoints)
        and all(statuses.get(name) is CheckpointStatus.PENDING for name in record.waiting_for)
        and all(statuses.get(name) in _FAILURES for name in record.recent_failures)
        and not (execution.state in TERMINAL and (record.abandoned or record.overdraws))
        and (
            execution.state is ExecutionState.SCHEDULED or execution.is_idle or not record.holds_key
        )
        and (execution.state in _HELD or not record.activity)
        and (execution.cancel_requested or record.cleanup is None)
        and not (record.pause and (execution.cancel_requested or execution.state in TERMINAL))
        and not (record.parked and execution.state in TERMINAL)
        and (record.debt == 0 if execution.state in TERMINAL else record.debt >= 0)
    ):
        return False
    if not record.suspended:
        return not record.waiting_for
    # A new job may be suspended before its first lease, to wait for the job that had its key.
    is_successor = execution.tries is None and bool(record.waiting_for)  # see `send_or_start`
    if execution.state is not ExecutionState.SCHEDULED or not (execution.resumes or is_successor):
        return False
    if not record.waiting_for or record.cleanup is not None:  # which is due by its deadline
        return True
    return execution.due_ms >= table.resumes_ms(record.waiting_for, 0)


def _is_valid_checkpoint(checkpoint: Checkpoint) -> bool:
    times = (checkpoint.created_ms, checkpoint.finished_ms, checkpoint.until_ms)
    is_reply = checkpoint.kind is CheckpointKind.VALUE and bool(reply_in(checkpoint.message))
    return (
        all(0 <= time_ms <= MAX_TIME_MS for time_ms in times)
        and bool(checkpoint.child or checkpoint.awaited) is (checkpoint.kind is CheckpointKind.CALL)
        and (checkpoint.acquisition is not None) is (checkpoint.kind is CheckpointKind.ACQUIRE)
        and bool(checkpoint.message) is (checkpoint.kind is CheckpointKind.RECEIVE or is_reply)
    )
