"""Remembers the schedules with an owner that have had their last time, by `until` or `max_runs`.

An application puts the same schedule again and again, perhaps months later, and that must not start
it again. So a copy of the job outlives retention. It has no runs, and a digest for its payload. It
is dropped when its job is cancelled or erased, when another takes the name, or for lack of memory.
"""

from __future__ import annotations

import hashlib
from collections import OrderedDict
from contextlib import suppress
from typing import Final

import msgspec

from timeball.cluster.state.model.counts import add_count
from timeball.cluster.state.model.records import Job, JobState, Recurrence, Runs
from timeball.cluster.state.model.sizes import job_bytes
from timeball.cluster.state.model.task_schedules import differences, home_of, settings_of
from timeball.cluster.state.schema.defaults import NO_OPTIONS
from timeball.cluster.state.schema.definitions import NewJob

_OWNER_TAG: Final = "managed-by:"


class EndedSchedules:
    """The copies by name, oldest first. A copy never changes, and no live job has its name."""

    def __init__(self) -> None:
        self.by_name: OrderedDict[str, Job] = OrderedDict()
        self.by_id: dict[int, Job] = {}
        self.homes: dict[str, dict[str, int]] = {}
        """Counts the schedules of tasks, by app and by `home_of`."""
        self.size = 0

    def remember(self, job: Job) -> None:
        """Keep a copy of a job whose timetable has just ended, if it has a name and an owner."""
        recurrence, options = job.recurrence, job.options
        assert recurrence is not None
        if recurrence.name and any(tag.startswith(_OWNER_TAG) for tag in options.tags):
            ended = Recurrence(recurrence.timetable, 0, 0, job.id)
            ended.name, ended.ended = recurrence.name, True
            head = job.id, job.queue, _digest(job.payload, options.task), 0, job.retry
            copy = Job(
                *head, job.priority, job.partition_key, job.timeout_ms, "", Runs(), ended, options
            )
            copy.state, copy.version = JobState.COMPLETED, job.version
            self.add(copy)

    def add(self, copy: Job) -> None:
        """Add a copy whose name is free."""
        assert copy.recurrence is not None
        self.by_name[copy.recurrence.name] = self.by_id[copy.id] = copy
        self._count(copy, 1)

    def forget(self, name: str) -> None:
        """Drop the copy with this name, if there is one."""
        if (copy := self.by_name.pop(name, None)) is not None:
            del self.by_id[copy.id]
            self._count(copy, -1)

    def _count(self, copy: Job, one: int) -> None:
        self.size += one * job_bytes(copy)
        if home := home_of(copy):
            add_count(homes := self.homes.setdefault(copy.options.app, {}), home, one)
            if not homes:
                del self.homes[copy.options.app]

    def forget_job(self, job_id: int) -> None:
        """Drop the copy of this job, if there is one."""
        if (copy := self.by_id.get(job_id)) is not None and copy.recurrence is not None:
            self.forget(copy.recurrence.name)

    def shrink(self, max_bytes: int, steps: int) -> None:
        """Drop up to `steps` of the oldest, while all take more than `max_bytes`."""
        for _ in range(steps):
            if self.size > max_bytes:
                self.forget(next(iter(self.by_name)))


def is_repeat(ended: Job, new: NewJob) -> bool:
    """Return whether a put defines what has ended. Options that follow its task do not count."""
    before, options = ended.options, new.options or NO_OPTIONS
    changed = differences(settings_of(ended), settings_of(new))
    if options.put is not None:
        changed &= {*options.put.given, *(() if before.put is None else before.put.given)}
    return (
        not changed
        and (ended.timetable, before.workflow) == (new.timetable, options.workflow)
        and (before.task, ended.payload) == (options.task, _digest(new.payload, options.task))
    )


def _digest(payload: bytes, task: str) -> bytes:
    """A task's name is left out, because a rename changes it."""
    if task:
        with suppress(ValueError):
            call = msgspec.msgpack.decode(payload, type=dict[str, msgspec.Raw])
            payload = msgspec.msgpack.encode({**call, "task": ""})
    return hashlib.blake2b(payload, digest_size=16).digest()
