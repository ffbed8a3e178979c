"""Starts, signals and stops the worker processes of a run.

Each runs in its own session, so Ctrl-C reaches only the harness, which then stops them in order.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import sys
from collections.abc import Sequence
from pathlib import Path

from timeball.bench.verify.history import Recorder, Signal

TERMINATE_S = 8.0
"""How long a process may take to end by itself before it is killed."""

SIGNAL_NUMBERS = {
    "kill": signal.SIGKILL,
    "stop": signal.SIGSTOP,
    "continue": signal.SIGCONT,
    "terminate": signal.SIGTERM,
}


class WorkerProcess:
    """One worker; what it logs goes to `<name>.log` beside its history."""

    def __init__(self, name: str, directory: Path, recorder: Recorder | None = None) -> None:
        self.name = name
        self.history = directory / f"{name}.history.jsonl"
        self._log = directory / f"{name}.log"
        self._recorder = recorder
        self._process: asyncio.subprocess.Process | None = None

    async def start(self, urls: Sequence[str], cure: Path, lease_ms: int) -> None:
        """Start the worker of the demo and of chaos runs."""
        arguments = [
            *("--urls", ",".join(urls)),
            *("--name", self.name),
            *("--history", str(self.history)),
            *("--cure", str(cure)),
            *("--lease-ms", str(lease_ms)),
        ]
        await self.start_module("timeball.bench.harness.worker_main", *arguments)

    async def start_module(self, module: str, *arguments: str) -> None:
        """Start a module as the process."""
        with self._log.open("ab") as log:
            self._process = await asyncio.create_subprocess_exec(
                *(sys.executable, "-P", "-m", module, *arguments),
                stdin=asyncio.subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        if self._recorder is not None:
            self._recorder.record_signal(self.name, "start")

    @property
    def pid(self) -> int:
        """The id of the process, once it is started."""
        assert self._process is not None
        return self._process.pid

    @property
    def running(self) -> bool:
        """Whether the process exists, stopped or not."""
        return self._process is not None and self._process.returncode is None

    def send(self, what: Signal) -> None:
        """Record a signal, then send it."""
        if self._recorder is not None:
            self._recorder.record_signal(self.name, what)
        os.kill(self.pid, SIGNAL_NUMBERS[what])

    async def wait(self) -> int:
        """Wait for the process to exit, and return its exit code."""
        assert self._process is not None
        return await self._process.wait()

    async def end(self) -> None:
        """Stop the process gracefully if possible, and with SIGKILL otherwise."""
        if not self.running:
            return
        try:
            self._kill(signal.SIGCONT, signal.SIGTERM)
            async with asyncio.timeout(TERMINATE_S):
                await self.wait()
        except TimeoutError:
            self._kill(signal.SIGKILL)
            await self.wait()
        finally:
            if self.running:  # cancelled while waiting: kill it now
                self._kill(signal.SIGKILL)

    def _kill(self, *numbers: signal.Signals) -> None:
        assert self._process is not None
        with contextlib.suppress(ProcessLookupError):  # it ended in the meantime
            for number in numbers:
                os.kill(self._process.pid, number)
