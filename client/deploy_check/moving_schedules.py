"""Decides whether the schedules that were put for a task go with it to its new queue."""

from __future__ import annotations

from contextlib import suppress
from typing import Any, NamedTuple

from timeball.client.api.client import Client
from timeball.client.deploy_check.new_code import NewCode
from timeball.client.deploy_check.report import Verdict
from timeball.client.errors import Conflict
from timeball.client.messages import OfTask, TaskScheduleView
from timeball.client.tasks import Task
from timeball.client.tasks.schedule_lookups import views_of

KEEPS_ITS_KEY = Verdict(
    "error",
    "these runs may hold their concurrency key, and their schedules move only after they have "
    "ended; keep a worker for the old queue until then",
)


class _Follows(NamedTuple):
    """Whether a schedule can move with its task, and between which queues it does so unasked."""

    on_request: bool
    queues: tuple[str, ...]


def _follows(view: TaskScheduleView) -> _Follows:
    return _Follows(view.follows_queue, view.task_queues)


class MovingSchedules:
    """Asks the cluster once for each task that has left a queue."""

    def __init__(self, client: Client, code: NewCode) -> None:
        self._client, self._code = client, code
        self._follows: dict[tuple[str, str], dict[str, _Follows] | None] = {}
        self.moving: set[str] = set()
        """The ids of the jobs that were found to move."""

    async def judge(
        self, queue: str, name: str, job_id: str, otherwise: Verdict
    ) -> tuple[Task[..., Any] | None, Verdict | None]:
        """Return the task that will run a recurring job whose queue lacks it, or else a verdict."""
        if (task := self._code.task_named(name)) is None:
            return None, otherwise
        app = "" if task.app is None else task.app.name
        if (found := await self._find(OfTask(name, queue, app=app), job_id)) is None:
            return None, otherwise
        if found.on_request and task.queue in found.queues:
            self.moving.add(job_id)
            return task, None
        remedy = (
            "unless they are another deployment's, move them before the new code starts, with "
            f"`timeball deploy apply MODULE --prune --queue {queue}`"
            if found.on_request
            else f"keep a worker for them, or delete them with_options(queue={queue!r}) and put "
            "them again"
        )
        detail = f"the new code has this task only in queue {task.queue!r}, and its schedules stay"
        return None, Verdict("error", f"{detail}; {remedy}")

    async def _find(self, of_task: OfTask, job_id: str) -> _Follows | None:
        """Return None if the job is not a schedule of the task."""
        if (key := (of_task.queue, of_task.task)) not in self._follows:
            self._follows[key] = None
            with suppress(Conflict):  # an older cluster
                views = views_of(self._client, of_task)
                self._follows[key] = {x.job_id: _follows(x) async for x in views}
        if (found := self._follows[key]) is None:
            return None
        if job_id not in found:  # the list lacks a schedule whose last run has come due
            page = await self._client.find_schedules(of_task, job_id=job_id)
            found.update({x.job_id: _follows(x) for x in page.schedules})
        return found.get(job_id)
