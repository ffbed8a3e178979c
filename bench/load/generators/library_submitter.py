"""A submitter process as users write it: the public `Client` submits calls of a `@task`.

Run as ``python -m timeball.bench.load.generators.library_submitter ARGUMENTS``.

Unlike the raw submitter, the client retries an overloaded cluster; a job counts as refused when
the client gives up.
"""

from __future__ import annotations

import asyncio

from timeball.bench.load.generators.control import Control, run_application
from timeball.bench.load.generators.library_worker import stamp
from timeball.bench.load.generators.submissions import Submissions
from timeball.bench.load.plan import Plan, write_payload
from timeball.bench.load.records import ACKNOWLEDGED, REFUSED, UNKNOWN
from timeball.client import (
    At,
    JobCreated,
    NewJob,
    OutcomeUnknown,
    Overloaded,
    Unavailable,
    configure,
    current_client,
)

CALLS = 1_000
"""Single calls in flight. An application has as many as it has tasks that submit."""


class LibrarySubmitter(Submissions):
    """Sends each batch, or each single `aenqueue`, in a task of its own."""

    def __init__(self, plan: Plan, number: int, start_ms: int, group: asyncio.TaskGroup) -> None:
        is_single = plan.jobs_per_post == 1
        super().__init__(plan, number, start_ms, CALLS if is_single else plan.submitter_connections)
        self._group = group

    def _submit(self, _batch: int, numbers: range, dues_ms: list[int], sent_ns: int) -> None:
        self._group.create_task(self._send(numbers, dues_ms, sent_ns))

    async def _send(self, numbers: range, dues_ms: list[int], sent_ns: int) -> None:
        try:
            results = await self._create(numbers, dues_ms)
        except (Overloaded, Unavailable):
            outcomes = [REFUSED] * len(numbers)
        except OutcomeUnknown:
            outcomes = [UNKNOWN] * len(numbers)
        else:
            outcomes = [REFUSED if one.status == "refused" else ACKNOWLEDGED for one in results]
        self._answered(numbers, bytes(outcomes), sent_ns)

    async def _create(self, numbers: range, dues_ms: list[int]) -> list[JobCreated]:
        queue = self._plan.queue
        if self._plan.jobs_per_post == 1:
            scheduled = stamp.with_options(queue=queue, schedule=At(dues_ms[0]))
            return [await scheduled.aenqueue(write_payload(numbers[0]))]
        # Each job has its own due time, whereas `submit_many` gives all jobs the same schedule.
        jobs = [
            NewJob(queue=queue, payload=stamp.envelope(write_payload(number)), schedule=At(due_ms))
            for number, due_ms in zip(numbers, dues_ms, strict=True)
        ]
        return await current_client().create_many(jobs)


async def submit(plan: Plan, number: int, control: Control) -> None:
    """Submit from the driver's "go" until every request has a response."""
    configure(plan.urls)
    async with asyncio.TaskGroup() as group:
        start_ms = await control.ready()
        control.done(await LibrarySubmitter(plan, number, start_ms, group).run(control))


if __name__ == "__main__":
    run_application(submit)
