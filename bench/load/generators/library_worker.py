"""A worker process as users write it: the public `Worker` runs an async `@task`.

Run as ``python -m timeball.bench.load.generators.library_worker ARGUMENTS``.

An execution is stamped in the first line of the task, so its lag includes all that the library
does. Accepted completions are counted from the cluster's responses, not from the worker's counters.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Any

from timeball.bench.load.generators.control import Control, run_application
from timeball.bench.load.plan import Plan, read_payload
from timeball.bench.load.records import WorkerRecord
from timeball.client import (
    Claimed,
    Client,
    Delivery,
    Report,
    Success,
    Worker,
    current_execution,
    task,
)

_started: list[tuple[int, str, Delivery]] = []
"""Start time, argument and delivery of the calls that are not in the log yet."""


@task
async def stamp(payload: str) -> None:
    """Note when this call started."""
    _started.append((time.time_ns(), payload, current_execution().delivery))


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
        worker = Worker(client, tasks=[stamp.with_options(queue=plan.queue)], **options)
        await control.ready()
        async with worker:
            await control.stopped(lambda: client.log.settled)
    client.log_started()
    control.done(client.log)


if __name__ == "__main__":
    run_application(work)
