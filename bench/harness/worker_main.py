"""The worker process of the demo and of chaos runs.

It runs the client library's `Worker` and records everything it sees. The label in a job's payload
selects the handler: most return at once, and a few misbehave on purpose to exercise the cluster's
response.
"""

import asyncio
from datetime import timedelta
from pathlib import Path
from typing import Any

from timeball.bench.harness import workload
from timeball.bench.harness.recording_client import RecordingClient
from timeball.bench.harness.worker_process import WorkerSetup
from timeball.bench.verify.history import HandlerReturned, WorkerReady
from timeball.client import ExecutionContext, Success, Worker

CONCURRENCY = 64
DRAIN_MS = 5_000
CURE_FILE = "poison-cured"


class Poisoned(Exception):
    """The job fails until its handler is fixed."""


class Handlers:
    """The demo's job handlers. The poison job succeeds once the file `cure` exists."""

    def __init__(self, client: RecordingClient, cure: Path) -> None:
        self._client = client
        self._cure = cure
        self._late: set[asyncio.Task[None]] = set()

    async def __call__(self, context: ExecutionContext) -> Any:
        label = context.payload["label"]
        await self._record_start(context, label)
        match label:
            case workload.DURABLE:
                # The demo counts these records, to show that no replay runs the function again.
                await context.checkpoint("charge", self._record_start, context, workload.CHECKPOINT)
                await context.sleep(
                    "cooling off", timedelta(milliseconds=workload.DURABLE_SLEEP_MS)
                )
                return {"approved_by": await context.receive("approval", str)}
            case workload.FLAKY if context.attempt <= workload.FLAKY_FAILURES:
                raise ConnectionError(f"attempt {context.attempt}: a required service is down")
            case workload.POISON if not self._cure.exists():
                raise Poisoned("the template of this invoice is broken")
            # These first attempts never end, so that the demo can kill or freeze their worker.
            case workload.CRASH if context.attempt == 1:
                await asyncio.Event().wait()
            case workload.ZOMBIE if context.attempt == 1:
                self._complete_when_lost(context)
                await asyncio.Event().wait()
            case workload.SLOW:
                await asyncio.sleep(workload.SLOW_S)
            case workload.ZOMBIE:
                # The second holder stays busy, so that the late report meets a live lease.
                await asyncio.sleep(workload.ZOMBIE_REPEAT_S)
        # The rule `repeats` demands a report for this event. A worker rightly drops an outcome that
        # is void, and a timeout could still make it so.
        if not (context.is_void() or context.delivery.timeout_ms):
            self._client.recorder.record(HandlerReturned(token=context.token))
        return {"by": self._client.recorder.source}

    async def _record_start(self, context: ExecutionContext, label: str) -> None:
        self._client.record_start(context, label)

    def _complete_when_lost(self, context: ExecutionContext) -> None:
        """Report a success under a lost lease, like a program that ignores leases.

        The library reports nothing for such a handler. Bypassing it shows that the cluster does
        not depend on that.
        """

        async def complete() -> None:
            await context.lost.wait()
            late = Success(execution_id=context.execution_id, token=context.token)
            await self._client.complete([late])

        task = asyncio.create_task(complete())
        # The event loop keeps only a weak reference to a task.
        self._late.add(task)
        task.add_done_callback(self._late.discard)


async def work(setup: WorkerSetup) -> None:
    """Work until SIGTERM."""
    with setup.recorder() as recorder:
        async with RecordingClient(setup.urls, recorder) as client:
            handlers = Handlers(client, Path(setup.directory, CURE_FILE))
            worker = Worker(
                client,
                "default",
                handlers,
                concurrency=CONCURRENCY,
                lease_ms=setup.lease_ms,
                name=setup.name,
            )
            # `Watch.ready` waits for this event before a run starts its load.
            recorder.record(WorkerReady())
            await worker.run(grace_ms=DRAIN_MS)
