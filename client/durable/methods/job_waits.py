"""`run.wait_for`: a call that waits for an existing job instead of creating a child."""

from collections.abc import Sequence
from contextlib import suppress
from typing import Any

from timeball.client.durable.errors import JobFailed
from timeball.client.durable.record.calls import DurableCall, Fields
from timeball.client.errors import from_problem
from timeball.client.messages import Checkpoint, JobCreated, clip, split_result
from timeball.client.outbox.destination import for_stored_id
from timeball.client.outbox.errors import RowPending
from timeball.client.outbox.interface import wait_for_job
from timeball.client.outbox.waiting import PROVISIONAL_PREFIXES
from timeball.client.tasks.results import SyncTaskJob, TaskJob, task_of
from timeball.client.values.hashes import hash_of

_CHECK_MS = 100
_RELAY_CHECKS = 100


class JobWait(DurableCall):
    """`wait_for`. The cluster stores it as a call without a child."""

    label = "wait_for"
    kind = "call"

    def __init__(self, name: str, job: object) -> None:
        super().__init__(name)
        self._task = task_of(job) if isinstance(job, TaskJob | SyncTaskJob) else None
        if isinstance(job, JobCreated):
            # A batch enqueue returns a refused job instead of raising. It has no id to wait for.
            if job.problem is not None:
                raise from_problem(job.problem)
            job = job.execution_id or job.job_id
        if not (isinstance(job, str) and job):
            raise TypeError(
                f"wait_for {name!r} needs the handle or the id of a job, got {clip(repr(job), 80)};"
                " to start a job and wait for it, use `call`"
            )
        self._id = job

    def hash(self, inputs: Sequence[Any]) -> int:  # noqa: ARG002
        # `CallRunner` hashes before `create` replaces a row's id, so a replay gets the same hash.
        return hash_of("wait_for", [self._id])

    async def create(self, blocking: bool) -> Fields:
        # Such an id names a row of an outbox, whose job exists only once a relay has sent it.
        if self._id.startswith(PROVISIONAL_PREFIXES):
            self._id = await self._relayed(blocking)
        return self.poll()

    async def _relayed(self, blocking: bool) -> str:
        """Return the execution of an outbox's row. Raises `RowPending` if no relay sends it."""
        destination = for_stored_id(
            self._id, self._task.app if self._task else None, blocking=blocking
        )
        # No checkpoint can wait for a row, so the run keeps its slot meanwhile,
        # and the wait is bounded.
        for _ in range(_RELAY_CHECKS):
            with suppress(RowPending):
                return (await wait_for_job(destination, self._id, _CHECK_MS)).execution_id
        return (await wait_for_job(destination, self._id, 0)).execution_id

    def poll(self) -> Fields:
        return {"awaited_id": self._id}

    def result(self, stored: Checkpoint) -> Any:
        if stored.error is not None:
            raise JobFailed(self.name, stored.child_id, stored.error)
        value, types = split_result(stored.value)
        try:
            # A bare id names no task, so there is no annotation to decode the result with.
            return value if self._task is None else self._task._result_type(value, types)
        except TypeError as error:
            raise self.mismatch(error) from None
