"""Worker and submitter processes as users write them, with the public `Worker`, `Client`, `@task`.

An execution is stamped in the first line of the task, so its lag includes all that the library
does. Accepted completions are counted from the cluster's responses, not from the worker's counters.

Unlike the raw submitter, the client retries an overloaded cluster; a job counts as refused when
the client gives up.
"""

import asyncio
import time
from collections.abc import Sequence
from datetime import timedelta
from typing import Any

from timeball.bench.load.generators.control import Control
from timeball.bench.load.generators.submissions import Submissions
from timeball.bench.load.plan import LIMIT, Plan, read_payload, write_payload
from timeball.bench.load.records import ACKNOWLEDGED, REFUSED, UNKNOWN, WorkerRecord
from timeball.client import (
    App,
    At,
    Claimed,
    Client,
    Delivery,
    JobCreated,
    NewJob,
    OutcomeUnknown,
    Overloaded,
    Report,
    Success,
    Task,
    Unavailable,
    Worker,
    configure,
    current_client,
    current_execution,
    task,
)
from timeball.client.api.refused_jobs import with_refusals
from timeball.client.definitions.named_limits import Limit
from timeball.client.messages import LimitUse

_WAIT = timedelta(milliseconds=5)
"""Of a batch task. It counts as lag."""
_started: list[tuple[int, str, Delivery]] = []
"""Start time, argument and delivery of the calls that are not in the log yet."""


@task
async def stamp(payload: str) -> None:
    """Note when this call started."""
    # Parsing waits for `log_started`, so that it adds no lag to the calls that follow.
    _started.append((time.time_ns(), payload, current_execution().delivery))


async def _stamp_all(payload: list[str]) -> None:
    now_ns = time.time_ns()
    jobs = current_execution().batch
    _started.extend([(now_ns, one, job.delivery) for one, job in zip(payload, jobs, strict=True)])


def _task_of(plan: Plan) -> Task[[str], Any]:
    if not plan.batch_task:
        return stamp.with_options(queue=plan.queue)
    define = App("bench", queue=plan.queue).batch(size=plan.batch_task, wait=_WAIT, name="stamp")
    return define(_stamp_all)


class LoggingClient(Client):
    """The public client, which also logs the cluster's verdict on each completion."""

    def __init__(self, urls: Sequence[str]) -> None:
        super().__init__(urls)
        self.log = WorkerRecord()
        self._numbers_by_token: dict[int, int] = {}

    async def claim(self, **options: Any) -> Claimed:
        """Count the request."""
        self.log.claims += 1
        return await super().claim(**options)

    async def complete(self, items: Sequence[Success], **options: Any) -> list[Report]:
        """Log which completions the cluster accepted."""
        self.log.reports += 1
        reports = await super().complete(items, **options)
        self.log_started()
        numbers = [self._numbers_by_token.pop(item.token) for item in items]
        others = {at: one.verdict for at, one in enumerate(reports) if one.verdict != "accepted"}
        self.log.reported(numbers, others)
        return reports

    def log_started(self) -> None:
        """Move the started calls into the log, which is cheaper in batches."""
        for started_ns, _, _ in _started:
            self.log.arrived(started_ns, 1)
        numbers = [read_payload(payload) for _, payload, _ in _started]
        deliveries = [delivery for _, _, delivery in _started]
        self.log.delivered(numbers, deliveries)
        self._numbers_by_token.update(zip((one.token for one in deliveries), numbers, strict=True))
        _started.clear()


async def work(plan: Plan, _number: int, control: Control) -> None:
    """Run a worker from the driver's "go" to its "stop"."""
    options: dict[str, Any] = {"concurrency": plan.concurrency} if plan.concurrency else {}
    client = LoggingClient(plan.urls)
    async with client:
        worker = Worker(client, tasks=[_task_of(plan)], **options)
        await control.ready()
        running = asyncio.create_task(worker.run())
        await control.stopped(lambda: client.log.settled)
        await worker.stop()
        await running
    # Calls that were never reported still count as deliveries.
    client.log_started()
    control.done(client.log)


CALLS = 1_000
"""Single calls in flight. An application has as many as it has tasks that submit."""


class LibrarySubmitter(Submissions):
    """Sends each batch, or each single `aenqueue`, in a task of its own."""

    def __init__(self, plan: Plan, number: int, start_ms: int, group: asyncio.TaskGroup) -> None:
        is_single = plan.jobs_per_post == 1
        super().__init__(plan, number, start_ms, CALLS if is_single else plan.submitter_connections)
        self._group = group
        self._task = _task_of(plan)

    def _submit(self, _batch: int, numbers: range, dues_ms: list[int], sent_ns: int) -> None:
        self._group.create_task(self._send(numbers, dues_ms, sent_ns))

    async def _send(self, numbers: range, dues_ms: list[int], sent_ns: int) -> None:
        try:
            results = await self._create(numbers, dues_ms)
        except Overloaded, Unavailable:
            outcomes = [REFUSED] * len(numbers)
        except OutcomeUnknown:
            # These jobs may exist, so the accounting counts them as neither refused nor lost.
            outcomes = [UNKNOWN] * len(numbers)
        else:
            outcomes = [REFUSED if one.status == "refused" else ACKNOWLEDGED for one in results]
        self._answered(numbers, bytes(outcomes), sent_ns)

    async def _create(self, numbers: range, dues_ms: list[int]) -> list[JobCreated]:
        queue = self._plan.queue
        batch = self._task.options.get("batch")
        if self._plan.jobs_per_post == 1:
            scheduled = self._task.with_options(schedule=At(dues_ms[0]))
            if self._plan.limit_keys:
                key = numbers[0] % self._plan.limit_keys
                scheduled = scheduled.with_options(limits=[Limit(LIMIT).key(key)])
            return [await scheduled.aenqueue(write_payload(numbers[0]))]
        # Each job has its own due time, whereas `submit_many` gives all jobs the same schedule.
        jobs = [
            NewJob(
                queue=queue,
                payload=self._task.envelope(write_payload(number)),
                schedule=At(due_ms),
                limits=self._limits(number),
                batch=batch,
            )
            for number, due_ms in zip(numbers, dues_ms, strict=True)
        ]
        return await with_refusals(current_client().create_many(jobs))

    def _limits(self, number: int) -> tuple[LimitUse, ...]:
        keys = self._plan.limit_keys
        return (LimitUse(LIMIT, str(number % keys)),) if keys else ()


async def submit(plan: Plan, number: int, control: Control) -> None:
    """Submit from the driver's "go" until every request has a response."""
    configure(plan.urls)
    async with asyncio.TaskGroup() as group:
        start_ms = await control.ready()
        control.done(await LibrarySubmitter(plan, number, start_ms, group).run(control))
