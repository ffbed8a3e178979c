"""The worker that serves the queues of `features` and `pressure`, and relays the outbox."""

from datetime import timedelta
from pathlib import Path
from typing import Any

from timeball.bench.durable import shop
from timeball.bench.harness import numbered_jobs
from timeball.bench.harness.worker_process import WorkerSetup
from timeball.client import App, ExecutionContext, NewJob, NonRetryable, Outbox, Retry, Task, Worker
from timeball.client.messages.notifications import NOTIFICATION_QUEUE

ITEMS = "items"
"""The queue for most features."""
LIMITED = "limited"
"""The queue with a quota."""
RELAYED = "relayed"
"""The queue for the outbox."""
HOARD = "hoard"
"""The queue that fills the memory."""
RETRY = Retry(max_attempts=100, initial_ms=100, max_ms=1_000)
"""Killed and frozen workers end many attempts, which must not cause dead letters."""
LARGE = "x" * 60_000
LARGE_CHECKPOINTS = 4
OUTBOX_FILE = "outbox.sqlite"


class Refused(NonRetryable):
    """The error that `numbered_jobs` expects of a dead letter."""


async def _history_job(run: ExecutionContext) -> int:
    if (result := numbered_jobs.result_of(run.payload["number"])) is None:
        # The audit searches the history for the word "fiftieth".
        raise Refused("every fiftieth job fails")
    return result


async def _item(run: ExecutionContext) -> None:
    if follow_up := run.payload.get("follow_up"):
        run.follow_up(NewJob(queue=ITEMS, payload={"item": follow_up}, retry=RETRY))


async def _value(value: str) -> str:
    return value


async def _hoard(run: ExecutionContext) -> None:
    """Hold large checkpoints through a sleep. A job without `sleep_ms` is large itself."""
    if sleep_ms := run.payload.get("sleep_ms"):
        for number in range(LARGE_CHECKPOINTS):
            await run.checkpoint(f"part {number}", _value, LARGE)
        await run.sleep("hold", timedelta(milliseconds=sleep_ms))
        # The task must still be able to store this and end, although its queue has filled the
        # budget.
        await run.checkpoint("end", _value, "small")


async def _relayed(item: str) -> str:
    return item


def relayed_task(outbox: Outbox) -> Task[[str], Any]:
    """Return the task that is enqueued through this outbox."""
    return App("chaos", outbox=outbox).task(name="relayed", queue=RELAYED, retry=RETRY)(_relayed)


async def work(setup: WorkerSetup) -> None:
    """Work until SIGTERM, with the default number of slots for each queue."""
    # Serving a task of an app with an outbox makes this worker a relay. The load writes the rows.
    relayed = relayed_task(Outbox(Path(setup.directory, OUTBOX_FILE)))
    worker = Worker(urls=setup.urls, name=setup.name, lease_ms=setup.lease_ms)
    worker.serve_tasks([shop.fulfil, shop.ship, relayed])
    worker.serve(numbered_jobs.QUEUE, _history_job).serve(HOARD, _hoard)
    # The round's notification rule creates jobs in `NOTIFICATION_QUEUE`. They only need to finish:
    # the round waits for empty queues, and the audit then reads their payloads from the history.
    for queue in (ITEMS, LIMITED, NOTIFICATION_QUEUE):
        worker.serve(queue, _item)
    # The audit checks each order against the events that the shop's tasks record.
    with shop.recording(setup):
        await worker.run(grace_ms=100)
