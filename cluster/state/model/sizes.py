"""The sizes of records: `kept_bytes` for the retention settings, the rest for the memory budget.

Records are removed and refused by these sizes, so they are part of the replicated rules. The flat
amounts are those of CPython's objects, rounded up.

A job and an execution cache their sizes, so a change of state is an addition. The rest of the state
is summed once per entry.
"""

# Compiled with mypyc.

from typing import Final

from timeball.cluster.state.model.attempts import Attempt
from timeball.cluster.state.model.durable import RECORD_BYTES
from timeball.cluster.state.model.records import Execution, Job, Recurrence
from timeball.cluster.state.model.run_facts import payload_of
from timeball.cluster.state.model.transitions import TERMINAL
from timeball.cluster.state.schema.defaults import DEFAULT_POLICY, NO_OPTIONS
from timeball.cluster.state.schema.definitions import (
    At,
    Cron,
    Dates,
    NewJob,
    Options,
    Reaction,
    RetryPolicy,
    Timetable,
)
from timeball.cluster.state.schema.named_limits import Uses
from timeball.cluster.state.schema.worker_profiles import WorkerProfile

KEPT_RECORD: Final = 400
"""The size of a record without payload, result and errors."""

_CHARACTER: Final = 4
"""The maximum encoded size of one character."""

JOB_BYTES: Final = 250
EXECUTION_BYTES: Final = 450
"""Includes the first attempt, so that leasing accepted work needs no further room."""
_OUTCOME: Final = 200
"""One entry of a schedule's history."""
_BACKFILLED_TIME: Final = 200
_ATTEMPT: Final = 200
_SCHEDULE: Final = 1_500
_DEADLINE: Final = 600
_DEBOUNCE: Final = 450
"""The setting, and the job's line in the index."""
_ENDING: Final = 400
"""What a reaction's payload has beyond that of the ended job, with a short error."""
_STRUCT: Final = 120
_STRING: Final = 60
_NUMBER: Final = 40


class Usage:
    """A number of jobs or steps, and their size in bytes."""

    def __init__(self, jobs: int, size: int) -> None:
        self.jobs = jobs
        self.size = size


def add_usage(by_queue: dict[str, Usage], queue: str, jobs: int, size: int) -> None:
    """Change a queue's usage. A queue that uses nothing is not listed."""
    usage = by_queue.get(queue)
    if usage is None:
        usage = by_queue[queue] = Usage(0, 0)
    usage.jobs += jobs
    usage.size += size
    if not usage.jobs and not usage.size:
        del by_queue[queue]


def kept_bytes(ended: Execution | Job) -> int:
    """Return the size of a finished execution with its job, or of a job that has no execution.

    It is the payload, result, progress, output, errors and table, plus a flat amount for the rest.
    Executions of a recurring job share one payload but each is charged for it, so the sum is an
    upper bound. The size changes only with that payload, or when a dead parent's child ends.
    """
    if isinstance(ended, Job):
        return KEPT_RECORD + len(ended.payload)
    tries = ended.tries
    size = KEPT_RECORD + len(payload_of(ended)) + len(ended.result)
    if ended.table is not None:
        size += ended.table.size
    # This shortcut for the usual success gives the same sum as the loop.
    if type(tries) is Attempt and tries.error is None:
        return size + len(tries.progress) + len(tries.output)
    for attempt in ended.attempts:
        size += len(attempt.progress) + len(attempt.output)
        error = attempt.error
        if error is not None:
            size += _text_bytes(error.error_type) + _text_bytes(error.message)
            size += _text_bytes(error.backtrace)
    return size


def _text_bytes(text: str) -> int:
    # The bound is cheap, and equal on every node. `sys.getsizeof` depends on the interpreter.
    return len(text) if text.isascii() else len(text) * _CHARACTER


def string_bytes(text: str) -> int:
    """Return the size of a string object. The empty one is shared."""
    return _STRING + _text_bytes(text) if text else 0


def job_bytes(job: Job) -> int:
    """Return the size of a job without its executions. `Job.size` caches it."""
    return string_bytes(job.tenant) + definition_bytes(
        job.payload, job.partition_key, job.idempotency_key, job.retry, job.options, job.timetable
    )


def new_job_bytes(new: NewJob) -> int:
    """Return the size that a job will have with its first execution."""
    size = EXECUTION_BYTES + string_bytes(new.tenant)
    return size + definition_bytes(
        new.payload,
        new.partition_key,
        new.idempotency_key,
        new.retry or DEFAULT_POLICY,
        new.options or NO_OPTIONS,
        new.timetable,
    )


def definition_bytes(
    payload: bytes,
    partition_key: str,
    key: str,
    retry: RetryPolicy,
    options: Options,
    timetable: Timetable | None,
) -> int:
    """Return the size of a job with these parts, and without a tenant."""
    return own_bytes(payload, partition_key, key, timetable) + settings_bytes(retry, options)


def own_bytes(payload: bytes, partition_key: str, key: str, timetable: Timetable | None) -> int:
    """Return the size of a job without its retry policy and its options."""
    size = JOB_BYTES + len(payload) + string_bytes(partition_key)
    if key:
        size += _STRUCT + string_bytes(key)
    return size if timetable is None else size + _SCHEDULE + _timetable_bytes(timetable)


def profile_bytes(profile: WorkerProfile) -> int:
    """Return the size of a worker's profile."""
    texts = (profile.queue, profile.code, *profile.apps, *profile.tags, *profile.tasks)
    return 3 * _STRUCT + _strings_bytes(texts)


