"""Starts, signals and stops the worker processes of a run.

Each runs in its own session, so Ctrl-C reaches only the harness, which then stops them in order.
"""

import asyncio
import contextlib
import logging
import os
import signal
import sys
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Any

import msgspec

from timeball.bench.verify.history import HISTORY_SUFFIX, Recorder, Signal

TERMINATE_S = 8.0
"""How long a process may take to end by itself before it is killed."""

SIGNAL_NUMBERS = {
    "kill": signal.SIGKILL,
    "stop": signal.SIGSTOP,
    "continue": signal.SIGCONT,
    "terminate": signal.SIGTERM,
}


class WorkerSetup(msgspec.Struct, frozen=True):
    """The arguments of a worker process."""

    name: str
    directory: str
    urls: list[str]
    lease_ms: int
    release: int = 1
    """The version of its code, where a trial redeploys it."""

    def recorder(self) -> Recorder:
        return Recorder(Path(self.directory, self.name + HISTORY_SUFFIX), self.name)


Work = Callable[[WorkerSetup], Coroutine[Any, Any, None]]
"""A function of a module, which works until SIGTERM."""


def serve(work: Work) -> None:
    """Run as a process of a `WorkerPool`."""
    logging.basicConfig(format="%(asctime)s %(levelname)s %(name)s: %(message)s")
    asyncio.run(work(msgspec.json.decode(sys.argv[1], type=WorkerSetup)))


class WorkerProcess:
    """One Python process, which logs to `<name>.log`."""

    def __init__(self, name: str, directory: Path, recorder: Recorder | None = None) -> None:
        self.name = name
        self.log = directory / f"{name}.log"
        self._recorder = recorder
        self._process: asyncio.subprocess.Process | None = None

    async def start[F: Callable[..., object]](
        self, main: Callable[[F], None], work: F, *arguments: str, piped: bool = False
    ) -> asyncio.subprocess.Process:
        """Run `main(work)`. With `piped`, its standard input and output are pipes."""
        # The child imports both by name, so each must be a function at the top of a module.
        modules = f"{main.__module__} as main, {work.__module__} as work"
        program = f"import {modules}; main.{main.__name__}(work.{work.__name__})"
        with self.log.open("ab") as log:
            # With `-P`, a file such as queue.py in the working directory cannot replace a module.
            self._process = await asyncio.create_subprocess_exec(
                *(sys.executable, "-P", "-c", program, *arguments),
                stdin=asyncio.subprocess.PIPE if piped else asyncio.subprocess.DEVNULL,
                stdout=asyncio.subprocess.PIPE if piped else log,
                stderr=log,
                start_new_session=True,
            )
        if self._recorder is not None:
            self._recorder.record_signal(self.name, "start")
        return self._process

    @property
    def pid(self) -> int:
        assert self._process is not None
        return self._process.pid

    @property
    def running(self) -> bool:
        """Whether the process exists, stopped or not."""
        return self._process is not None and self._process.returncode is None

    def send(self, what: Signal) -> None:
        """Record a signal, then send it."""
        # The record comes first, so that none of the signal's effects has an earlier time.
        if self._recorder is not None:
            self._recorder.record_signal(self.name, what)
        os.kill(self.pid, SIGNAL_NUMBERS[what])

    async def wait(self) -> int:
        assert self._process is not None
        return await self._process.wait()

    async def end(self) -> None:
        """Stop the process gracefully if possible, and with SIGKILL otherwise."""
        if not self.running:
            return
        try:
            # A fault may have left it stopped, and it handles SIGTERM only once it continues.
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
        with contextlib.suppress(ProcessLookupError):  # it ended in the meantime
            for number in numbers:
                os.kill(self.pid, number)


class WorkerPool:
    """The processes that run one function, each preferring a different node."""

    def __init__(self, work: Work, setup: WorkerSetup, recorder: Recorder) -> None:
        """Each process gets `setup`, with a number after the name."""
        self.setup = setup
        self.by_name: dict[str, WorkerProcess] = {}
        self.started: list[WorkerProcess] = []
        """The processes that have not been replaced."""
        self._recorder = recorder
        self._work = work

    async def add(self) -> WorkerProcess:
        # No name is used twice: it names a history file, and a kill is recorded under it.
        number = len(self.by_name)
        urls = self.setup.urls
        name = f"{self.setup.name}-{number + 1}"
        first = number % len(urls)
        own = msgspec.structs.replace(self.setup, name=name, urls=urls[first:] + urls[:first])
        worker = self.by_name[name] = WorkerProcess(name, Path(own.directory), self._recorder)
        self.started.append(worker)
        await worker.start(serve, self._work, msgspec.json.encode(own).decode())
        return worker

    async def replace(self, worker: WorkerProcess) -> WorkerProcess:
        """Kill a process, and start another."""
        worker.send("kill")
        await worker.wait()
        self.started.remove(worker)
        return await self.add()

    async def end(self) -> None:
        """Stop every process. Safe to call again."""
        await asyncio.gather(*(worker.end() for worker in self.started))
