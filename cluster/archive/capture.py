"""Turns the records that an entry has finished into rows. This runs on the event loop.

This is a job's last step. After each entry, every node's `feed` makes a `Capture` and buffers its
rows, which a child process then stores on disk. The archive is not replicated: the nodes agree
because they derive the same rows, in the same order, from the same log. A row's *position* is the
entry's index followed by the row's number within the entry.

A row is built as a plain tuple in the order of `rows.Row`. It refers to payloads and results
without copying them, so it is cheap to build whatever their size. Small, ordinary successes are
cheaper still: they are written straight into the bytes of a *pack*, by filling in a *template* that
is shared by the executions of one shape (see `packing`). Start reading at `Capture.finished`.
"""

# Compiled with mypyc.

from typing import Any, Final

from timeball.cluster.archive import rows
from timeball.cluster.archive.packing import FREQUENT, Packer, Templates, duration_ms, lag_ms
from timeball.cluster.archive.rebuild import SUMMARY_FIELDS
from timeball.cluster.state.apply.retention import RETENTION
from timeball.cluster.state.indexes.idempotency_keys import IdempotencyKeys
from timeball.cluster.state.indexes.workflows import Workflows
from timeball.cluster.state.model.attempts import UNCOUNTED, Attempt, Outcome
from timeball.cluster.state.model.events import EventBatch, EventKind
from timeball.cluster.state.model.records import Execution, Job, JobRecord, JobState, RunDetails
from timeball.cluster.state.model.run_facts import run_details
from timeball.cluster.state.model.sizes import kept_bytes
from timeball.cluster.state.model.workflows import Workflow
from timeball.cluster.state.schema.defaults import NO_OPTIONS
from timeball.cluster.state.snapshot.writer import job_fields

PART_BYTES: Final = 512 * 1024
"""The rows of an entry are cut into parts of about this size, by `sizes.kept_bytes`.

The feed encodes large parts one at a time, so that a large entry does not stall the event loop.
"""
MESSAGE_CHARS: Final = 300
"""How much of an error message a row has outside its record."""
_REMOVAL_BYTES: Final = 100
_PLACES: Final[int] = 1 << rows.PLACE_BITS
_FAILURES: Final = (Outcome.FAILED, Outcome.LEASE_EXPIRED, Outcome.TIMED_OUT)
_SUCCEEDED: Final = Outcome.SUCCEEDED
_STEP_ENDED: Final = EventKind.WORKFLOW_STEP_ENDED
_NO_LABELS: Final[tuple[str, ...]] = ()
_PAYLOAD: Final[int] = JobRecord.__struct_fields__.index("payload")

_STEPS_PART_BYTES: Final = 64 * 1024
_STEP_BYTES: Final = 128
_EDGE_BYTES: Final = 4
"""Estimates. A part has at most 512 steps, so one is decoded without stalling the event loop."""


class Part:
    """Consecutive rows and packs of one entry, and their estimated size."""

    def __init__(self) -> None:
        self.rows: list[Any] = []
        self.size = 0


