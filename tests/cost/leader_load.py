"""Runs a leader without sockets, disk or followers, under the load of `timeball bench fire-lag`.

Its cost includes that of the raw load generators.
"""

import asyncio
import random
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec

from timeball.bench.load.generators import submissions
from timeball.bench.load.generators.fleet import FleetWorker
from timeball.bench.load.generators.submitter import Submitter
from timeball.bench.load.generators.worker import LoadWorker
from timeball.bench.load.plan import LIMIT, Plan
from timeball.bench.load.records import WorkerRecord
from timeball.client.testing.virtual_time import VirtualTime
from timeball.cluster.config import Address, LimitsSection, NodeSettings, Process, Settings
from timeball.cluster.dev.single_node_consensus import SingleNodeConsensus
from timeball.cluster.http.connection import PART_BYTES, Connection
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
    _received = b""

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
        """Receive a response. The node writes a large one in parts."""
        if self._received or len(data) > PART_BYTES:
            data = self._received = self._received + data
            head, _, body = data.partition(HEAD_END)
            if b"Content-Length: %d\r\n" % len(body) not in head + HEAD_END:
                return
            self._received = b""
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


async def run(
    virtual: VirtualTime, executions: int, meter: Callable[[], int], **options: object
) -> int:
    """Run the executions, and return how far `meter` has advanced. `options` are of a `Plan`."""
    node = make_leader(lambda: virtual.now_ms)
    await node.group.consensus.start()
    await asyncio.sleep(0.1)  # of virtual time: raising the feature level takes a second entry
    assert node.group.serving
    fields = {
        **{"urls": [], "name": "cost", "queue": "cost", "mode": "steady"},
        **{"total": executions, "workers": 1, **options},
    }
    plan = msgspec.convert(fields, Plan)
    if plan.limit_keys:
        rate = RateLimit(10**8, 60_000, 0)
        await node.group.commit.propose(ConfigureLimit(LIMIT, None, 10**6, rate))
    clock: Any = SimpleNamespace(time_ns=lambda: virtual.now_ms * 1_000_000)
    submissions.time = clock  # by which it sends; real time hardly passes here
    loop = asyncio.get_running_loop()
    if plan.fleet is not None:
        return await _run_fleet(node, plan, virtual.now_ms, meter)
    worker = LoadWorker(plan, 0, [Line(node) for _ in range(8)], loop.call_later)
    for _ in range(32):
        worker.poll(Line(node))
    start_ms = virtual.now_ms + 2 * plan.ahead_ms
    submitter = Submitter(plan, 0, start_ms, [Line(node) for _ in range(64)], loop.call_later)
    configure_gc()  # as a started node does
    began = meter()
    await submitter.submit_all()
    if plan.recurring:  # a schedule is created once, and runs every day
        began = meter()
        await asyncio.sleep(1)  # of virtual time: a burst takes several entries
    await asyncio.sleep(2 * plan.ahead_ms / 1000)  # of virtual time: all is due by then
    await worker.finish()
    assert submitter.acknowledged == worker.log.settled == executions
    return meter() - began


async def _run_fleet(node: Node, plan: Plan, start_ms: int, meter: Callable[[], int]) -> int:
    log = WorkerRecord()
    for number in range(plan.fleet.workers):
        FleetWorker(plan, f"w{number}", log, lambda: Line(node)).claim()
    lines = [Line(node) for _ in range(400)]
    submitter = Submitter(plan, 0, start_ms, lines, asyncio.get_running_loop().call_later)
    configure_gc()
    began = meter()
    await submitter.submit_all()
    await asyncio.sleep(4 * plan.fleet.job_ms / 1000)  # of virtual time: all is reported by then
    assert submitter.acknowledged == log.settled == plan.total
    return meter() - began
