"""The worker process of `timeball bench members`: plain jobs, and two periodic tasks.

Run as ``python -m timeball.bench.members.worker HISTORY URL…``.
"""

from __future__ import annotations

import asyncio
import logging
import sys
from pathlib import Path

from timeball.bench.harness.recording_client import RecordingClient
from timeball.bench.verify.history import HandlerStarted, Recorder
from timeball.client import Cron, Every, ExecutionContext, Worker, task

PERIODIC_QUEUE = "periodic"
PERIODS_MS = {"quarter_second": 250, "second": 1_000}
CONCURRENCY = 200


@task(name="quarter_second", queue=PERIODIC_QUEUE, schedule=Every(250))
async def quarter_second() -> None:
    """Run at an interval."""


@task(name="second", queue=PERIODIC_QUEUE, schedule=Cron("* * * * * *"))
async def second() -> None:
    """Run by a cron expression."""


async def work(history: Path, urls: list[str]) -> None:
    """Work until SIGTERM."""
    with Recorder(history, "worker") as recorder:

        async def handle(run: ExecutionContext) -> object:
            recorder.record(
                HandlerStarted(**recorder.stamp(), execution_id=run.execution_id, token=run.token)
            )
            return run.payload

        async with (
            RecordingClient.with_defaults(urls, recorder) as client,
            Worker(client, tasks=[quarter_second, second]),
        ):
            await Worker(client, "default", handle, concurrency=CONCURRENCY).run()


if __name__ == "__main__":
    logging.basicConfig(format="%(asctime)s %(levelname)s %(name)s: %(message)s")
    asyncio.run(work(Path(sys.argv[1]), sys.argv[2:]))
