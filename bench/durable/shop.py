"""The worker process of the fault trial and of the sleepers, with its tasks.

It appends what its tasks do to a file, unbuffered, so that the record survives SIGKILL.
"""

import asyncio
import time
import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from typing import BinaryIO, Literal

import msgspec

from timeball.bench.harness.worker_process import WorkerSetup
from timeball.client import Retry, Worker, current_execution, task

QUEUE = "orders"
SLEEP_MS = 500
LEASE_MS = 2_000
# Each kill of a worker uses an attempt, which must not make an order a dead letter.
RETRY = Retry(max_attempts=20, initial_ms=100, max_ms=500)
_SUFFIX = ".events.jsonl"

type Action = Literal["ran", "stored", "woke", "shipped"]


class Event(msgspec.Struct, frozen=True):
    """A checkpoint's function `ran`, its value came back as `stored`, or the task went on."""

    action: Action
    order: int
    name: str
    value: str
    token: int
    at_ms: int
    worker: str
    release: int


@dataclass
class Charge:
    """The value of a checkpoint. Each run of its function gives another id."""

    id: str


@dataclass
class Approval:
    """The value of a message."""

    by: str


# `recording` sets these. The driver imports the tasks too, but only submits them.
_setup: WorkerSetup
_events: BinaryIO


@contextmanager
def recording(setup: WorkerSetup) -> Iterator[None]:
    """Make this process's tasks append their events to a file."""
    global _setup, _events
    _setup = setup
    with Path(setup.directory, setup.name + _SUFFIX).open("ab", buffering=0) as _events:
        yield


def read_events(directory: Path) -> list[Event]:
    """Read the events of all workers so far. A line that is not complete is left out."""
    lines = (one.read_bytes().split(b"\n")[:-1] for one in directory.glob(f"*{_SUFFIX}"))
    return [msgspec.json.decode(line, type=Event) for own in lines for line in own]


def _record(action: Action, order: int, name: str = "", value: str = "") -> None:
    # Tokens rise with each lease, so the checks can order the events of different workers by them.
    token = current_execution().token
    now_ms = time.time_ns() // 1_000_000
    event = Event(
        action,
        order,
        name,
        value,
        token=token,
        at_ms=now_ms,
        worker=_setup.name,
        release=_setup.release,
    )
    _events.write(msgspec.json.encode(event) + b"\n")


async def _charge(order: int, name: str, gate: str) -> Charge:
    charge = Charge(uuid.uuid4().hex)
    _record("ran", order, name, charge.id)
    await asyncio.sleep(0.05)
    # The trial creates the gate after its fault, so that the fault hits a running checkpoint.
    while gate and not await asyncio.to_thread(Path(gate).exists):  # noqa: ASYNC110
        await asyncio.sleep(0.02)
    return charge


@task(queue=QUEUE, retry=RETRY)
async def ship(order: int, charge_id: str) -> str:
    """The child of an order."""
    # The id tells a second child, which is a violation, from a retry of the first.
    _record("shipped", order, value=current_execution().execution_id)
    return f"parcel {order}, paid by {charge_id}"


@task(queue=QUEUE, retry=RETRY)
async def fulfil(order: int, gate: str) -> str:
    """Fulfil an order. The charge does not end before the file `gate`, if named, exists."""
    run = current_execution()
    charge = await run.checkpoint("charge", _charge, order, "charge", gate)
    # This is outside a checkpoint on purpose: each replay records the value that it got, and
    # `faults.order_violations` compares them.
    _record("stored", order, "charge", charge.id)
    # This imitates a deploy: runs that have passed this point resume without the checkpoint.
    if _setup.release > 1 and await run.patched("added fee"):
        fee = await run.checkpoint("fee", _charge, order, "fee", "")
        _record("stored", order, "fee", fee.id)
    await run.sleep("cooling off", timedelta(milliseconds=SLEEP_MS))
    _record("woke", order)
    approval = await run.receive("approval", Approval, timeout_ms=timedelta(days=7))
    parcel = await run.call("ship", ship.step(order, charge.id))
    return f"{parcel}, approved by {approval.by}"


@task
async def hibernate(duration_ms: int) -> None:
    """Sleep."""
    await current_execution().sleep("winter", timedelta(milliseconds=duration_ms))


async def work(setup: WorkerSetup) -> None:
    """Work until SIGTERM. Release 2 has one more checkpoint than release 1."""
    worker = Worker(
        urls=setup.urls,
        name=setup.name,
        tasks=[fulfil, ship, hibernate],
        concurrency=200,
        lease_ms=setup.lease_ms,
    )
    with recording(setup):
        await worker.run(grace_ms=100)