class Capture:
    """The rows of one entry. Every node gives them the same positions.

    `_position` is that of the next row. A row takes one position whether it is packed or not,
    because nodes differ in the templates that they have learnt. `_packer` has only the latest rows,
    so it is finished before any other row is added, which keeps `parts` in the order of positions.

    Example: the entry ends a, b, c and d, and c has failed. The result is a pack of a and b at 0
    and 1, the row of c at 2, and a pack of d at 3.
    """

    def __init__(
        self,
        index: int,
        time_ms: int,
        keys: IdempotencyKeys,
        workflows: Workflows,
        templates: Templates | None = None,
    ) -> None:
        """Without `templates` it makes no packs."""
        self.parts: list[Part] = []
        self._position = index * _PLACES
        self._time_ms = time_ms
        self._keys = keys
        self._templates = templates
        self._packer: Packer | None = None
        self._steps_by_job = workflows.steps_by_job
        self._has_steps = bool(workflows.steps_by_job)
        self.deleted_runs: dict[Execution, RunDetails] = {}
        """The details of executions that their recurring jobs may no longer have.

        Retention may delete a run in the entry that ends it, before this class sees the entry.
        """
        self._events: EventBatch | None = None
        self._ended_steps: dict[int, tuple[int, str]] | None = None

    def _add(self, row: Any, size: int) -> None:
        self._finish_pack()
        self._append(row, size)
        self._position += 1

    def _append(self, item: Any, size: int) -> None:
        parts = self.parts
        if not parts or parts[-1].size >= PART_BYTES:
            parts.append(Part())
        part = parts[-1]
        part.rows.append(item)
        part.size += size

    def _pack(self, execution: Execution) -> bool:
        """Add an execution to a pack, and return whether that was possible."""
        template = None if self._templates is None else self._templates.of(execution)
        # A template has no place for the workflow and the name of a step.
        if template is None or (self._has_steps and self._step_of(execution) is not None):
            return False
        schedule: object = None
        if (recurrence := execution.job.recurrence) is not None:
            details = self._details_of(execution)
            _, earlier_definition, _ = details
            if earlier_definition is not None:  # it may be large, and a pack copies its rows
                return False
            schedule = recurrence.stored_for_run(execution.nominal_ms, details)
        # Learning a template costs as much as several rows, so a rare shape gets none.
        template.uses += 1
        if template.uses == FREQUENT:
            template.learn(self._row_of(execution))
        # Learning fails if one of the row's values looks like a *hole*, the marker for a value to
        # fill in. It is tried only once, so that shape then stays in ordinary rows.
        if not template.parts:
            return False
        packer = self._packer
        if packer is None or not packer.takes(execution):
            self._finish_pack()
            packer = Packer(self._position, execution, template)
            self._packer = packer
        packer.add(execution, template, schedule)
        self._position += 1
        return True

    def _details_of(self, execution: Execution) -> RunDetails:
        return self.deleted_runs.get(execution) or run_details(execution)

    def _finish_pack(self) -> None:
        if self._packer is not None:
            pack = self._packer.finish()
            self._append(pack, len(pack.body))
            self._packer = None

    def rewound(self) -> None:
        """Record that the entry has set log time back."""
        # Only a repair does that. This row makes the archive correct the times of earlier rows.
        self._add((self._position, rows.REWOUND, 0, 0, self._time_ms), _REMOVAL_BYTES)

    def removals(self, events: EventBatch) -> set[tuple[int, int]]:
        """Record the entry's replays, and its purges except by retention. Return the purged.

        Such a row removes the dead letter's earlier row. Retention only frees memory, and the
        archive is there to outlast it.
        """
        died: set[tuple[int, int]] = set()
        purged: set[tuple[int, int]] = set()
        for kind, state, queue, job, nominal_ms, _, _, _, _, why in events:
            name = (job, nominal_ms)
            if kind == EventKind.PURGED and why != RETENTION:
                purged.add(name)
                removal = rows.PURGED
            elif kind == EventKind.REPLAYED and name not in died:
                # One that died in this same entry is waiting again, so its death gets no row.
                removal = rows.REPLAYED
            else:
                if state in (rows.DEAD, rows.CANCELLED, rows.SKIPPED):
                    died.add(name)
                continue
            row = (
                self._position,
                removal,
                job,
                nominal_ms,
                self._time_ms,
                queue,
                events.task_of(job),
            )
            self._add(row, _REMOVAL_BYTES)
        return purged

    def finished(self, touched: list[Execution | Job], purged: set[tuple[int, int]]) -> None:
        """Record the executions that have finished, and the recurring jobs that have ended."""
        seen: set[Execution] = set()
        ended: dict[Job, None] = {}  # not a set, whose order would differ between nodes
        for record in touched:
            if isinstance(record, Execution):
                if record.finished_ms and record not in seen:
                    seen.add(record)
                    job = record.job
                    # The removals precede these rows, so a row would bring a purged one back.
                    is_purged = bool(purged) and (job.id, record.nominal_ms) in purged
                    if not is_purged and not self._pack(record):
                        self.execution(record)
                    if job.recurrence is not None and job.state is not JobState.ACTIVE:
                        ended[job] = None
            elif record.state is not JobState.ACTIVE:
                ended[record] = None
        self._finish_pack()
        for job in ended:
            if job.recurrence is not None:  # a one-time job is in the row of its execution
                self._job(job)

    def execution(self, execution: Execution) -> None:
        """Record a finished execution in a row of its own."""
        job = execution.job
        size = kept_bytes(execution)
        if job.recurrence is not None and job.options.workflow is not None:
            size += len(job.options.workflow.steps)  # the row has the schedule's encoded steps
        self._add(self._row_of(execution), size)

    def _row_of(self, execution: Execution) -> Any:
        """Return the fields of `rows.Row`: what searches and statistics need, and the records."""
        job = execution.job
        tries = execution.tries
        worker = error_type = message = task = ""
        lag = duration = -1
        failed = 0
        labels = _NO_LABELS
        if tries is not None:
            # `tries` is a single attempt, or a tuple of several.
            last = tries if isinstance(tries, Attempt) else tries[-1]
            is_retried = last is not tries
            worker = last.worker
            lag = lag_ms(execution, last)
            duration = duration_ms(last)
            if is_retried or last.outcome is not _SUCCEEDED:
                failed = _failed_attempts(execution)
                # Labels let a search by worker find the earlier attempts too.
                others = {one.worker for one in execution.attempts if one.worker != worker}
                labels = tuple([rows.WORKER + name for name in sorted(others)])
                if is_retried:
                    labels += (rows.RETRIED,)
            if last.error is not None:
                error_type = last.error.error_type
                message = last.error.message[:MESSAGE_CHARS]
        queue = job.queue
        tags = _NO_LABELS
        if job.options is not NO_OPTIONS:
            task = job.options.task
            tags = job.options.tags
        if job.recurrence is None:
            fields = job_fields(job, self._keys)
        else:
            details = self._details_of(execution)
            fields = run_fields(execution, details, self._keys)
            # If the schedule was edited since, the row shows what this run ran with.
            _, kept, _ = details
            if kept is not None:
                queue = kept.queue or queue
                if kept.task is not None:
                    task = kept.task
                    tags = kept.tags
        if tags or job.idempotency_key:
            labels += _labels_of(tags, job.idempotency_key)
        # The record of a one-time job contains its execution, unless retention has parted them.
        body = (fields, None if job.executions is execution else execution.stored())
        step = self._step_of(execution) if self._has_steps else None
        if step is not None:
            labels += (rows.LABEL + rows.workflow_label(step[0]),)
        row: Any = (
            self._position,
            int(execution.state),
            job.id,
            execution.nominal_ms,
            execution.finished_ms,
            queue,
            task,
            job.recurrence is not None,
            worker,
            error_type,
            message,
            lag,
            duration,
            failed,
            execution.reason,
            labels,
            body,
        )
        return row if step is None else (*row, step)

    def expect_steps(self, events: EventBatch) -> None:
        """Note that steps of workflows may have ended in the entry that has these events."""
        # `steps_by_job` may be empty by now, because a job that retention deletes is taken out.
        self._has_steps = True
        self._events = events

    def _step_of(self, execution: Execution) -> tuple[int, str] | None:
        """Return the workflow's id and the step's name, if the execution is that of a step."""
        job = execution.job
        step = self._steps_by_job.get(job.id)
        if step is not None:
            return step[0].workflow.id, step[0].name_of(step[1])
        if self._events is None or job.executions is execution or job.recurrence is not None:
            return None
        # Retention has removed this one-time job in the entry that ended it. If it was a step, only
        # the entry's events still say so.
        if self._ended_steps is None:
            self._ended_steps = {
                job_id: (workflow_id, name)
                for kind, _, _, job_id, _, workflow_id, _, _, name, _ in self._events
                if kind == _STEP_ENDED
            }
        return self._ended_steps.get(job.id)

    def workflow(self, workflow: Workflow) -> None:
        """Record a workflow that has ended. A retry makes it end, and be recorded, again."""
        parts = step_parts(workflow)
        state = workflow.state.name.lower()
        queue = min(workflow.queues) if len(workflow.queues) == 1 else ""
        origin = workflow.started_by
        row = rows.Row(
            position=self._position,
            state=rows.WORKFLOW,
            job=workflow.id,
            nominal_ms=0 if origin is None else origin[0],
            finished_ms=self._time_ms,
            queue=queue,
            task=workflow.name,
            reason=state,
        )
        row.labels = tuple([rows.USES + name for name in sorted(workflow.queues)])
        row.body = rows.as_body(
            SUMMARY_FIELDS.stored(workflow, sorted(workflow.queues), len(parts))
        )
        self._add(row, len(row.body))
        for steps, size in parts:
            # A tuple, because a `Row` needs its body encoded now. The constants are its defaults.
            head = (self._position, rows.STEPS, workflow.id, 0, self._time_ms, queue)
            self._add((*head, "", False, "", "", "", -1, -1, 0, state, _NO_LABELS, steps), size)

    def _job(self, job: Job) -> None:
        """Record a recurring job that has ended."""
        # Encoded at once, because the record refers to collections that may still change.
        # The arguments of its runs are only in their own rows, where an erase finds them.
        assert job.recurrence is not None
        schedule = job.recurrence.stored_without_definitions()
        body = rows.as_body((job_fields(job, self._keys, schedule), None))
        row = rows.Row(
            position=self._position,
            state=rows.JOB,
            job=job.id,
            # This is later than any run, so the row is the job's latest, and lists of runs omit it.
            nominal_ms=rows.JOB_NOMINAL_MS,
            finished_ms=self._time_ms,
            queue=job.queue,
            recurring=True,
            body=body,
        )
        self._add(row, len(body))


