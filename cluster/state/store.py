"""Changes to the replicated records and to the indexes derived from them.

The store keeps records and indexes consistent. The rules of the operations are in `apply`, and
change records only through the store.
"""

# Compiled with mypyc.

from __future__ import annotations

from typing import Final

from timeball.cluster.state.model.events import EventKind
from timeball.cluster.state.model.expiry import EXPIRED, expires_by
from timeball.cluster.state.model.overlap import first_in_line
from timeball.cluster.state.model.records import (
    Execution,
    ExecutionState,
    Job,
    JobState,
    Origin,
    OutcomeKind,
    QueueCounts,
    Recurrence,
    origin_of,
)
from timeball.cluster.state.model.sizes import execution_bytes, kept_bytes
from timeball.cluster.state.model.timetable_history import outcome_of, record_outcome
from timeball.cluster.state.model.transitions import TERMINAL, TransitionEvent, move
from timeball.cluster.state.schema import feature_levels
from timeball.cluster.state.schema.defaults import NO_OPTIONS
from timeball.cluster.state.store_records import EndedJob, StoreRecords

NO_EXECUTIONS: Final[dict[int, Execution]] = {}
"""Shared by one-shot jobs before and after they have an execution. Never modified."""

# Module constants: reading an enum member from its class takes ten times as long.
_SCHEDULED: Final = ExecutionState.SCHEDULED
_LEASED: Final = ExecutionState.LEASED
_RUNNING: Final = ExecutionState.RUNNING
_SUCCEEDED: Final = ExecutionState.SUCCEEDED
_DEAD: Final = ExecutionState.DEAD
_SKIPPED: Final = ExecutionState.SKIPPED
_ACTIVE: Final = JobState.ACTIVE
_COMPLETED: Final = JobState.COMPLETED
_CLAIM: Final = TransitionEvent.CLAIM
_CREATED: Final = EventKind.CREATED


