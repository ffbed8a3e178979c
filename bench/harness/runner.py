"""Runs a benchmark that starts processes of its own, and prints its report as JSON."""

import asyncio
import os
import sys
import tempfile
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import cached_property
from pathlib import Path
from typing import Any, NoReturn, Protocol

import msgspec

from timeball.bench.harness.console import Show, WorkloadFailed, report_and_exit, run_in_directory
from timeball.bench.harness.polling import ANSWER_MS, Nodes
from timeball.bench.harness.recording_client import RecordingClient
from timeball.bench.harness.refusals import BenchCluster
from timeball.bench.harness.worker_process import Work, WorkerPool, WorkerSetup
from timeball.bench.verify.history import HISTORY_SUFFIX, Recorder
from timeball.client import Client
from timeball.cluster.dev.local_cluster import LocalCluster
from timeball.cluster.dev.timeouts import in_time

STEP_LIMIT_S = 900.0
"""How long one step of a benchmark may take, such as filling a cluster."""
_LOGGED_ERRORS = (" ERROR ", " CRITICAL ", "Traceback")


class Report(Protocol):
    """A struct with the figures of one run."""

    @property
    def violations(self) -> list[str]:
        """The guarantees that the run violated."""


def violated(checks: Mapping[str, object]) -> list[str]:
    """Return the violations, given each one's description and whether its guarantee holds."""
    return [violation for violation, holds in checks.items() if not holds]


class Runner(AsyncExitStack):
    """The directory of one run. What the run starts is stopped at its end, or by `aclose`."""

    def __init__(self, directory: Path, show: Show) -> None:
        super().__init__()
        self.directory = directory
        self.show = show

    async def cluster(self, **options: Any) -> LocalCluster:
        """Start a cluster, by default of three nodes; see `write_config` for the options."""
        self.show("Starting the nodes")
        return await self.enter_async_context(BenchCluster.in_directory(self.directory, **options))

    async def client(self, urls: Sequence[str], **options: Any) -> Client:
        return await self.enter_async_context(Client(urls, **options))

    @cached_property
    def recorder(self) -> Recorder:
        """The history of this process."""
        return self.enter_context(Recorder(self.directory / f"client{HISTORY_SUFFIX}", "client"))

    async def recording_client(self, urls: Sequence[str], **options: Any) -> RecordingClient:
        return await self.enter_async_context(RecordingClient(urls, self.recorder, **options))

    async def nodes(self, cluster: LocalCluster, answer_ms: int = ANSWER_MS) -> Nodes:
        # Each node must report its own state at once, even if it is behind.
        options = {"timeout_ms": answer_ms, "read_your_writes": False}
        clients = {
            name: await self.client([cluster.url(name)], **options) for name in cluster.names
        }
        return Nodes(clients, self.recorder)

    def workers(
        self, work: Work, urls: list[str], lease_ms: int, name: str = "worker"
    ) -> WorkerPool:
        """Return a pool for the caller to add processes to."""
        pool = WorkerPool(
            work, WorkerSetup(name, str(self.directory), urls, lease_ms), self.recorder
        )
        # The stack unwinds in reverse, so the workers stop while their cluster still runs.
        self.push_async_callback(pool.end)
        return pool

    def start_default_worker(self, module: str, urls: Sequence[str]) -> None:
        """Run `timeball worker` with default options, for the `app` of a module."""
        environment = {**os.environ, "TIMEBALL_URLS": ",".join(urls)}
        worker = asyncio.create_task(run_timeball("worker", module, env=environment))
        self.push_async_callback(asyncio.wait, [worker])
        self.callback(worker.cancel)  # `run_timeball` then kills its process

    def logged_errors(self, node: str) -> list[str]:
        """Return the lines of a node's log that show a bug."""
        lines = (self.directory / f"{node}.log").read_text("utf-8", "replace").splitlines()
        return [line for line in lines if any(mark in line for mark in _LOGGED_ERRORS)]


@asynccontextmanager
async def temporary_cluster(
    launcher: Sequence[str] = (), **options: Any
) -> AsyncIterator[LocalCluster]:
    """Run three nodes in a directory that is deleted afterwards."""
    with tempfile.TemporaryDirectory(prefix="timeball-bench-") as directory:
        cluster = BenchCluster.in_directory(Path(directory), **options)
        cluster.launcher = launcher
        async with cluster:
            yield cluster


def run_trial(
    name: str, trial: Callable[[Runner], Awaitable[Report]], keep: Path | None = None
) -> NoReturn:
    """Print a trial's report and its violations as one object. Exit with 1 if there are any."""

    async def run(directory: Path, show: Show) -> Report:
        async with Runner(directory, show) as runner:
            report = await trial(runner)
        return report  # noqa: RET504 — mypy assumes that an exit stack may swallow errors

    report = run_in_directory(name, run, keep)
    # Most reports compute this in a property, which `to_builtins` leaves out.
    violations = report.violations
    report_and_exit(msgspec.to_builtins(report) | {"violations": violations}, violations)


async def run_timeball(*arguments: str | Path, env: Mapping[str, str] | None = None) -> str:
    """Run a `timeball` command and return its output. Raises WorkloadFailed if it fails."""
    # With `-P`, a file such as queue.py in the working directory cannot replace a module.
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-P", "-c", "from timeball.client.cli import main; main()", *arguments),
        env=env,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
    )
    command = f"`timeball {arguments[0]}`"
    try:
        printed, _ = await in_time(command, process.communicate(), STEP_LIMIT_S)
    finally:
        # Callers stop a command that never ends, such as a worker, by cancelling this call.
        with suppress(ProcessLookupError):
            process.kill()
        await process.wait()
    output = printed.decode(errors="replace").strip()
    if process.returncode:
        detail = output[-1_000:] or "no message"
        raise WorkloadFailed(f"{command} exited with {process.returncode}: {detail}")
    return output
