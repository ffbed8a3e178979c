"""Measures the leader's cost per execution: `make cost`. See `--help` for options.

One process runs a leader without sockets, disk or followers, in virtual time, under the load of
`timeball bench fire-lag`. The cost is reported as CPU time, and with `--instructions` as an
instruction count from valgrind, which barely varies with other load on the machine.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import random
import re
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec

from timeball.bench.load.generators import submissions
from timeball.bench.load.generators.submitter import Submitter
from timeball.bench.load.generators.worker import LoadWorker
from timeball.bench.load.plan import LIMIT, Plan
from timeball.client.testing.virtual_time import VirtualTime
from timeball.cluster.config import Address, LimitsSection, NodeSettings, Process, Settings
from timeball.cluster.dev.single_node_consensus import SingleNodeConsensus
from timeball.cluster.http.connection import Connection
from timeball.cluster.server.node import Node, configure_gc
from timeball.cluster.state.schema.operations import ConfigureLimit
from timeball.cluster.state.schema.settings import RateLimit

START_MS = 1_800_000_000_000
ADDRESS = Address("leader", 80)
HEAD_END = b"\r\n\r\n"


def make_leader(wall_clock_ms: Callable[[], int]) -> Node:
    """Build a single-node leader with production settings."""
    settings = Settings(
        path=Path("leader"),
        name="leader",
        secret=b"",
        nodes=(NodeSettings("leader", ADDRESS, ADDRESS),),
        queues=None,
        limits=LimitsSection(),
        process=Process(),
    )
    return Node(
        settings,
        "leader",
        wall_clock_ms=wall_clock_ms,
        clock=asyncio.get_running_loop().time,
        rng=random.Random(1),
        member=lambda machine: SingleNodeConsensus("leader", machine),
    )


class Line(asyncio.Transport):
    """A load generator's connection, which also acts as the node's transport."""

    repeats = internal_errors = 0

    def __init__(self, node: Node) -> None:
        super().__init__({"peername": ("127.0.0.1", 1)})
        self._then: Callable[[int, bytes], None] | None = None
        self._connection = Connection(node.http)
        self._connection.connection_made(self)

    def post(
        self, path: bytes, body: bytes, then: Callable[[int, bytes], None], extra: bytes = b""
    ) -> None:
        """Send a request, as `bench.load.connection` writes it."""
        assert self._then is None, "one request at a time"
        self._then = then
        head = b"POST %b HTTP/1.1\r\nHost: leader\r\nContent-Type: application/msgpack\r\n"
        request = head % path + b"Content-Length: %d\r\n%b\r\n%b" % (len(body), extra, body)
        asyncio.get_running_loop().call_soon(self._connection.data_received, request)

    def write(self, data: Any) -> None:
        """Receive a complete response."""
        status = int(data[len("HTTP/1.1 ") :][:3])
        assert status in (200, 201), data[:200]
        then, self._then = self._then, None
        assert then is not None, "an answer without a request"
        then(status, data[data.index(HEAD_END) + len(HEAD_END) :])

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        pass

    def is_closing(self) -> bool:
        return False

    def get_write_buffer_size(self) -> int:
        return 0


class Load(msgspec.Struct):
    """A load: `rate` jobs a second, in batches of `batch` per create and per claim."""

    name: str
    rate: int
    jobs_per_post: int
    executions_per_claim: int
    short: int
    long: int
    """Sizes of two runs. Their difference excludes the fixed cost of a run."""
    limit_keys: int = 0


LOADS = {
    load.name: load
    for load in (
        Load("batched", 40_000, 400, 500, 20_000, 60_000),
        Load("limited", 40_000, 400, 200, 20_000, 60_000, limit_keys=100_000),
        Load("steady", 10_000, 100, 500, 10_000, 30_000),
        Load("single", 5_000, 1, 1, 3_000, 8_000),
    )
}


async def run(load: Load, executions: int) -> float:
    """Run executions through a leader, and return the CPU time in µs for each."""
    virtual = VirtualTime(START_MS, max_freeze_s=5.0)
    node = make_leader(lambda: virtual.now_ms)
    await node.group.consensus.start()
    await asyncio.sleep(0.1)  # of virtual time: raising the feature level takes a second entry
    assert node.group.serving
    fields = {
        **{"urls": [], "name": "cost", "queue": "cost", "mode": "steady"},
        **{"total": executions, "rate": float(load.rate), "workers": 1},
        **{"jobs_per_post": load.jobs_per_post},
        **{"executions_per_claim": load.executions_per_claim, "limit_keys": load.limit_keys},
    }
    plan = msgspec.convert(fields, Plan)
    if load.limit_keys:
        rate = RateLimit(10**8, 60_000, 0)
        await node.group.commit.propose(ConfigureLimit(LIMIT, None, 10**6, rate))
    clock: Any = SimpleNamespace(time_ns=lambda: virtual.now_ms * 1_000_000)
    submissions.time = clock  # by which it sends; real time hardly passes here
    loop = asyncio.get_running_loop()
    worker = LoadWorker(plan, 0, [Line(node) for _ in range(8)], loop.call_later)
    for _ in range(32):
        worker.poll(Line(node))
    start_ms = virtual.now_ms + 2 * plan.ahead_ms
    submitter = Submitter(plan, 0, start_ms, [Line(node) for _ in range(64)], loop.call_later)
    configure_gc()  # as a started node does
    began = time.process_time()
    await submitter.submit_all()
    await asyncio.sleep(2 * plan.ahead_ms / 1000)  # of virtual time: all is due by then
    await worker.finish()
    assert submitter.acknowledged == worker.log.settled == executions
    return (time.process_time() - began) / executions * 1e6


def count_instructions(load: Load, executions: int) -> int:
    """Return the instruction count of a process that runs only this load."""
    command = ["valgrind", "--tool=cachegrind", "--cache-sim=no", "--cachegrind-out-file=/dev/null"]
    program = [sys.executable, __file__, "--load", load.name, "--executions", str(executions)]
    output = subprocess.run(
        [*command, *program],
        env={**os.environ, "PYTHONHASHSEED": "0"},
        capture_output=True,
        text=True,
        check=True,
    ).stderr
    found = re.search(r"I\s+refs:\s+([\d,]+)", output)
    assert found is not None, output
    return int(found[1].replace(",", ""))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--load", choices=LOADS, help="one alone; all unless given")
    parser.add_argument("--executions", type=int, help="a second or two of them unless given")
    parser.add_argument("--instructions", action="store_true", help="count them; needs valgrind")
    asked = parser.parse_args()
    for load in [LOADS[asked.load]] if asked.load else LOADS.values():
        if asked.instructions:
            more = count_instructions(load, load.long) - count_instructions(load, load.short)
            output = f"{more / (load.long - load.short):,.0f} instructions"
        else:
            output = f"{asyncio.run(run(load, asked.executions or load.long)):.1f} µs"
        print(f"{load.name}: {output} an execution, those of the load among them")


if __name__ == "__main__":
    main()
