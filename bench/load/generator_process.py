"""Starts, controls and always stops a load-generator process on behalf of the driver."""

from __future__ import annotations

import asyncio
import contextlib
import os
import sys
from collections.abc import Mapping
from pathlib import Path

from timeball.bench.harness.probes import Usage, read_usage
from timeball.bench.load.plan import ClientKind
from timeball.cluster.dev.time_limits import in_time

READY_S = 30.0
END_S = 5.0


class GeneratorFailed(Exception):
    """A load generator exited unexpectedly: a harness bug, or an unreachable cluster."""


class Generator:
    """One worker or submitter process."""

    def __init__(
        self, role: str, number: int, plan: Path, client: ClientKind, environment: Mapping[str, str]
    ) -> None:
        self._environment = {**os.environ, **environment}
        if "TIMEBALL_API_KEY" in environment:
            self._environment.pop("TIMEBALL_API_KEY_FILE", None)
        self.role = role
        self._module = role if client == "raw" else f"library_{role}"
        self.name = f"{plan.stem}-{role}-{number}"
        self._number = number
        self._plan = plan
        self._log = plan.with_name(f"{self.name}.log")
        self._process: asyncio.subprocess.Process | None = None
        self._reading: asyncio.Task[None] | None = None
        self._ready = asyncio.Event()
        self._finished = asyncio.Event()
        self.progress = 0
        """Executions acknowledged or completed, as last reported."""
        self.sent = False
        """Whether a submitter's last create has a response."""
        self.done = False

    async def start(self) -> None:
        """Start it and wait until it is ready; raises GeneratorFailed."""
        module = f"timeball.bench.load.generators.{self._module}"
        with self._log.open("ab") as log:
            self._process = await asyncio.create_subprocess_exec(
                *(sys.executable, "-P", "-m", module, str(self._plan), str(self._number)),
                stdin=asyncio.subprocess.PIPE,
                stdout=asyncio.subprocess.PIPE,
                stderr=log,
                env=self._environment,
                start_new_session=True,
            )
        self._reading = asyncio.get_running_loop().create_task(self._read())
        await in_time(f"the load generator {self.name} to start", self._ready.wait(), READY_S)
        self.check()

    def usage(self) -> Usage | None:
        """Its CPU time and memory so far."""
        return None if self._process is None else read_usage(self._process.pid)

    def go(self, start_ms: int) -> None:
        """Start the load. The first execution is due at `start_ms`."""
        self._write_line(f"go {start_ms}")

    def stop(self) -> None:
        """Make the process finish its requests in flight and write its record."""
        self._write_line("stop")

    async def wait(self) -> None:
        """Wait until its record is written; raises GeneratorFailed."""
        await self._finished.wait()
        self.check()

    def check(self) -> None:
        """Raise GeneratorFailed when it has ended before its record was written."""
        if self._finished.is_set() and not self.done:
            end = self._log.read_text("utf-8", "replace")[-2_000:]
            raise GeneratorFailed(f"{self.name} ended: {end.strip() or 'its log is empty'}")

    async def end(self) -> None:
        """Stop the process by closing its input, then with SIGKILL."""
        process = self._process
        if process is None:
            return
        try:
            if process.stdin is not None:
                process.stdin.close()
            with contextlib.suppress(TimeoutError):  # it gets no more time
                async with asyncio.timeout(END_S):
                    await process.wait()
        finally:
            if process.returncode is None:
                with contextlib.suppress(ProcessLookupError):
                    process.kill()
                await process.wait()
            if self._reading is not None:
                await self._reading

    def _write_line(self, line: str) -> None:
        assert self._process is not None
        assert self._process.stdin is not None
        self._process.stdin.write(line.encode() + b"\n")

    async def _read(self) -> None:
        assert self._process is not None
        assert self._process.stdout is not None
        async for line in self._process.stdout:
            match line.decode().split():
                case ["ready"]:
                    self._ready.set()
                case ["progress", count]:
                    self.progress = int(count)
                case ["sent"]:
                    self.sent = True
                case ["done"]:
                    self.done = True
                    self._finished.set()
        self._ready.set()
        self._finished.set()
