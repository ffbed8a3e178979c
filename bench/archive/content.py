"""Times searches by an argument against lookups by id, and what the index costs.

A node starts with an archive that was filled through the archive's own writer, and then gets its
pending jobs through the API. The times are those of whole HTTP requests.
"""

import random
import sqlite3
import statistics
import time
from collections.abc import Iterator
from contextlib import AsyncExitStack, closing, contextmanager
from pathlib import Path
from typing import Any
from unittest import mock

import aiohttp
import msgspec

from timeball.bench.archive.searches import one_time_job, succeeded
from timeball.bench.harness.console import Show, WorkloadFailed
from timeball.bench.harness.refusals import BenchCluster
from timeball.bench.load.results import Figures
from timeball.cluster.archive import commands, rows
from timeball.cluster.archive.capture import Capture
from timeball.cluster.archive.interface import DIRECTORY
from timeball.cluster.archive.packing import Templates
from timeball.cluster.archive.storage import contents, database
from timeball.cluster.archive.storage.engine import StorageEngine
from timeball.cluster.search.hashing import Entries
from timeball.cluster.state.indexes.idempotency_keys import IdempotencyKeys
from timeball.cluster.state.indexes.memory import MemoryAccount
from timeball.cluster.state.indexes.workflows import Workflows
from timeball.cluster.state.model.records import Execution, Job, JobState
from timeball.cluster.state.schema.definitions import Options
from timeball.cluster.state.schema.operations import NUMBERED_PER_ENTRY

MAX_LOOKUP_RATIO = 5.0
MAX_SIZE_RATIO = 2.0
ROUNDS = 200
_ARCHIVED_PER_ENTRY = 2_500
_PENDING_PER_ENTRY = 250
"""An entry of the node's log has the ids of both: first the pending jobs, then the archived."""
FIRST_ORDER = 10_000_000
# Pending and archived orders never overlap, so a search for an order has exactly one match.
_FIRST_PENDING_ORDER = 900_000_000
_COST_EXECUTIONS = 100_000
_COST_ROUNDS = 3
_OPTIONS = Options(task="charge")
# Retention must remove nothing, because any archived execution may be looked up.
_LIMITS = commands.RetentionPolicy(7 * 86_400_000, 2**40, 30)


def _payload(order: int) -> dict[str, Any]:
    """Three of the four values differ from those of the neighbouring jobs."""
    customer = {"id": order % 50_000, "email": f"user{order}@example.com"}
    return {"task": "charge", "args": {"order": order, "customer": customer, "currency": "EUR"}}


def _job_id(number: int) -> int:
    entry, place = divmod(number, _ARCHIVED_PER_ENTRY)
    return (entry + 1) * NUMBERED_PER_ENTRY + _PENDING_PER_ENTRY + place


def writes(size: int, now_ms: int) -> Iterator[commands.Write]:
    """Yield the commands that archive `size` executions, whose orders are consecutive."""
    keys = IdempotencyKeys()
    workflows = Workflows(MemoryAccount())
    templates = Templates()
    for index, first in enumerate(range(0, size, _ARCHIVED_PER_ENTRY), 1):
        capture = Capture(
            index=index, time_ms=now_ms, keys=keys, workflows=workflows, templates=templates
        )
        ended: list[Execution | Job] = []
        for number in range(first, min(first + _ARCHIVED_PER_ENTRY, size)):
            payload = rows.encode(_payload(FIRST_ORDER + number))
            job = one_time_job(_job_id(number), "orders", payload, created_ms=now_ms)
            job.options = _OPTIONS
            job.state = JobState.COMPLETED
            ended.append(succeeded(job, "worker", now_ms))
        capture.finished(ended, set())
        chunks = [rows.encode(part.rows) for part in capture.parts]
        yield commands.Write(
            after=index - 1, after_ms=now_ms, through=index, through_ms=now_ms, chunks=chunks
        )


def _archive(directory: Path, changes: Iterator[commands.Write]) -> int:
    """Write an archive, and return the bytes that it uses."""
    directory.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    with closing(StorageEngine()) as engine:
        engine.change(commands.Open(str(directory), _LIMITS))
        for write in changes:
            reply = engine.change(write)
            if isinstance(reply, commands.Failure):
                raise WorkloadFailed(f"the archive failed: {reply.detail}")
    with closing(sqlite3.connect(directory / database.FILE_NAME)) as db:
        return database.used_bytes(db)


@contextmanager
def _without_index() -> Iterator[None]:
    # The archive's blocks call `contents.entries_of` for the values that they add to the index.
    def no_entries(_rows: object) -> Entries:
        return Entries(b"", b"")

    with mock.patch.object(contents, "entries_of", no_entries):
        yield


