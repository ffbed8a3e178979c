"""Prints the cost per execution of some loads, or of all, as JSON.

The cost is CPU time in nanoseconds, for use with a profiler. `budget.py` runs this under valgrind
to get instructions instead. Time is virtual, so a load does the same work on every machine.
"""

import argparse
import asyncio
import json
import os
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

from cost import leader_load, loop_load, results_load, worker_load
from cost.leader_load import START_MS
from timeball.client.testing.virtual_time import VirtualTime

WARM_UP = 0.05
"""The relative size of a first run, which pays for imports and caches."""


def leader(rate: int, per_post: int, per_claim: int, **options: object):
    options |= {"rate": rate, "jobs_per_post": per_post, "executions_per_claim": per_claim}
    return partial(leader_load.run, **options)


LOADS = {
    "worker": (10_000, worker_load.run),  # first, because a leader configures the garbage collector
    "batched": (12_000, leader(40_000, 400, 500)),
    "limited": (8_000, leader(40_000, 400, 200, limit_keys=100_000)),
    "steady": (8_000, leader(10_000, 100, 500)),
    "single": (2_000, leader(5_000, 1, 1)),
    "fleet": (8_000, leader(10_000, 1, 1, ahead_ms=0, fleet={})),
    "schedules": (4_000, leader(0, 400, 200, mode="preloaded", recurring=True)),
    "results": (5_000, results_load.run),
    "loop": (500, loop_load.run),
}
"""The number of executions of each load, and the function that runs them."""


def instructions_so_far(counts: Path) -> int:
    """Cachegrind writes its counts only when a process ends, but a forked child inherits them."""
    if not (child := os.fork()):
        os._exit(0)
    os.waitpid(child, 0)
    with counts.open("rb") as file:
        file.seek(-100, os.SEEK_END)
        return int(file.read().rpartition(b"summary:")[2])


async def cost_of(load: str, scale: float, meter: Callable[[], int]) -> int:
    size, run = LOADS[load]
    executions = round(size * scale)
    asyncio.get_running_loop().time = lambda: 1_000.0  # the uptime would change how timers round
    return await run(VirtualTime(START_MS, max_freeze_s=5.0), executions, meter) // executions


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--load", choices=LOADS, action="append", help="default: all")
    parser.add_argument("--scale", type=float, default=1, help="multiplies the executions")
    parser.add_argument("--counts", type=Path, help="under cachegrind, its output file")
    asked = parser.parse_args()
    meter = partial(instructions_so_far, asked.counts) if asked.counts else time.process_time_ns
    costs = {}
    for load in asked.load or LOADS:
        asyncio.run(cost_of(load, WARM_UP, time.process_time_ns))
        costs[load] = asyncio.run(cost_of(load, asked.scale, meter))
    print(json.dumps(costs))


if __name__ == "__main__":
    main()
