"""Says from measurements what holds processes up: the interpreted core, the CPU or the disk.

A node that falls behind and a benchmark that misses its rate both explain it with these rules.
"""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

MAX_RUNNING = 0.8
MAX_WAITING = 0.2
"""The shares of its time from which an event loop is short of CPU time."""
SLOW_SYNC_MS = 10
STALLED_SYNC_MS = 50
BUSY_SYNC_FACTOR = 5
"""Without spare CPU time, a sync's duration includes its thread's wait for a CPU and the GIL."""

INSTALL_COMPILED = "install the compiled core, which needs much less CPU time (docs/install.md)"


class CpuTime(NamedTuple):
    """How long a thread has run, and how long it has waited for a CPU: in seconds, or as shares."""

    running: float
    waiting: float

    def shares_since(self, before: CpuTime, seconds: float) -> CpuTime:
        """Return the shares of the time between two readings."""
        running_s = self.running - before.running
        waiting_s = self.waiting - before.waiting
        # The total of all threads, which stands in outside Linux, can exceed the elapsed time.
        return CpuTime(min(1.0, running_s / seconds), min(1.0, waiting_s / seconds))


def read_cpu_time(pid: int, total_s: float) -> CpuTime:
    """Read a process's main thread. Without Linux's figures, use its total CPU time instead."""
    # An event loop runs in the main thread, and `schedstat` has that thread's wait for a CPU.
    try:
        running_ns, waiting_ns, _ = map(int, Path(f"/proc/{pid}/schedstat").read_bytes().split())
    except OSError, ValueError:
        running_ns = waiting_ns = 0
    return CpuTime(running_ns / 1e9 or total_s, waiting_ns / 1e9)


def cpu_shortage(shares: Mapping[str, CpuTime]) -> str | None:
    """Describe the busiest of these named processes that was short of CPU time, if any was."""
    for name, share in sorted(shares.items(), key=lambda one: -sum(one[1])):
        if share.waiting >= MAX_WAITING:
            return f"no CPU was left ({name} waited for one {share.waiting:.0%} of the time)"
        if share.running >= MAX_RUNNING:
            return f"no CPU was left ({name} can use one core, and used {share.running:.0%} of it)"
    return None


def find_causes(
    core: str, shortage: str | None, mean_sync_ms: float, longest_sync_ms: float
) -> list[str]:
    """Return each cause as a clause. The interpreted core is one only if CPU time was short."""
    causes = []
    factor = BUSY_SYNC_FACTOR if shortage else 1
    # The compiled core saves only CPU time, so it is no remedy for a slow disk.
    if shortage and core == "interpreted":
        causes.append("the core is interpreted")
    if shortage:
        causes.append(shortage)
    if mean_sync_ms >= SLOW_SYNC_MS * factor:
        causes.append(f"the disk was slow (a sync took {mean_sync_ms:,.0f} ms on average)")
    elif longest_sync_ms >= STALLED_SYNC_MS * factor:
        causes.append(f"the disk stalled (a sync took at least {int(longest_sync_ms):,} ms)")
    return causes


def because(causes: Sequence[str]) -> str:
    """Return the clause that ends a sentence about falling behind."""
    if not causes:
        return "although no shortage of CPU time and no slow disk was measured"
    *others, last = causes
    return f"because {', '.join(others)} and {last}" if others else f"because {last}"