def _cost(directory: Path, size: int) -> Figures:
    """Write the same executions with and without indexing them, in this process."""
    prepared = list(writes(size, time.time_ns() // 1_000_000))

    def measure(name: str) -> tuple[float, float]:
        began = time.process_time()
        used = _archive(directory / name, iter(prepared))
        return (time.process_time() - began) * 1e6 / size, used / size

    plain = []
    indexed = []
    # The two sides alternate, and the fastest round of each counts: other load only adds time.
    for number in range(_COST_ROUNDS):
        with _without_index():
            plain.append(measure(f"plain-{number}"))
        indexed.append(measure(f"indexed-{number}"))
    return {
        name: {"without_index": round(without, 2), "with_index": round(whole, 2)}
        for name, without, whole in zip(("cpu_us", "bytes"), min(plain), min(indexed), strict=True)
    }


class _Sample:
    """One node with `size` archived executions, and a tenth as many pending."""

    def __init__(self, directory: Path, size: int) -> None:
        directory.mkdir()
        self.size = size
        self.cluster = BenchCluster.in_directory(directory, cluster="bench", names=("a",))
        self._now_ms = time.time_ns() // 1_000_000
        _archive(self.cluster.settings.data_dir("a") / DIRECTORY, writes(size, self._now_ms))
        self._pending: list[str] = []

    async def submit(self, session: aiohttp.ClientSession) -> None:
        """Create the pending jobs. That takes the log beyond the archived entries."""
        # A node looks in its archive only for ids that an entry it has applied could have created.
        later = {"type": "after", "delay_ms": 86_400_000}
        for first in range(0, self.size // 10, _PENDING_PER_ENTRY):
            orders = range(first, min(first + _PENDING_PER_ENTRY, self.size // 10))
            jobs = [
                {
                    "queue": "orders",
                    "payload": _payload(_FIRST_PENDING_ORDER + n),
                    "schedule": later,
                }
                for n in orders
            ]
            url = f"{self.cluster.url('a')}/v1/jobs/batch"
            async with session.post(url, json={"jobs": jobs}) as response:
                if not response.ok:
                    raise WorkloadFailed(f"could not create jobs: {await response.text()}")
                self._pending += [one["execution_id"] for one in (await response.json())["results"]]

    async def time_ms(self, session: aiohttp.ClientSession, read: str, share: float) -> float:
        """Time one of `_READS`. It must return the one execution, in a complete response."""
        if read.startswith("pending"):
            number = int(share * len(self._pending))
            order = _FIRST_PENDING_ORDER + number
            expected = self._pending[number]
        else:
            number = int(share * self.size)
            order = FIRST_ORDER + number
            # An execution's id ends with its nominal time, which `succeeded` puts 9 ms in the past.
            expected = f"{_job_id(number)}-{self._now_ms - 9}"
        url = self.cluster.url("a") + _READS[read].format(id=expected, order=order)
        began = time.perf_counter()
        async with session.get(url) as response:
            body = await response.read()
        elapsed_ms = (time.perf_counter() - began) * 1_000
        reply = msgspec.json.decode(body)
        found = [one.get("execution_id") for one in reply.get("executions", [reply])]
        if expected not in found or (read in _GOALS and len(found) > 1) or reply.get("cursor"):
            raise WorkloadFailed(f"{read}: unexpected response to {url}: {body[:500]!r}")
        return elapsed_ms


_READS = {
    "archived by id": "/v1/executions/{id}",
    "archived by argument": "/v1/history/executions?q=order%3D{order}",
    "archived by value": "/v1/history/executions?q={order}",
    "pending by id": "/v1/executions/{id}",
    "pending by argument": "/v1/history/executions?q=order%3D{order}",
}
_GOALS = ("archived by argument", "pending by argument")


async def compare(size: int, directory: Path, show: Show) -> Figures:
    """Compare the median times with a tenth of `size` archived executions and with all."""
    rng = random.Random(1)
    samples = []
    first_ms = []
    times: dict[tuple[str, _Sample], list[float]] = {}
    async with AsyncExitStack() as stack:
        for count in (size // 10, size):
            show(f"Archiving {count:,} executions")
            sample = _Sample(directory / str(count), count)
            samples.append(sample)
            await stack.enter_async_context(sample.cluster)
            session = await stack.enter_async_context(sample.cluster.session())
            await sample.submit(session)
            # The first search is reported apart, so that the medians below are those of a warm
            # node.
            first_ms.append(round(await sample.time_ms(session, _GOALS[0], 0.5), 1))
        for number in range(ROUNDS):
            show("Timing", number / ROUNDS)
            # Reads and sizes alternate, so that a change in the host's speed does not distort a
            # ratio.
            for key in [(read, sample) for read in _READS for sample in samples]:
                elapsed_ms = await key[1].time_ms(session, key[0], rng.random())
                times.setdefault(key, []).append(elapsed_ms)
    ms = {read: [statistics.median(times[read, one]) for one in samples] for read in _READS}
    ratios = {}
    violations = []
    for read in _GOALS:
        for name, ratio, goal in (
            ("a lookup in the archive", ms[read][1] / ms["archived by id"][1], MAX_LOOKUP_RATIO),
            ("a tenth of the size", ms[read][1] / ms[read][0], MAX_SIZE_RATIO),
        ):
            ratios[f"{read} to {name}"] = round(ratio, 2)
            if ratio > goal:
                violations.append(f"{read} takes {ratio:.2f} times as long as {name}; goal: {goal}")
    show("Measuring the cost of the index")
    return {
        "archived": [sample.size for sample in samples],
        "first_search_ms": first_ms,
        "ms": {read: [round(one, 2) for one in pair] for read, pair in ms.items()},
        "ratios": ratios,
        "per_execution": _cost(directory, min(size, _COST_EXECUTIONS)),
        "violations": violations,
    }
