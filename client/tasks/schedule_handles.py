"""The handle of a schedule that was put for a task: what it is, and how to pause or run it."""

from datetime import datetime, timedelta
from functools import cached_property
from typing import Any

from timeball.client.api.client import Client
from timeball.client.api.sync_client import run_sync
from timeball.client.definitions.sensitive import names_in
from timeball.client.messages import (
    JobChanged,
    JobTriggered,
    MissedInPause,
    TaskScheduleView,
    Time,
    Timetable,
)
from timeball.client.tasks.base import AnyTask
from timeball.client.tasks.envelope import envelope_of


class _Schedule:
    """What both kinds of handle know. `is_masked` says that the view has no sensitive value."""

    def __init__(
        self, client: Client, task: AnyTask, view: TaskScheduleView, is_masked: bool
    ) -> None:
        self._client = client
        self._task = task
        self._payload = view.payload
        self._is_masked = is_masked
        self.name: str = view.name
        self.job_id: str = view.job_id
        self.queue: str = view.queue
        self.schedule: Timetable = view.schedule
        self.paused: bool = view.paused
        self.resumes_at: datetime | None = _time_of(view.resumes_at)
        self.next_at: datetime | None = _time_of(view.next_at)
        self.skipped: list[datetime] = list(map(datetime.fromisoformat, view.skipped_times))

    def __repr__(self) -> str:
        state = "paused" if self.paused else f"next at {self.next_at}"
        return f"<schedule {self.name!r} of task {self._task.name!r}, {state}>"

    @cached_property
    def args(self) -> dict[str, Any]:
        """The arguments that the put gave, by name, as the task receives them.

        In a list, each sensitive one is "***". Raises `InvalidArguments` if they no longer fit.
        """
        call = envelope_of(self._payload)
        masked = frozenset(names_in(self._payload) if self._is_masked else ()) & call.args.keys()
        # The mask would not fit an annotation such as `int`, so those arguments are not decoded.
        decoded: dict[str, Any] = self._task._parameters.decode(
            {name: value for name, value in call.args.items() if name not in masked},
            [hint for hint in call.hints if hint[1] not in masked],
            frozenset(masked),
        )
        return {name: decoded.get(name, value) for name, value in call.args.items()}

    async def _pause(self, reason: str, until: Time | timedelta | None) -> None:
        # A replay recognises a stored pause by its keywords, also one from before `until` existed.
        end = {} if until is None else {"until": until}
        self._update(await self._client.pause_job(self.job_id, reason=reason, **end))
        self.paused = True

    async def _resume(self, missed: MissedInPause) -> None:
        self._update(await self._client.resume_job(self.job_id, missed=missed))
        self.paused = False

    def _update(self, changed: JobChanged) -> None:
        self.next_at = _time_of(next(iter(changed.next_fires), None))
        self.resumes_at = _time_of(changed.resumes_at)
        self.skipped = list(map(datetime.fromisoformat, changed.skipped_times))


class SyncTaskSchedule(_Schedule):
    """A schedule of `put_schedule`, as `get_schedule` or `list_schedules` has read it.

    Its methods take effect at once, also inside a database transaction. They raise `Conflict` or
    `NotFound` if the schedule has been deleted or has ended meanwhile.

    Attributes:
        name: The name that the put gave.
        next_at: The time of the next run in UTC, without jitter; None while it is paused.
        skipped: The coming times that its skips leave out, in UTC.
        paused: Whether it is paused.
        resumes_at: When its pause ends by itself, or None.
        schedule: Its `Cron`, `Every` or `Union`.
        queue: The queue of its runs.
        job_id: The id of its recurring job.
    """

    def pause(self, reason: str = "", *, until: Time | timedelta | None = None) -> None:
        """Start no further runs before `resume` or `until`. One that is due or running goes on.

        A `timedelta` counts from now.
        """
        run_sync(self._pause(reason, until))

    def resume(self, missed: MissedInPause = "skip") -> None:
        """End a pause. With "catch_up", the schedule treats the pause like an outage."""
        run_sync(self._resume(missed))

    def skip(self, at: Time) -> None:
        """Skip the run at `at`, which is `next_at`. A second call with that time does nothing.

        Raises `Conflict` for a time that is neither the next one nor in `skipped`.
        """
        self._update(run_sync(self._client.skip(self.job_id, at)))

    def skip_next(self) -> None:
        """Skip the run at `next_at`, which moves on. It does not count towards `max_runs`."""
        self._update(run_sync(self._client.skip_next(self.job_id)))

    def unskip(self) -> None:
        """Undo all skips, so that the times in `skipped` get their runs."""
        self._update(run_sync(self._client.unskip(self.job_id)))

    def trigger(self) -> JobTriggered:
        """Run it once now, even if it is paused. The status is "skipped" if `overlap` forbids."""
        return run_sync(self._client.trigger_job(self.job_id))


class TaskSchedule(_Schedule):
    """Like `SyncTaskSchedule`, from `aget_schedule` or `alist_schedules`. Await its methods."""

    async def pause(self, reason: str = "", *, until: Time | timedelta | None = None) -> None:
        """Like `SyncTaskSchedule.pause`."""
        await self._pause(reason, until)

    async def resume(self, missed: MissedInPause = "skip") -> None:
        """Like `SyncTaskSchedule.resume`."""
        await self._resume(missed)

    async def skip(self, at: Time) -> None:
        """Like `SyncTaskSchedule.skip`."""
        self._update(await self._client.skip(self.job_id, at))

    async def skip_next(self) -> None:
        """Like `SyncTaskSchedule.skip_next`."""
        self._update(await self._client.skip_next(self.job_id))

    async def unskip(self) -> None:
        """Like `SyncTaskSchedule.unskip`."""
        self._update(await self._client.unskip(self.job_id))

    async def trigger(self) -> JobTriggered:
        """Like `SyncTaskSchedule.trigger`."""
        return await self._client.trigger_job(self.job_id)


def _time_of(text: str | None) -> datetime | None:
    return None if text is None else datetime.fromisoformat(text)
