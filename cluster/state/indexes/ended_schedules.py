"""Keeps the records of the named schedules that have had their last time, by `until` or `max_runs`.

An application puts a schedule again, perhaps months later, and that must not repeat its runs. So a
copy of the job outlives retention. It has no runs, and a digest for its payload. It is dropped when
its job is cancelled or erased, or when another takes the name. Once the schedule has ended, it is
also dropped for lack of memory, or if it has no owner.
"""

import hashlib
from collections import OrderedDict
from contextlib import suppress
from heapq import heappop, heappush

import msgspec

from timeball.cluster.state.model.counts import add_count
from timeball.cluster.state.model.records import Job, JobState, Recurrence, Runs
from timeball.cluster.state.model.schedule_records import copy_record, has_ended, owner_tag
from timeball.cluster.state.model.sizes import job_bytes
from timeball.cluster.state.model.task_schedules import differences, home_of, settings_of
from timeball.cluster.state.schema.defaults import NO_OPTIONS
from timeball.cluster.state.schema.definitions import NewJob
from timeball.cluster.state.schema.feature_levels import SCHEDULE_RECORDS


class EndedSchedules:
    """The copies by name, oldest first. A copy never changes, and no live job has its name."""

    def __init__(self) -> None:
        self.by_name: OrderedDict[str, Job] = OrderedDict()
        self.by_id: dict[int, Job] = {}
        self.homes: dict[str, dict[str, int]] = {}
        """Counts the schedules of tasks, by app and by `home_of`."""
        self.size = 0
        self._ownerless: list[tuple[int, int]] = []
        """A heap of the `until` and id of the copies without an owner. Some may be gone."""

    def remember(self, job: Job, level: int, now_ms: int) -> None:
        """Keep a copy of a job whose timetable has just ended, if a later put may need it."""
        recurrence = job.recurrence
        has_records = level >= SCHEDULE_RECORDS
        assert recurrence is not None
        # An owner is a program that may put it again. Without one, only a schedule that has yet to
        # reach its `until` can go on.
        is_needed = owner_tag(job.options) or (has_records and not has_ended(job, now_ms))
        if recurrence.name and is_needed:
            self.add(_copy(job, _digest(job.payload, job.options.task), has_records))
            self._drop_ownerless(now_ms)

    def add_last_success(self, job: Job) -> None:
        """Update the copy of a job whose last run has ended."""
        if (before := self.by_id.get(job.id)) is not None:
            # The copy is replaced and not changed, because a snapshot in progress may still read
            # it.
            copy = _copy(before, before.payload, True)
            record = copy.recurrence
            own = job.recurrence
            assert record is not None
            assert own is not None
            record.successes = max(record.successes, own.successes[-1:])
            self.by_name[record.name] = self.by_id[copy.id] = copy

    def add(self, copy: Job) -> None:
        """Add a copy whose name is free."""
        assert copy.recurrence is not None
        self.by_name[copy.recurrence.name] = self.by_id[copy.id] = copy
        self._count(copy, 1)
        if not owner_tag(copy.options):
            heappush(self._ownerless, (copy.recurrence.timetable.until_ms, copy.id))

    def _drop_ownerless(self, now_ms: int) -> None:
        """Drop two that have ended for each copy that is added."""
        heap = self._ownerless
        # The state has no timer. Dropping more than are added bounds both the backlog and the work.
        keep = len(self.by_id) - 2
        while heap and heap[0][0] < now_ms and len(self.by_id) > keep:
            until_ms, job_id = heappop(heap)
            copy = self.by_id.get(job_id)
            # The job may have been reopened and have ended again, with another `until`.
            is_current = copy and copy.timetable and copy.timetable.until_ms == until_ms
            if copy is not None and is_current and not owner_tag(copy.options):
                self.forget_job(job_id)

    def forget(self, name: str) -> None:
        if (copy := self.by_name.pop(name, None)) is not None:
            del self.by_id[copy.id]
            self._count(copy, -1)

    def _count(self, copy: Job, one: int) -> None:
        self.size += one * job_bytes(copy)
        if home := home_of(copy):
            homes = self.homes.setdefault(copy.options.app, {})
            add_count(homes, home, one)
            if not homes:
                del self.homes[copy.options.app]

    def forget_job(self, job_id: int) -> None:
        if (copy := self.by_id.get(job_id)) is not None and copy.recurrence is not None:
            self.forget(copy.recurrence.name)

    def shrink(self, max_bytes: int, steps: int, now_ms: int) -> None:
        """Drop up to `steps` of the oldest that have ended, while all exceed `max_bytes`."""
        for _ in range(min(steps, len(self.by_name))):
            if self.size <= max_bytes:
                return
            name, copy = next(iter(self.by_name.items()))
            if copy.planned_ms and not has_ended(copy, now_ms):  # it has a record, from level 19
                # A put goes on from this record, and would otherwise lose its count of runs and its
                # pause.
                self.by_name.move_to_end(name)
            else:
                self.forget(name)


def copy_of_ended(paused: Job) -> Job:
    """Return what would be remembered of a paused job, if a put ended it."""
    copy = _copy(paused, _digest(paused.payload, paused.options.task), True)
    assert copy.recurrence is not None
    copy.recurrence.skips = 0
    return copy


def _copy(job: Job, payload: bytes, with_record: bool) -> Job:
    assert job.recurrence is not None
    ended = Recurrence(job.recurrence.timetable, 0, 0, job.id)
    ended.name = job.recurrence.name
    ended.ended = True
    if with_record:
        copy_record(job.recurrence, ended)
    copy = Job(
        id=job.id,
        queue=job.queue,
        payload=payload,
        created_ms=0,
        retry=job.retry,
        priority=job.priority,
        partition_key=job.partition_key,
        tenant=job.tenant,
        timeout_ms=job.timeout_ms,
        idempotency_key="",
        executions=Runs(),
        recurrence=ended,
        options=job.options,
    )
    copy.state = JobState.COMPLETED
    copy.version = job.version
    return copy


def is_repeat(ended: Job, new: NewJob) -> bool:
    """Return whether a put defines what has ended. Options that follow its task do not count."""
    before = ended.options
    options = new.options or NO_OPTIONS
    changed = differences(settings_of(ended), settings_of(new))
    if options.put is not None:
        # The other options come from the task's code, and a deploy must not restart the schedule.
        changed &= {*options.put.given, *(() if before.put is None else before.put.given)}
    return (
        not changed
        and (ended.timetable, before.workflow) == (new.timetable, options.workflow)
        and (before.task, ended.payload) == (options.task, _digest(new.payload, options.task))
    )


def _digest(payload: bytes, task: str) -> bytes:
    """A task's name is left out, because a rename changes it."""
    if task:
        # An edit may have replaced the call with any data, which is then hashed as it is.
        with suppress(ValueError):
            call = msgspec.msgpack.decode(payload, type=dict[str, msgspec.Raw])
            payload = msgspec.msgpack.encode({**call, "task": ""})
    return hashlib.blake2b(payload, digest_size=16).digest()
