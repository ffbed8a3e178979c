"""What the archive costs a cluster under a steady load, in short runs and in a long one."""

import asyncio
import contextlib
import shutil
import statistics
from pathlib import Path

from msgspec.structs import replace

from timeball.bench.harness.console import Show
from timeball.bench.harness.polling import running
from timeball.bench.harness.probes import children_of, read_usage
from timeball.bench.load import scenarios
from timeball.bench.load.driver import Driver
from timeball.bench.load.results import MUST_BE_ZERO, Figures, fire_lag_figures
from timeball.bench.load.verdict import show_miss
from timeball.cluster.archive.interface import DIRECTORY
from timeball.cluster.dev.local_cluster import LocalCluster

MAX_LAG_RATIO = 1.3
MAX_CPU_RATIO = 1.25
MAX_GROWTH = 1.1
"""Maximum growth of memory and disk from the middle third of a soak to the last."""
SAMPLES = 30
_MIB = 1024 * 1024


async def overhead(options: scenarios.Options, pairs: int, root: Path, show: Show) -> Figures:
    """Alternate runs with the archive off and on, and compare the medians."""
    runs: dict[bool, list[Figures]] = {False: [], True: []}
    for number in range(2 * pairs):
        archive = number % 4 in (1, 2)  # neither always goes first
        directory = root / str(number)
        directory.mkdir()
        figures, observed = await scenarios.fire_lag(
            directory, replace(options, archive=archive), show
        )
        # A missed rate depends on the machine, so it is only explained, and is no violation.
        show_miss(figures, observed, show)
        runs[archive].append(figures)
        shutil.rmtree(directory)
    every = runs[False] + runs[True]
    violations = [name for name in MUST_BE_ZERO if any(run[name] for run in every)]
    report: Figures = {"rate": options.rate, "core": every[0]["versions"]["core"]}
    for name, group, key, limit in (
        ("p99_fire_lag_ms", "fire_lag_ms", "p99", MAX_LAG_RATIO),
        ("cluster_cpu_us_per_execution", "cpu_us_per_execution", "cluster", MAX_CPU_RATIO),
    ):
        off, on = ([run[group][key] for run in runs[archive]] for archive in (False, True))
        ratio = round(statistics.median(on) / statistics.median(off), 3)
        report[name] = {"off": off, "on": on, "ratio": ratio}
        if ratio > limit:
            violations.append(f"{name} is {ratio} times as high with the archive; goal: {limit}")
    return report | {"violations": violations}


async def soak(options: scenarios.Options, max_mib: int, root: Path, show: Show) -> Figures:
    """Run one load, and sample the largest node's memory and disk."""
    archive = {"max_bytes": max_mib * _MIB}
    async with Driver.opened(root, show, limits=options.limits, archive=archive) as driver:
        assert driver.cluster is not None
        samples: list[Figures] = []
        async with running(_sample(driver.cluster, options, samples)):
            observed = await scenarios.observe_fire_lag(driver, options)
        figures = fire_lag_figures(observed, driver)
        view = (await driver.view()).archive
    show_miss(figures, observed, show)
    assert view is not None
    violations = [name for name in MUST_BE_ZERO if figures[name]]
    if view.state != "complete" or view.detail:
        violations.append(f"the archive is {view.state}: {view.detail}")
    # The first third is left out, because memory and the archive are still filling then.
    third = len(samples) // 3
    growth = {}
    for name in ("node_rss_mib", "archive_rss_mib", "archive_disk_mib"):
        middle = samples[third : 2 * third]
        last = samples[2 * third :]
        growth[name] = round(max(s[name] for s in last) / max(s[name] for s in middle), 3)
        if growth[name] > MAX_GROWTH:
            violations.append(f"{name} has not levelled off")
    return {
        **{name: figures[name] for name in ("rate_achieved", "seconds", "fire_lag_ms")},
        "archived_executions": view.executions,
        "bytes_per_execution": round(view.bytes / max(view.executions, 1), 1),
        "growth": growth,
        "samples": samples,
        "violations": violations,
    }


async def _sample(
    cluster: LocalCluster, options: scenarios.Options, samples: list[Figures]
) -> None:
    step_s = (options.warmup_s + options.seconds) / SAMPLES
    for number in range(1, SAMPLES + 1):
        await asyncio.sleep(step_s)
        nodes = [_measure(cluster, name) for name in cluster.names]
        largest = {key: round(max(node[key] for node in nodes), 1) for key in nodes[0]}
        samples.append({"seconds": round(number * step_s), **largest})


def _measure(cluster: LocalCluster, name: str) -> dict[str, float]:
    pid = cluster.pid(name)
    directory = cluster.settings.data_dir(name)
    return {
        "node_rss_mib": _rss_mib([pid]),
        # A node writes its archive in a child process.
        "archive_rss_mib": _rss_mib(children_of(pid)),
        "archive_disk_mib": _files_mib(directory / DIRECTORY),
        "journal_and_snapshots_mib": _files_mib(directory),
    }


def _rss_mib(pids: list[int]) -> float:
    return sum(usage.rss_mb for usage in map(read_usage, pids) if usage is not None)


def _files_mib(directory: Path) -> float:
    size = 0
    for path in directory.iterdir():
        # The node still runs, and may delete a listed file.
        with contextlib.suppress(FileNotFoundError):
            size += path.stat().st_size
    return size / _MIB
