"""`run.wait_for` with `at`: a call that waits for the run of one of a schedule's times."""

from collections.abc import Sequence
from datetime import UTC, date, datetime
from typing import Any

from timeball.client.durable.errors import JobFailed
from timeball.client.durable.record.calls import DurableCall, Fields
from timeball.client.messages import Checkpoint, clip, split_result
from timeball.client.tasks.definition import Task
from timeball.client.tasks.schedule_lookups import own_job_names
from timeball.client.values.hashes import hash_of_job


class ScheduleWait(DurableCall):
    """The cluster resolves the day, because only it knows the schedule's present times."""

    label = "wait_for"
    kind = "call"

    def __init__(self, name: str, schedule: object, at: date | None) -> None:
        super().__init__(name)
        self._task = schedule if isinstance(schedule, Task) else None
        self._names = _job_names(name, schedule)
        self._at = _as_text(name, at)

    def find_inputs(self) -> Sequence[Any]:
        # In the form of a child's call, the hash outlasts a new name or queue of the task.
        name = self._names[0] if self._task is None else self._task.name
        return ["", {"task": name, "args": {"at": self._at}}]

    def hash(self, inputs: Sequence[Any]) -> int:
        return hash_of_job(*inputs)

    def poll(self) -> Fields:
        name, *aliases = self._names
        return {"awaited_schedule": name, "aliases": tuple(aliases) or None, "at": self._at}

    def result(self, stored: Checkpoint) -> Any:
        if stored.error is not None:
            raise JobFailed(self.name, stored.child_id, stored.error)
        value, types = split_result(stored.value)
        # A success whose result is no longer kept has None, whatever the task returns.
        if self._task is None or value is None:
            return value
        try:
            return self._task._result_type(value, types)
        except TypeError as error:
            raise self.mismatch(error) from None


def _job_names(name: str, schedule: object) -> list[str]:
    if isinstance(schedule, str) and schedule:
        return [schedule]
    if not isinstance(schedule, Task):
        raise TypeError(
            f"wait_for {name!r} with at= needs a scheduled task or the name of a schedule, got "
            f"{clip(repr(schedule), 80)}"
        )
    names = own_job_names(schedule)
    if not names:
        raise TypeError(
            f"wait_for {name!r}: task {schedule.name!r} has no schedule in its decorator; pass the "
            "name of one of its schedules, as `timeball schedule list` shows it, or use `call`"
        )
    return names


def _as_text(name: str, at: date | None) -> str:
    if at is None:
        raise TypeError(f"wait_for {name!r}: pass at= with the date of the schedule's run")
    if not isinstance(at, date):
        raise TypeError(f"wait_for {name!r}: at takes a date or a datetime, got {at!r}")
    if not isinstance(at, datetime):
        return at.isoformat()
    if at.utcoffset() is None:
        raise TypeError(f"wait_for {name!r}: {at} has no time zone; add one, or pass its date()")
    return at.astimezone(UTC).isoformat()