def _failed_attempts(execution: Execution) -> int:
    """Count the failures since the last replay, whose row has counted the earlier ones."""
    counted = [one for one in execution.attempts if one.outcome not in UNCOUNTED]
    used = execution.attempts_used
    if used and counted and counted[-1].outcome not in _FAILURES:
        return used - 1  # every attempt before the last has failed, or there would be no other
    return used


def run_fields(run: Execution, details: RunDetails, keys: IdempotencyKeys) -> tuple[Any, ...]:
    """Return the `JobRecord` fields of a schedule's run, with no payload but the run's own."""
    job = run.job
    assert job.recurrence is not None
    fields = job_fields(job, keys, job.recurrence.stored_for_run(run.nominal_ms, details))
    _, kept, _ = details  # the definition that it ran with, if the schedule was edited since
    if kept is None:
        return fields
    return (*fields[:_PAYLOAD], kept.payload, *fields[_PAYLOAD + 1 :])


def _labels_of(tags: tuple[str, ...], idempotency_key: str) -> tuple[str, ...]:
    """Return the further values by which an execution can be found."""
    labels = [rows.TAG + tag for tag in tags]
    if idempotency_key:
        labels.append(rows.KEY + idempotency_key)
    return tuple(labels)


def step_parts(workflow: Workflow) -> list[tuple[list[Any], int]]:
    """Return the steps as lists of `StepRecord` fields, each list with its estimated size.

    Payloads are left out, because the row of each step's execution has them.
    """
    parts: list[tuple[list[Any], int]] = []
    steps: list[Any] = []
    size = 0
    for subgraph in workflow.subgraphs.values():
        owner = subgraph.owner
        head: Any = (subgraph.number, -1 if owner is None else owner.number, subgraph.owner_place)
        for place, step in enumerate(subgraph.graph.steps):
            job = step.job
            end = subgraph.ends[place]
            after = step.after
            task = "" if job.options is None else job.options.task
            state = subgraph.states[place]
            steps.append((step.name, job.queue, task, after, step.when, state, end, head))
            head = None  # only a subgraph's first step has it
            size += _STEP_BYTES + _EDGE_BYTES * len(after) + (0 if end is None else len(end.result))
            if size >= _STEPS_PART_BYTES:
                parts.append((steps, size))
                steps = []
                size = 0
    if steps:
        parts.append((steps, size))
    return parts
