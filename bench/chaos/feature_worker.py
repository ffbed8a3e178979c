"""The worker process that serves the queues of `features` and `pressure`, and relays the outbox.

Run as ``python -m timeball.bench.chaos.feature_worker NAME HISTORY LEASE_MS URL…``.
"""

from __future__ import annotations

import asyncio
import logging
import sys
from pathlib import Path
from typing import Any

from timeball.bench.durable import shop
from timeball.bench.harness import numbered_jobs
from timeball.client import App, ExecutionContext, NewJob, NonRetryable, Outbox, Retry, Task, Worker
from timeball.client.messages.notifications import NOTIFICATION_QUEUE

ITEMS, LIMITED, RELAYED, HOARD = "items", "limited", "relayed", "hoard"
"""The queues for most features, for a quota, for the outbox, and for filling the memory."""
RETRY = Retry(max_attempts=100, initial_ms=100, max_ms=1_000)
"""Killed and frozen workers end many attempts, which must not cause dead letters."""
LARGE = "x" * 60_000
LARGE_CHECKPOINTS = 4
OUTBOX_FILE = "outbox.sqlite"


class Refused(NonRetryable):
    """The error that `numbered_jobs` expects of a dead letter."""


async def _history_job(run: ExecutionContext) -> int:
    if (result := numbered_jobs.result_of(run.payload["number"])) is None:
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
        await run.sleep("hold", sleep_ms)
        await run.checkpoint("end", _value, "small")


async def _relayed(item: str) -> str:
    return item


def relayed_task(outbox: Outbox) -> Task[[str], Any]:
    """Return the task that is enqueued through this outbox."""
    return App("chaos", outbox=outbox).task(name="relayed", queue=RELAYED, retry=RETRY)(_relayed)


def main(name: str, history: Path, lease_ms: int, urls: list[str]) -> None:
    """Work until SIGTERM, with the default number of slots for each queue."""
    logging.basicConfig(format="%(asctime)s %(levelname)s %(name)s: %(message)s")
    relayed = relayed_task(Outbox(history.with_name(OUTBOX_FILE)))
    worker = Worker(urls=urls, name=name, lease_ms=lease_ms)
    worker.serve_tasks([shop.fulfil, shop.ship, relayed])
    worker.serve(numbered_jobs.QUEUE, _history_job).serve(HOARD, _hoard)
    for queue in (ITEMS, LIMITED, NOTIFICATION_QUEUE):
        worker.serve(queue, _item)
    with shop.recording(name, history):
        asyncio.run(worker.run(grace_ms=100))


if __name__ == "__main__":
    main(sys.argv[1], Path(sys.argv[2]), int(sys.argv[3]), sys.argv[4:])
