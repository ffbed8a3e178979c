"""Starts and controls a load-generator process on behalf of the driver."""

from __future__ import annotations

import asyncio
import pickle
from pathlib import Path
from typing import Any

from timeball.bench.harness.console import WorkloadFailed
from timeball.bench.harness.worker_process import WorkerProcess
from timeball.bench.load.plan import ClientKind
from timeball.cluster.dev.time_limits import in_time

READY_S = 30.0


class Generator(WorkerProcess):
    """One worker or submitter process; see `generators.control` for the protocol."""

    def __init__(self, role: str, number: int, plan: Path, client: ClientKind) -> None:
        super().__init__(f"{role}-{number}", plan.parent)
        self.role = role
        self._record = plan.with_name(f"{self.name}.record")
        module = f"{__package__}.generators.{role if client == 'raw' else f'library_{role}'}"
        self._arguments = ("-m", module, str(plan), str(number), str(self._record))
        self._ready = asyncio.Event()
        self._is_done = False
        self.progress = 0
        """Executions acknowledged or completed, as last reported."""
        self.sent = False
        """Whether a submitter's last create has a response."""

    async def prepare(self) -> None:
        """Start it and wait until it is ready; raises WorkloadFailed."""
        process = await self.start(*self._arguments, piped=True)
        assert process.stdin is not None
        assert process.stdout is not None
        self._commands = process.stdin
        self._reading = asyncio.create_task(self._read(process.stdout))
        await in_time(f"the load generator {self.name} to start", self._ready.wait(), READY_S)
        self.check()

    def go(self, start_ms: int) -> None:
        """Start the load. The first execution is due at `start_ms`."""
        self._commands.write(b"go %d\n" % start_ms)

    async def stop(self) -> Any:
        """Let it finish its requests in flight, and return its record; raises WorkloadFailed."""
        self._commands.write(b"stop\n")
        await self._reading
        self.check()
        return pickle.loads(self._record.read_bytes())

    def check(self) -> None:
        """Raise WorkloadFailed when it has ended before its record was written."""
        if self._reading.done() and not self._is_done:
            end = self.log.read_text("utf-8", "replace")[-2_000:]
            raise WorkloadFailed(f"{self.name} ended: {end.strip() or 'its log is empty'}")

    async def _read(self, output: asyncio.StreamReader) -> None:
        async for line in output:
            match line.decode().split():
                case ["ready"]:
                    self._ready.set()
                case ["progress", count]:
                    self.progress = int(count)
                case ["sent"]:
                    self.sent = True
                case ["done"]:
                    self._is_done = True
                    break
        self._ready.set()
