"""`timeball bench callers`: the load of a web application, whose processes enqueue single jobs.

Each caller is a process that makes blocking calls, one after another. They and the worker have
default options.
"""

import asyncio
import os
import sys
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from statistics import median

import click
import msgspec

from timeball.bench.harness.console import WorkloadFailed, keep_option
from timeball.bench.harness.probes import read_family_usage
from timeball.bench.harness.runner import STEP_LIMIT_S, Runner, run_trial
from timeball.bench.harness.worker_process import WorkerProcess
from timeball.client import App, Client
from timeball.client.cli.options import option
from timeball.cluster.dev.local_cluster import LocalCluster
from timeball.cluster.dev.timeouts import in_time

_POLL_S = 0.02
_WARM_UP_S = 3
"""The nodes' archives are still starting at first."""

app = App("callers")


@app.task
def note(user: int, text: str) -> None:
    """Do nothing."""


class Throughput(msgspec.Struct):
    """The figures of one run."""

    jobs: int
    jobs_per_s: int
    """From the first enqueue until the last job has ended."""
    enqueue_ms: float
    """The median time of the call."""
    nodes_cpu_us: int
    """For each job, of all nodes and their archives."""

    violations: list[str] = []
    """Empty, because a measurement checks no guarantee."""


def call_repeatedly(enqueue: Callable[[int], None]) -> None:
    """Run as a caller: warm up and say so, wait for input, and print the time of each call."""
    # A plain `enqueue` finds its cluster in this variable.
    os.environ["TIMEBALL_URLS"] = sys.argv[1]
    seconds = float(sys.argv[2])
    _time_calls(enqueue, min(seconds, _WARM_UP_S))
    print(flush=True)
    sys.stdin.readline()
    sys.stdout.buffer.write(msgspec.json.encode(_time_calls(enqueue, seconds)))


def _time_calls(enqueue: Callable[[int], None], seconds: float) -> list[float]:
    times: list[float] = []
    end = time.monotonic() + seconds
    while (began := time.monotonic()) < end or not times:
        enqueue(len(times))
        times.append(time.monotonic() - began)
    return times


def enqueue_note(user: int) -> None:
    """Enqueue one job."""
    note.enqueue(user, "hello")


async def measure(callers: int, seconds: float, runner: Runner, nodes: int = 3) -> Throughput:
    """Let the callers enqueue as fast as they can, and wait for their jobs."""
    cluster = await runner.cluster(names=tuple("abc"[:nodes]))
    client = await runner.client(cluster.urls)
    runner.start_default_worker(__name__, cluster.urls)
    arguments = ",".join(cluster.urls), str(seconds)
    processes = []
    for number in range(callers):
        caller = WorkerProcess(f"caller-{number + 1}", runner.directory)
        runner.push_async_callback(caller.end)
        processes.append(await caller.start(call_repeatedly, enqueue_note, *arguments, piped=True))
    # Each caller prints a line after its warm-up, and waits. So they all start together.
    for process in processes:
        assert process.stdout is not None
        await process.stdout.readline()
    # The jobs of the warm-up end first. That also shows that the worker has started.
    await in_time("the worker", _until_idle(client), STEP_LIMIT_S)
    runner.show("Enqueueing")
    began = time.monotonic()
    cpu_s = _cpu_s(cluster)
    times = [each for own in await asyncio.gather(*map(_run_caller, processes)) for each in own]
    await in_time("the jobs", _until_idle(client), STEP_LIMIT_S)
    took_s = time.monotonic() - began
    cpu_s = _cpu_s(cluster) - cpu_s
    jobs = len(times)
    enqueue_ms = round(1_000 * median(times), 2)
    return Throughput(jobs, round(jobs / took_s), enqueue_ms, round(1e6 * cpu_s / jobs))


async def _run_caller(process: asyncio.subprocess.Process) -> list[float]:
    printed, _ = await process.communicate(b"\n")
    if process.returncode:
        raise WorkloadFailed(f"a caller exited with {process.returncode}; --keep keeps its log")
    return msgspec.json.decode(printed, type=list[float])


async def _until_idle(client: Client) -> None:
    # A follower that is behind could show empty queues before the last jobs have ended.
    queues = partial(client.queues, consistency="strong")
    while sum([each.scheduled + each.leased async for each in queues()]):  # noqa: ASYNC110
        await asyncio.sleep(_POLL_S)


def _cpu_s(cluster: LocalCluster) -> float:
    usages = (read_family_usage(cluster.pid(name)) for name in cluster.names)
    return sum(usage.cpu_s for usage in usages if usage is not None)


@click.command("callers")
@option("--callers", "How many processes enqueue.", click.IntRange(1, 64), default=4)
@option("--seconds", "How long they enqueue.", click.FloatRange(0.1, 600), default=6.0)
@option("--nodes", "How many nodes the cluster has.", click.IntRange(1, 3), default=3)
@keep_option("logs and data")
def callers(callers: int, seconds: float, nodes: int, keep: Path | None) -> None:
    """Enqueue one job at a time from several processes, as a web application does.

    Prints one JSON object: the rate, the median time of a call, and the nodes' CPU time for a job.
    """
    run_trial("callers", partial(measure, callers, seconds, nodes=nodes), keep)
