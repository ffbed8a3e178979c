"""Limits indexing to the CPU time that the machine can spare.

A low priority is not enough: the process that indexes also stores, so it cannot run only when the
machine is idle, and a busy core slows its neighbours down.
"""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple

MIN_SHARE = 0.005
"""Of one CPU. It indexes some hundreds of executions a second on a machine that is never idle."""
_SAMPLE_S = 0.25
_MAX_SAVED_S = 1.0
_CGROUP_FILES = ("sys/fs/cgroup/cpu.stat", "sys/fs/cgroup/cpu/cpu.stat")


class SpareTime:
    """An allowance of CPU time that has no limit. It reads no clock, so it suits virtual time."""

    def renew(self, *, behind: bool) -> None:
        """Begin a change of the archive. `behind` says that more rows wait to be stored."""

    def remains(self) -> bool:
        """Return whether more indexing may begin."""
        return True

    @contextlib.contextmanager
    def spending(self) -> Iterator[None]:
        """Charge the CPU time of a `with` block."""
        yield


class _Usage(NamedTuple):
    """The kernel's counters for the CPUs that this process may use; zeros if it has none."""

    cpus: int
    ticks: int
    idle_ticks: int
    throttled: int
    """How often the container has reached its CPU limit."""


class MeasuredSpareTime(SpareTime):
    """Half of the idle time beyond a reserve. The reserve is a quarter of the CPUs, at most one."""

    def __init__(
        self,
        root: Path = Path("/"),
        clock: Callable[[], float] = time.monotonic,
        cpu_clock: Callable[[], float] = time.thread_time,
    ) -> None:
        self._root = root
        self._clock = clock
        self._cpu_clock = cpu_clock
        self._usage, self._sampled_s = _read_usage(root), clock()
        self._left_s = MIN_SHARE * _MAX_SAVED_S
        self._behind = False

    def renew(self, *, behind: bool) -> None:
        self._behind, now_s = behind, self._clock()
        if now_s - self._sampled_s >= _SAMPLE_S:
            usage = _read_usage(self._root)
            share = max(_spare_cpus(self._usage, usage) / 2, MIN_SHARE)
            # A debt is carried over. A surplus is not, or it would be spent in the next peak.
            self._left_s = min(self._left_s, 0) + share * min(now_s - self._sampled_s, _MAX_SAVED_S)
            self._usage, self._sampled_s = usage, now_s

    def remains(self) -> bool:
        return self._left_s > 0 and not self._behind

    @contextlib.contextmanager
    def spending(self) -> Iterator[None]:
        began_s = self._cpu_clock()
        yield
        self._left_s -= self._cpu_clock() - began_s


def _spare_cpus(before: _Usage, after: _Usage) -> float:
    if after.throttled > before.throttled:
        return 0.0
    if after.ticks <= before.ticks:  # this system does not report its idle time
        return 1.0
    idle = after.cpus * (after.idle_ticks - before.idle_ticks) / (after.ticks - before.ticks)
    return idle - min(after.cpus / 4, 1.0)


def _read_usage(root: Path) -> _Usage:
    cpus = ticks = idle_ticks = throttled = 0
    with contextlib.suppress(OSError, ValueError, AttributeError):  # only Linux has these
        usable = {f"cpu{number}" for number in os.sched_getaffinity(0)}
        for line in (root / "proc/stat").read_text("ascii").splitlines():
            name, _, counters = line.partition(" ")
            if name in usable:
                user, nice, system, idle, iowait, *others = map(int, counters.split()[:8])
                cpus += 1
                ticks += user + nice + system + idle + iowait + sum(others)
                idle_ticks += idle + iowait
    for path in _CGROUP_FILES:
        with contextlib.suppress(OSError, ValueError):
            words = (root / path).read_text("ascii").split()
            throttled += int(words[words.index("nr_throttled") + 1])
    return _Usage(cpus, ticks, idle_ticks, throttled)
