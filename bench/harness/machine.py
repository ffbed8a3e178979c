"""Describes the machine that a result was measured on: hardware, versions, speed and other load.

A result from a shared or throttled machine means little without this context. Each benchmark
therefore times a fixed Python loop and a disk sync before it starts, and reports how much CPU time
the run and other processes used.
"""

import os
import platform
import timeit
from contextlib import suppress
from importlib.metadata import version
from pathlib import Path
from typing import Any

import msgspec

from timeball._system import files
from timeball.bench.harness.probes import TICKS_S
from timeball.cluster.monitoring import build_info

LOOPS = 200_000
ROUNDS = 3
SYNCS = 50
SYNC_BYTES = 8 * 1024


class Processors(msgspec.Struct, frozen=True):
    """Cumulative CPU time of the whole machine, in seconds."""

    busy_s: float
    stolen_s: float
    """CPU steal time: taken by other guests of the same host."""


def measure_speed(directory: Path) -> dict[str, Any]:
    """Measure CPU and disk speed. Takes about a quarter of a second.

    `loop_ns` is one iteration of a trivial Python loop; the best of a few rounds. `fdatasync_ms` is
    syncing an 8 KiB append, in the directory that the nodes write to.
    """
    # The load is read first, so that it shows other programs and not these probes.
    load = round(os.getloadavg()[0], 2)
    loop_ns = min(timeit.repeat(_loop, number=1, repeat=ROUNDS)) * 1e9 / LOOPS
    path = directory / "sync-speed"
    with path.open("wb", buffering=0) as file:

        def sync() -> None:
            file.write(b"\0" * SYNC_BYTES)
            files.sync_data(file.fileno())

        syncs = sorted(took_s * 1e3 for took_s in timeit.repeat(sync, number=1, repeat=SYNCS))
    path.unlink()
    sync_ms = {"p50": round(syncs[SYNCS // 2], 2), "max": round(syncs[-1], 2)}
    return {"loop_ns": round(loop_ns, 1), "fdatasync_ms": sync_ms, "load_before": load}


def read_processors() -> Processors | None:
    """Read the machine's CPU time from /proc; None on a system without it."""
    try:
        fields = Path("/proc/stat").read_text("utf-8").split("\n", 1)[0].split()[1:]
    except OSError:
        return None
    # I/O wait is idle time: another process could have used the CPU.
    user, nice, system, _idle, _iowait, irq, softirq, stolen = (int(f) for f in fields[:8])
    return Processors((user + nice + system + irq + softirq) / TICKS_S, stolen / TICKS_S)


def describe(speed: dict[str, Any]) -> dict[str, Any]:
    """Versions and machine, for the report."""
    return {
        "versions": versions(),
        "machine": {**machine(), **speed, "load_after": round(os.getloadavg()[0], 2)},
    }


def versions() -> dict[str, str]:
    """The versions of what the figures depend on."""
    packages = ("timeball", "pysyncobj", "aiohttp", "msgspec", "uvloop")
    return {
        "python": platform.python_version(),
        "core": build_info.core(),
        "allocator": build_info.allocator(),
        **{name: version(name) for name in packages},
    }


def machine() -> dict[str, str | int]:
    """The machine that the figures were measured on."""
    return {
        "system": f"{platform.system()} {platform.release()}",
        "architecture": platform.machine(),
        "processor": _processor(),
        "cores": _cores(),
        "memory_mb": os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES") // 2**20,
    }


def _cores() -> int:
    # A process may be confined to fewer cores than the machine has. macOS lacks this call.
    if hasattr(os, "sched_getaffinity"):
        return len(os.sched_getaffinity(0))
    return os.cpu_count() or 1


def _processor() -> str:
    with suppress(OSError):
        for line in Path("/proc/cpuinfo").read_text("utf-8").splitlines():
            name, _, value = line.partition(":")
            if name.strip() == "model name":
                return value.strip()
    return platform.processor() or "unknown"


def _loop() -> None:
    total = 0
    for number in range(LOOPS):
        total += number