def settings_bytes(retry: RetryPolicy, options: Options) -> int:
    """Return what a retry policy and options add to the size of each job that has them."""
    size = 0
    # Equal settings usually share one object, but each job is charged in full. What is shared
    # differs between nodes, for example after a restart, and sizes must not.
    if retry is not DEFAULT_POLICY:
        size += _STRUCT + _NUMBER * len(retry.delays_ms)
        size += _strings_bytes(retry.non_retryable_errors)
    if options is not NO_OPTIONS:
        size += _STRUCT + string_bytes(options.task) + string_bytes(options.concurrency_key)
        size += _strings_bytes(options.tags) + _strings_bytes(options.requires)
        size += _DEADLINE if options.deadline_ms else 0
        size += _uses_bytes(options.limits) + string_bytes(options.pin) + len(options.app)
        size += 0 if options.batch is None else _STRUCT + string_bytes(options.batch.key)
        scheduled = options.scheduled
        if scheduled is not None:
            size += _STRUCT + string_bytes(scheduled.time_zone)
        put = options.put
        if put is not None:
            texts = (put.home, put.declared_in, put.name, put.app_queue, *put.given)
            size += _STRUCT + _strings_bytes(texts) + len(put.put_in)
        workflow = options.workflow
        if workflow is not None:
            size += _STRUCT + len(workflow.steps) + _strings_bytes(workflow.queues)
        debounce = options.debounce
        if debounce is not None:
            size += _DEBOUNCE + string_bytes(debounce.key) + _strings_bytes(debounce.per)
        reaction = options.on_end
        if reaction is not None:  # so that its job needs no further room
            size += _ENDING + reaction_bytes(reaction)
    return size


def reaction_bytes(reaction: Reaction) -> int:
    """Return the size of the settings of a reaction's job."""
    size = _STRUCT + string_bytes(reaction.queue) + string_bytes(reaction.partition_key)
    size += sum(map(string_bytes, (reaction.tenant, *reaction.stated)))
    return size + settings_bytes(reaction.retry or DEFAULT_POLICY, reaction.options)


def _uses_bytes(uses: Uses) -> int:
    size = 0
    for use in uses:
        size += _STRUCT + string_bytes(use.limit) + string_bytes(use.key)
    return size


def _strings_bytes(texts: tuple[str, ...]) -> int:
    size = 0
    for text in texts:
        size += string_bytes(text)
    return size


def is_small(timetable: Timetable) -> bool:
    """Return whether a cache may keep a timetable without counting its size."""
    return _timetable_bytes(timetable) <= 2 * _SCHEDULE


def past_bytes(recurrence: Recurrence) -> int:
    """Return the size of a schedule's history, stops, backfilled times and former timetables."""
    size = _OUTCOME * (len(recurrence.history) + len(recurrence.stops))
    if recurrence.backfills is not None:
        size += _BACKFILLED_TIME * len(recurrence.backfills.ended)
    for former in recurrence.former:
        size += 2 * _STRUCT + _timetable_bytes(former.timetable)
    return size


def _timetable_bytes(timetable: Timetable) -> int:
    size = _STRUCT * (len(timetable.rules) + len(timetable.exclusions))
    for rule in timetable.rules:
        if isinstance(rule, At):
            size += _NUMBER * len(rule.times_ms)
        elif isinstance(rule, Cron):
            size += string_bytes(rule.expression)
    for exclusion in timetable.exclusions:
        if isinstance(exclusion, Dates):
            size += _STRUCT * len(exclusion.days)
        else:
            size += string_bytes(exclusion.expression)
    return size


def execution_bytes(execution: Execution) -> int:
    """Return the size of an execution. `Execution.size` caches it.

    It includes the job, because the execution keeps the job in memory. Only the unfinished
    occurrences of a schedule that goes on leave the job out: the schedule is charged for it.
    """
    job = execution.job
    tries = execution.tries
    recurrence = job.recurrence
    size = EXECUTION_BYTES + len(execution.result)
    if recurrence is None or recurrence.ended or execution.state in TERMINAL:
        size += job.size
    if recurrence is not None and recurrence.begun and execution.nominal_ms in recurrence.begun:
        kept = recurrence.begun[execution.nominal_ms]
        if kept.task is not None and execution.state in TERMINAL:
            # It is charged for a whole job, and has this payload in place of the job's.
            size += max(len(kept.payload) - len(job.payload), 0)
        else:
            size += _STRUCT + len(kept.payload) + string_bytes(kept.batch_key)
            size += _uses_bytes(kept.limits or ()) + _strings_bytes(kept.tags)
    if execution.table is not None:
        size += execution.table.size
    if tries is None:
        return size
    if isinstance(tries, Attempt):
        return size + _details_bytes(tries)
    for attempt in tries:
        size += _ATTEMPT + _details_bytes(attempt)
    # `EXECUTION_BYTES` has paid for the first attempt.
    return size - _ATTEMPT


def delivery_bytes(execution: Execution) -> int:
    """Return what an execution counts toward the size of a claim: payload and checkpoints."""
    size = len(payload_of(execution))
    table = execution.table
    if table is None:
        return size
    size += table.stream_bytes  # more than the list of their sources
    return size + table.checkpoint_bytes + RECORD_BYTES * len(table.checkpoints)


def _details_bytes(attempt: Attempt) -> int:
    size = len(attempt.progress) + len(attempt.output)
    error = attempt.error
    if error is not None:
        size += _STRING + string_bytes(error.error_type) + string_bytes(error.message)
        size += string_bytes(error.backtrace)
    return size
