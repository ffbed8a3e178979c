"""Nodes and programs as real processes, each of an earlier release or of this checkout."""

import asyncio
import json
import os
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, suppress
from itertools import count
from pathlib import Path
from subprocess import PIPE
from typing import Any

from compatibility.digests import schedules_app
from compatibility.digests.processes import python
from timeball.cluster.dev.local_cluster import NODE_COMMAND, ChangeRefused, LocalCluster

PROGRAM = "compatibility.upgrades.program"
POLL_S = 0.1
START_S = 180.0
"""An extracted release has no bytecode yet, and starts slowly."""
NEW = None
"""Stands for this checkout where the directory of an extracted release is expected."""


class MixedCluster(LocalCluster):
    """Starts each node with the release that `code` names at that time."""

    code: Path | None = NEW

    async def _start_process(self, options, log):
        command = NODE_COMMAND
        if self.code is not NEW and not (self.code / "timeball/cluster/cli").is_dir():
            command = ("timeball.cluster.cli", "server")
        return await asyncio.create_subprocess_exec(
            *python(self.code), "-m", *command, *options, stdout=log, stderr=log
        )

    async def _wait_for_feature_level(self) -> None:
        """An earlier release never reaches today's."""

    async def wait_ready(self, names=None, timeout_s=0) -> None:
        await super().wait_ready(names, max(timeout_s, START_S))

    async def replace(self, name: str, code: Path | None) -> None:
        """Stop a node, and start it on a release. Do not wait until it is ready."""
        if self.running(name):
            await self.stop_node(name)
        self.code = code
        await self.start_node(name)

    async def make_leader(self, name: str) -> None:
        """Transfer the leadership as soon as a node has caught up, unless it exits."""
        while self.running(name):
            with suppress(ChangeRefused):
                await self.transfer_leadership(name)
                return
            await asyncio.sleep(POLL_S)

    @property
    def environment(self) -> dict[str, str]:
        """What a program needs to reach this cluster."""
        return {"TIMEBALL_URLS": ",".join(self.urls), **self.client_environment}


class Submitter:
    """The jobs that were acknowledged to one process."""

    def __init__(self, path: Path, process: asyncio.subprocess.Process, log: Path) -> None:
        self.path = path
        self._process = process
        self._log = log

    @property
    def count(self) -> int:
        return self.path.read_text("utf-8").count("\n")

    async def goes_on(self, jobs: int = 20) -> None:
        """Wait until so many more jobs are acknowledged."""
        wanted = self.count + jobs
        while self.count < wanted:
            assert self._process.returncode is None, self._log.read_text("utf-8")
            await asyncio.sleep(POLL_S)


class Programs:
    """Runs the commands of `program.py`, and its workers. Their files go into `directory`."""

    def __init__(self, directory: Path, environment: Mapping[str, str]) -> None:
        self._directory = directory
        self._environment = os.environ | environment
        self._numbers = count()

    async def _start(self, code: Path | None, *arguments: object, **streams: Any):
        log = self._directory / f"program-{next(self._numbers)}.log"
        with log.open("wb") as file:
            command = [*python(code), "-m", *map(str, arguments)]
            process = await asyncio.create_subprocess_exec(
                *command, env=self._environment, cwd=self._directory, stderr=file, **streams
            )
        return process, log

    async def run(self, code: Path | None, *arguments: object) -> Any:
        """Run a command to its end, and return what it has printed."""
        process, log = await self._start(code, PROGRAM, *arguments, stdout=PIPE)
        async with _ending(process):
            output, _ = await process.communicate()
        assert process.returncode == 0, log.read_text("utf-8")
        return json.loads(output or "null")

    @asynccontextmanager
    async def worker(self, code: Path | None) -> AsyncIterator[None]:
        """The block begins once the worker has declared every schedule."""
        process, log = await self._start(code, "timeball.client.cli", "worker", PROGRAM)
        declared = [f"schedule 'default.{each.name}'" for each in schedules_app.TASKS]
        async with _ending(process):
            while not all(each in (text := log.read_text("utf-8")) for each in declared):
                assert process.returncode is None, f"the worker has exited:\n{text}"
                await asyncio.sleep(POLL_S)
            assert "schedule 'default.edited' is superseded" not in text, text
            yield
            assert process.returncode is None, log.read_text("utf-8")

    @asynccontextmanager
    async def submitter(self, code: Path | None) -> AsyncIterator[Submitter]:
        """Submit jobs during the block, which begins after the first few."""
        path = self._directory / f"acknowledged-{next(self._numbers)}"
        path.touch()
        process, log = await self._start(code, PROGRAM, "submit", path, stdin=PIPE)
        async with _ending(process):
            submitter = Submitter(path, process, log)
            await submitter.goes_on()
            yield submitter
            process.stdin.close()
            assert await process.wait() == 0, log.read_text("utf-8")

    async def collect(self, code: Path | None, submitter: Submitter) -> list[str]:
        """Check that each of its jobs has succeeded once. Return the code that has run each."""
        codes = await self.run(code, "collect", submitter.path)
        assert len(codes) == submitter.count > 0
        return codes


@asynccontextmanager
async def _ending(process: asyncio.subprocess.Process) -> AsyncIterator[None]:
    try:
        yield
    finally:
        if process.returncode is None:
            process.terminate()
        await process.wait()
