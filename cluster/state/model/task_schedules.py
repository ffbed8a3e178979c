"""The schedules that were put for a task: which jobs they are, and which options are their own.

A *put* is a program's request to create or replace a named schedule. Such a schedule *follows* its
task: when a deploy changes the task's options, the schedule gets them too (decision 0053). Only the
options that the put has *given* itself, or that an edit has changed since, stay as they are.

Its name begins with its *home*, the queue that it was put for. That stays when it follows its task
to another queue, so the next put still finds it.
"""

from typing import Any, Final

from msgspec.structs import asdict, replace

from timeball.cluster.state.model.records import ExecutionState, Job, JobState
from timeball.cluster.state.schema.defaults import DEFAULT_POLICY, NO_OPTIONS
from timeball.cluster.state.schema.definitions import NewJob, Options
from timeball.cluster.state.schema.operations import Change
from timeball.cluster.state.schema.task_schedules import OWNER_PREFIX

FAILURE: Final = "failure"
"""The reason of a pause by `pause_on_failure`."""
# A new field of `Options` follows the task unless it is listed here.
_NOT_SETTINGS = ("task", "app", "put", "workflow", "debounce", "inherited", "expires_ms")
"""The fields of `Options` that a schedule does not take from its task's options."""


def has_task_owner(options: Options) -> bool:
    """Return whether a named job with these options is a task's schedule."""
    is_tagged = any(tag.startswith(OWNER_PREFIX) for tag in options.tags)
    return is_tagged and bool(options.task) and options.workflow is None


def is_paused_by_hand(job: Job) -> bool:
    """Return whether a paused schedule waits for the operator who has paused it.

    A program pauses the schedules of its users for as long as they like.
    """
    assert job.recurrence is not None
    # This decides which pauses are reported as possibly forgotten. A timed one ends by itself.
    if job.recurrence.resume_ms or job.recurrence.pause_reason == FAILURE:
        return False
    return not any(tag.startswith(OWNER_PREFIX) for tag in job.options.tags)


def home_of(job: Job) -> str:
    """Return the queue with which the name of a task's schedule begins; "" for any other job."""
    recurrence = job.recurrence
    put = job.options.put
    if recurrence is None or not recurrence.name or not has_task_owner(job.options):
        return ""
    # An older client's put stores no `TaskPut`. Such a job is still in the queue of its name.
    return job.queue if put is None else put.home


def name_given(job: Job) -> str:
    """Return the name that the put gave. If it is not stored, return one that finds the job too."""
    assert job.recurrence is not None
    put = job.options.put
    if put is not None and put.name:
        return put.name
    return job.recurrence.name.removeprefix(f"{home_of(job)}.")


def shown_name(job: Job) -> str:
    """Return a recurring job's name, or the put's if that had to be rewritten; "" without one."""
    assert job.recurrence is not None
    name = job.recurrence.name
    given = name_given(job)
    return name if name.endswith(f".{given}") else given


def can_follow(job: Job) -> bool:
    """Return whether a job is a task's schedule that has runs to come or to finish."""
    recurrence = job.recurrence
    # The last runs of an ended schedule follow too, as the old queue may have no worker left.
    has_runs = recurrence is not None and (not recurrence.ended or bool(recurrence.live))
    return has_runs and job.state is JobState.ACTIVE and bool(home_of(job))


def settings_of(job: Job | NewJob) -> dict[str, Any]:
    """Return all that can follow a task, by the names in the API. The tags lack the owner."""
    options = job.options or NO_OPTIONS
    return {
        **{name: value for name, value in asdict(options).items() if name not in _NOT_SETTINGS},
        "tags": tuple(tag for tag in options.tags if not tag.startswith(OWNER_PREFIX)),
        "queue": job.queue,
        "priority": job.priority,
        "partition_key": job.partition_key,
        "retry": job.retry or DEFAULT_POLICY,
        "timeout_ms": job.timeout_ms,
    }


def differences(one: dict[str, Any], other: dict[str, Any]) -> set[str]:
    """Return the names of the settings that differ."""
    return {name for name, value in one.items() if other[name] != value}


def with_given(options: Options, names: set[str]) -> Options:
    """Return the options of a task's schedule in which these settings no longer follow the task."""
    if (put := options.put) is None or names.issubset(put.given):
        return options
    return replace(options, put=replace(put, given=tuple(sorted(names.union(put.given)))))


def after_edit(job: Job, change: Change, options: Options) -> Options:
    """Make what a partial change edits the schedule's own. Limits follow its payload instead."""
    before = settings_of(job)
    after = settings_of(NewJob(job.queue, b"", options=options))
    after |= {name: before[name] for name in ("partition_key", "limits", "batch")}
    after["retry"] = change.retry or job.retry
    after["priority"] = job.priority if change.priority < 0 else change.priority
    after["timeout_ms"] = job.timeout_ms if change.timeout_ms < 0 else change.timeout_ms
    return with_given(options, differences(after, before))


def in_place_of(job: Job, new: NewJob) -> NewJob:
    """Give a put the queue and the keys of the job that it replaces, unless it states them.

    Only `FollowTasks` changes those, and it may have done so since the put was parsed.
    """
    options = new.options
    if options is None or (put := options.put) is None:
        return new
    if "concurrency_key" not in put.given:
        options = replace(options, concurrency_key=job.options.concurrency_key)
    return replace(
        new,
        queue=new.queue if "queue" in put.given else job.queue,
        partition_key=new.partition_key if "partition_key" in put.given else job.partition_key,
        options=options,
    )


def only_describes_put(before: Options, after: Options) -> bool:
    """Return whether a repeated put only adds what an older client has not said, such as a name."""
    if after.put is None or (before.put is not None and before.put.given != after.put.given):
        return False
    # The caller then stores the details, but keeps the job's version and reports no change.
    return replace(before, put=after.put) == after


def changes_place(job: Job, queue: str, partition_key: str, options: Options) -> bool:
    """Return whether a job would get another queue, partition key or concurrency key."""
    place = job.queue, job.partition_key, job.options.concurrency_key
    return place != (queue, partition_key, options.concurrency_key)


def must_wait(job: Job, queue: str, partition_key: str, options: Options) -> bool:
    """Return whether a run that has begun keeps a schedule from taking this queue and options.

    A lease or a held key counts against its queue and key. The workers of a pinned run's version
    may lack the new queue, name or tags.
    """
    assert job.recurrence is not None
    moves = changes_place(job, queue, partition_key, options)
    reroutes = moves or (options.task, options.requires) != (job.options.task, job.options.requires)
    if not reroutes:
        return False
    for run in job.recurrence.live.values():
        holds_key = run.table is not None and run.table.holds_key
        if run.version or (moves and (holds_key or run.state is not ExecutionState.SCHEDULED)):
            return True
    return False