class Store(StoreRecords):
    """The whole replicated state, with the changes that keep its indexes consistent."""

    def add_job(self, job: Job) -> None:
        """Add a job without executions, creating its queue if necessary. Its size is set."""
        counts = self.queues.get(job.queue)
        if counts is None:
            counts = self.queues[job.queue] = QueueCounts(job.queue)
            self.queue_names.add(job.queue)
        counts.jobs += 1
        if job.options is not NO_OPTIONS:
            job.options = self.share_options(job.options)
            counts.count_options(job.options, 1)
        job.queue = counts.name
        self.jobs.add(job)
        self.plan(job)
        recurrence = job.recurrence
        if recurrence is not None and not recurrence.ended:
            self.recharge_schedule(job)
            self.recurring.add(job)
            if recurrence.name:
                self.names[recurrence.name] = job

    def plan(self, job: Job) -> None:
        """Index a job's timetable by the time of its next advance."""
        if job.timetable_advances:
            self.timetables.add(job.next_advance_ms, job)
        else:
            self._count_stopped(job, 1)

    def unplan(self, job: Job) -> None:
        """Undo `plan`. Call this before changing anything that `plan` reads."""
        if job.timetable_advances:
            self.timetables.discard(job.next_advance_ms, job)
        else:
            self._count_stopped(job, -1)

    def _count_stopped(self, job: Job, one: int) -> None:
        recurrence = job.recurrence
        if recurrence is not None and not recurrence.ended:
            self.paused += one if recurrence.paused_ms else 0
            self.parked += one if recurrence.parked else 0

    def add_execution(
        self, job: Job, nominal_ms: int, due_ms: int, sequence: int, *, in_order: bool = True
    ) -> Execution:
        """Create the occurrence of `job` at `nominal_ms`, scheduled for `due_ms`.

        To add many past occurrences, pass `in_order=False` and call `put_in_order` afterwards.
        """
        execution = Execution(job, nominal_ms, due_ms, sequence)
        recurrence = job.recurrence
        if recurrence is None:
            job.executions = execution
        else:
            assert isinstance(job.executions, dict)
            if in_order:
                _insert(job.executions, execution)
            else:
                job.executions[nominal_ms] = execution
            recurrence.live[nominal_ms] = execution
        self.pending.add(execution.due_ms, execution)
        counts = self.queues[job.queue]
        self._charge_unfinished(execution, counts)
        counts.scheduled += 1
        counts.total_created += 1
        self.counters.created += 1
        self.touched.append(execution)
        self.events.add(_CREATED, 0, job.queue, job.id, nominal_ms, 0, 0, execution.due_ms, "", "")
        if job.options is not NO_OPTIONS:
            self.events.note_task(job)
            if expires_by(execution, execution.due_ms):
                self.skip_expired(execution, TransitionEvent.SKIP)
        return execution

    def _charge_unfinished(self, execution: Execution, counts: QueueCounts) -> None:
        """Do what `charge` does, without its lookups."""
        size = execution.size = execution_bytes(execution)
        counts.size += size
        self.memory.jobs += size

    def put_in_order(self, job: Job) -> None:
        """Sort a recurring job's executions by nominal time."""
        executions = job.executions
        assert isinstance(executions, dict)
        in_order = sorted(executions.items())
        executions.clear()
        executions.update(in_order)

    def lease(self, execution: Execution, token: int) -> None:
        """Move a scheduled execution to leased. The caller adds the attempt with this token."""
        move(execution, _CLAIM, _LEASED)
        self.pending.discard(execution.due_ms, execution)
        if execution.attempts_used:
            self.retrying.pop(execution, None)
        self.leased[token] = execution
        job = execution.job
        counts = self.queues[job.queue]
        counts.scheduled -= 1
        counts.leased += 1
        if job.options is not NO_OPTIONS:
            count_key(counts, job, 1)
            self.events.note_task(job)
        self.touched.append(execution)

    def reschedule(self, execution: Execution, event: TransitionEvent, due_ms: int) -> None:
        """Schedule an execution again for `due_ms`, but not before its previous due time.

        If it would have expired by then, it is skipped instead.
        """
        if execution.state is not _SCHEDULED:  # a late report may shorten a backoff
            due_ms = max(due_ms, execution.due_ms)
        if expires_by(execution, due_ms):
            self.skip_expired(execution, event)
            return
        counts = self.queues[execution.job.queue]
        self._leave(execution, counts)
        move(execution, event, _SCHEDULED)
        execution.due_ms = due_ms
        self.pending.add(due_ms, execution)
        if execution.attempts_used:
            self.retrying[execution] = None
        self._charge_unfinished(execution, counts)
        counts.scheduled += 1
        self.touched.append(execution)
        self.events.moved(execution, event, "")
        recurrence = execution.job.recurrence
        if recurrence is not None:
            if event is TransitionEvent.REPLAY:
                recurrence.live[execution.nominal_ms] = execution
            self._touch_first_in_line(execution.job)

    def finish(self, execution: Execution, event: TransitionEvent, target: ExecutionState) -> None:
        """Move an execution to a terminal state, and complete its job if nothing remains."""
        job = execution.job
        counts = self.queues[job.queue]
        self._leave(execution, counts)
        move(execution, event, target)
        execution.finished_ms = self.log_time_ms
        if job.recurrence is not None:
            self._leave_line(job, job.recurrence, execution)
        execution.size = execution_bytes(execution)
        if target is _DEAD:
            self.memory.dead += execution.size
            self.dead[execution] = None
            self.dead_bytes += kept_bytes(execution)
            counts.dead += 1
            counts.total_dead += 1
        else:
            self.memory.finished += execution.size
            self.finished.append(execution)
            self.finished_bytes += kept_bytes(execution)
            if target is _SUCCEEDED:
                counts.succeeded += 1
                counts.total_succeeded += 1
            elif target is _SKIPPED:
                counts.skipped += 1
                counts.total_skipped += 1
            else:
                counts.cancelled += 1
                counts.total_cancelled += 1
        self.touched.append(execution)
        self.events.moved(execution, event, execution.reason)
        if self.workflows.running:
            self.workflows.execution_ended(execution, self.events)
        if job.state is _ACTIVE:
            self.complete_if_idle(job)
        else:
            self.free_key_if_idle(job)

    def _leave_line(self, job: Job, recurrence: Recurrence, execution: Execution) -> None:
        """Remove an ended occurrence from its job's line, which may unblock the next."""
        del recurrence.live[execution.nominal_ms]
        if execution.state is not _DEAD:  # which may be replayed
            recurrence.begun.pop(execution.nominal_ms, None)
        self._touch_first_in_line(job)

    def _touch_first_in_line(self, job: Job) -> None:
        """Mark a job's first occurrence as touched, because it may have been blocked until now."""
        # A cancel ends the whole line, and searching it for each occurrence would be quadratic.
        # The level decides because the number of touched records sets the pace of retention.
        if job.state is JobState.CANCELLED and self.level >= feature_levels.LINEAR_CANCEL:
            return
        first = first_in_line(job)
        if first is not None and first.state is _SCHEDULED:
            self.touched.append(first)

    def request_cancel(self, execution: Execution, why: str = "") -> None:
        """Ask the worker or the workflow that holds an execution to stop."""
        execution.cancel_requested = True
        self.events.of_execution(execution, EventKind.CANCEL_REQUESTED, why=why)
        self.touched.append(execution)
        if execution.job.options.workflow is not None:
            self.workflows.stopping.append(execution)

    def skip(self, execution: Execution, kind: OutcomeKind, reason: str) -> None:
        """Skip a scheduled occurrence, and record that in its reason and in the totals."""
        self.will_change(execution)
        recurrence = execution.job.recurrence
        assert recurrence is not None
        execution.reason = f"{kind.name.lower()}:{reason}"
        self.finish(execution, TransitionEvent.SKIP, _SKIPPED)
        if origin_of(execution) is Origin.TIMETABLE:
            recurrence.fired -= 1
            self.count_outcomes(recurrence, kind, 1)

    def skip_expired(self, execution: Execution, event: TransitionEvent) -> None:
        """Skip an execution that has expired, or will expire before its next attempt."""
        self.will_change(execution)
        execution.reason = EXPIRED
        self.finish(execution, event, _SKIPPED)
        self.counters.skipped_expired += 1
        recurrence = execution.job.recurrence
        if recurrence is not None and origin_of(execution) is Origin.TIMETABLE:
            recurrence.fired -= 1
            self.count_outcomes(recurrence, OutcomeKind.SKIPPED, 1)

    def count_outcomes(self, recurrence: Recurrence, kind: OutcomeKind, count: int) -> None:
        """Add nominal times that get no run to the job's and the cluster's totals."""
        if kind is OutcomeKind.COALESCED:
            recurrence.coalesced += count
            self.counters.coalesced += count
        elif kind is OutcomeKind.SKIPPED:
            recurrence.skipped += count
            self.counters.skipped += count
        else:
            assert kind is OutcomeKind.MISSED
            recurrence.missed += count
            self.counters.missed += count

    def withdraw(self, execution: Execution) -> None:
        """Remove an occurrence that is not yet due, as if it had never been created."""
        self.will_change(execution)
        job = execution.job
        recurrence, executions = job.recurrence, job.executions
        assert recurrence is not None
        assert isinstance(executions, dict)
        counts = self.queues[job.queue]
        self._leave(execution, counts)
        move(execution, TransitionEvent.WITHDRAW, _SKIPPED)
        counts.total_skipped += 1
        self.counters.withdrawn += 1
        recurrence.made -= 1
        recurrence.fired -= 1
        del recurrence.live[execution.nominal_ms]
        del executions[execution.nominal_ms]
        self.touched.append(execution)
        self.events.moved(execution, TransitionEvent.WITHDRAW, "")

    def _leave(self, execution: Execution, counts: QueueCounts) -> None:
        """Take an execution out of the index of the state that it is about to leave."""
        state = execution.state
        if state is _SCHEDULED:
            self.pending.discard(execution.due_ms, execution)
            self.retrying.pop(execution, None)
            counts.scheduled -= 1
        elif state is _LEASED or state is _RUNNING:
            del self.leased[execution.token]
            counts.leased -= 1
            if execution.job.options is not NO_OPTIONS:
                count_key(counts, execution.job, -1)
        else:
            assert state is _DEAD, "only a dead execution leaves a terminal state"
            del self.dead[execution]
            self.dead_bytes -= kept_bytes(execution)
            self.memory.dead -= execution.size
            counts.dead -= 1
            execution.finished_ms = 0
            return
        counts.size -= execution.size
        self.memory.jobs -= execution.size

    def end_timetable(self, job: Job) -> None:
        """End a job's timetable, so that it creates no further occurrence."""
        recurrence = job.recurrence
        if recurrence is not None and not recurrence.ended:
            self.unplan(job)
            recurrence.ended = True
            self.recharge_job(job)
            self.names.pop(recurrence.name, None)
            self.recurring.remove(job)
            self.touched.append(job)
            if not job.executions:
                self.finished.append(EndedJob(job, self.log_time_ms))
                self.finished_bytes += kept_bytes(job)
                self.memory.finished += job.size

    def complete_if_idle(self, job: Job) -> None:
        """Complete an active job that has no current or future execution."""
        if is_idle(job):
            job.state = _COMPLETED
            if job.recurrence is not None:
                self.events.of_job(job, EventKind.JOB_COMPLETED)
            if job.idempotency_key:
                self.keys.release(job.id)

    def free_key_if_idle(self, job: Job) -> None:
        """Release a cancelled job's held idempotency key once its last execution has ended."""
        if job.idempotency_key and is_idle(job):
            self.keys.release(job.id)

    def purge_dead(self, execution: Execution, reason: str) -> None:
        """Delete a dead execution."""
        self.events.of_execution(execution, EventKind.PURGED, why=reason)
        del self.dead[execution]
        self.dead_bytes -= kept_bytes(execution)
        self.drop_execution(execution)

    def drop_execution(self, execution: Execution) -> None:
        """Delete a terminal execution that has been removed from `finished` or `dead`.

        An ended job is deleted with its last execution. Job and execution refer to each other and
        are invisible to the garbage collector, so the cycle is broken here.
        """
        if self.dump is not None:
            self.dump.keep_execution(execution)
        job = execution.job
        counts = self.queues[job.queue]
        state = execution.state
        if state is _DEAD:
            self.memory.dead -= execution.size
        else:
            self.memory.finished -= execution.size
        if state is _SUCCEEDED:
            counts.succeeded -= 1
        elif state is _DEAD:
            counts.dead -= 1
        elif state is _SKIPPED:
            counts.skipped -= 1
        else:
            counts.cancelled -= 1
        executions, recurrence = job.executions, job.recurrence
        if recurrence is None:
            job.executions = executions = NO_EXECUTIONS
        else:
            assert isinstance(executions, dict)
            del executions[execution.nominal_ms]
            recurrence.begun.pop(execution.nominal_ms, None)
            if recurrence.asked.pop(execution.nominal_ms, Origin.TIMETABLE) is Origin.TIMETABLE:
                record_outcome(recurrence, outcome_of(execution))
                self.recharge_schedule(job)
        if not executions and job.state is not _ACTIVE:
            self.drop_job(job)

    def drop_job(self, job: Job) -> None:
        """Delete an ended job that has no execution."""
        assert not job.executions
        assert job.state is not _ACTIVE
        if self.dump is not None:
            self.dump.keep_job(job)
        if job.idempotency_key:
            self.keys.drop(job.id)
        if self.workflows.steps_by_job:
            self.workflows.job_dropped(job.id)
        self.jobs.remove(job)
        counts = self.queues[job.queue]
        counts.jobs -= 1
        if job.options is not NO_OPTIONS:
            counts.count_options(job.options, -1)
        if counts.jobs == 0:
            del self.queues[job.queue]
            self.queue_names.remove(job.queue)


def count_key(counts: QueueCounts, job: Job, one: int) -> None:
    """Count the start (1) or end (-1) of a lease under its job's concurrency key or workflow."""
    if job.options.workflow is not None:
        counts.leased_to_workflows += one
    key = job.options.concurrency_key
    if key:
        leased = counts.leased_by_key.get(key, 0) + one
        if leased:
            counts.leased_by_key[key] = leased
        else:
            del counts.leased_by_key[key]


def is_idle(job: Job) -> bool:
    """Return whether a job has no current or future execution."""
    executions = job.executions
    if type(executions) is Execution:
        return executions.state in TERMINAL
    recurrence = job.recurrence
    assert recurrence is not None
    return recurrence.ended and not recurrence.live


def _insert(executions: dict[int, Execution], execution: Execution) -> None:
    """Insert an execution by nominal time. The cost is linear in the few later ones."""
    later: list[Execution] = []
    while executions and next(reversed(executions)) > execution.nominal_ms:
        later.append(executions.popitem()[1])
    executions[execution.nominal_ms] = execution
    executions.update([(one.nominal_ms, one) for one in reversed(later)])
