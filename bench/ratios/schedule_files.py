"""Times `timeball schedule apply` for two sizes of file, each on a new cluster."""

from __future__ import annotations

import asyncio
import os
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

from timeball.bench.ratios.report import Ratio
from timeball.cluster.dev.local_cluster import LocalCluster

FACTOR = 10
LIMIT = 15


class ApplyFailed(Exception):
    """The command did not do what the file asked for."""


async def measure_apply(count: int, rounds: int, show: Callable[[str], None]) -> list[Ratio]:
    """Compare `count` schedules with a tenth of them: created, and applied again unchanged."""
    small = count // FACTOR
    created = Ratio(f"create {count:,} against {small:,}", [], [], LIMIT)
    again = Ratio(f"apply {count:,} again against {small:,}", [], [], LIMIT)
    for number in range(1, rounds + 1):
        show(f"Round {number} of {rounds}")
        small_ms, large_ms = await _apply_twice(small), await _apply_twice(count)
        for ratio, baseline_ms, measured_ms in zip(
            (created, again), small_ms, large_ms, strict=True
        ):
            ratio.baseline_ms.append(baseline_ms)
            ratio.measured_ms.append(measured_ms)
    return [created, again]


async def _apply_twice(count: int) -> tuple[float, float]:
    with tempfile.TemporaryDirectory(prefix="timeball-apply-") as directory:
        file = Path(directory, "schedules.toml")
        await asyncio.to_thread(file.write_text, _schedule_file(count))
        async with LocalCluster.in_directory(Path(directory)) as cluster:
            return (
                await _apply(cluster, file, f"{count:,} created"),
                await _apply(cluster, file, f"{count:,} unchanged"),
            )


def _schedule_file(count: int) -> str:
    return 'owner = "bench"\n' + "".join(
        f'[schedules.report-{n}]\ncron = "{n % 60} {n // 60 % 24} {n // 1440 % 28 + 1} 1 *"\n'
        f'time_zone = "Europe/Berlin"\ntask = "report"\nargs = {{ customer = {n} }}\n'
        for n in range(count)
    )


async def _apply(cluster: LocalCluster, file: Path, expected: str) -> float:
    began_s = time.perf_counter()
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-P", "-c", "from timeball.client.cli import main; main()"),
        *("schedule", "apply", str(file), "--prune"),
        env=os.environ | {"TIMEBALL_URLS": ",".join(cluster.urls)},
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
    )
    try:
        output = (await process.communicate())[0].decode()
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
    if process.returncode or expected not in output:
        raise ApplyFailed(f"expected {expected!r}, got: {output[-500:]}")
    return (time.perf_counter() - began_s) * 1_000
