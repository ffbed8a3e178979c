"""The worker process of `timeball bench members`: plain jobs, and two periodic tasks."""

from __future__ import annotations

from timeball.bench.harness.recording_client import APPLICATION_DEFAULTS, RecordingClient
from timeball.bench.harness.worker_process import WorkerSetup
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


async def work(setup: WorkerSetup) -> None:
    """Work until SIGTERM."""

    async def handle(run: ExecutionContext) -> object:
        client.record_start(run)
        return run.payload

    with setup.recorder() as recorder:
        async with (
            RecordingClient(setup.urls, recorder, **APPLICATION_DEFAULTS) as client,
            Worker(client, tasks=[quarter_second, second]),
        ):
            await Worker(
                client, "default", handle, concurrency=CONCURRENCY, lease_ms=setup.lease_ms
            ).run()
