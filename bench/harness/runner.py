"""Runs a benchmark that starts processes of its own, and prints its report as JSON."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from typing import Any, NoReturn, Protocol

import click
import msgspec

from timeball.bench.harness.console import EXIT_BROKEN, Show, WorkloadFailed, run_in_directory
from timeball.bench.harness.worker_process import WorkerProcess
from timeball.client import Client
from timeball.cluster.dev.local_cluster import LocalCluster
from timeball.cluster.dev.time_limits import in_time

STEP_LIMIT_S = 900.0
"""How long one step of a benchmark may take, such as filling a cluster."""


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
        """Start three nodes; see `write_config` for the options."""
        self.show("Starting three nodes")
        return await self.enter_async_context(LocalCluster.in_directory(self.directory, **options))

    async def client(self, urls: Sequence[str], **options: Any) -> Client:
        """Open a client."""
        return await self.enter_async_context(Client(urls, **options))

    def worker(self, name: str) -> WorkerProcess:
        """Return a worker process for the caller to start."""
        worker = WorkerProcess(name, self.directory)
        self.push_async_callback(worker.end)
        return worker


def run_trial(
    name: str, trial: Callable[[Runner], Awaitable[Report]], keep: Path | None = None
) -> NoReturn:
    """Print a trial's report and its violations as one object. Exit with 1 if there are any."""

    async def run(directory: Path, show: Show) -> Report:
        async with Runner(directory, show) as runner:
            report = await trial(runner)
        return report  # noqa: RET504 — mypy assumes that an exit stack may swallow errors

    report = run_in_directory(name, run, keep)
    click.echo(msgspec.json.encode(msgspec.to_builtins(report) | {"violations": report.violations}))
    sys.exit(EXIT_BROKEN if report.violations else 0)


async def run_timeball(*arguments: str | Path, env: Mapping[str, str] | None = None) -> str:
    """Run a `timeball` command and return its output. Raises WorkloadFailed if it fails."""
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
        with suppress(ProcessLookupError):
            process.kill()
        await process.wait()
    output = printed.decode(errors="replace").strip()
    if process.returncode:
        detail = output[-1_000:] or "no message"
        raise WorkloadFailed(f"{command} exited with {process.returncode}: {detail}")
    return output
