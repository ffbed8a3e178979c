"""Times lookups and first pages in a small archive and in one ten times as large.

Rows are built by the node's own code from synthetic records, and go through the real child process.
"""

import random
import statistics
import time
from collections.abc import Callable
from contextlib import AsyncExitStack
from pathlib import Path

from timeball.bench.harness.console import Show, WorkloadFailed
from timeball.bench.load.results import Figures
from timeball.cluster.archive import commands, rows
from timeball.cluster.archive.capture import Capture
from timeball.cluster.archive.links import ProcessLink
from timeball.cluster.archive.queries import Filter, StatisticsQuery
from timeball.cluster.state.indexes.idempotency_keys import IdempotencyKeys
from timeball.cluster.state.indexes.memory import MemoryAccount
from timeball.cluster.state.indexes.workflows import Workflows
from timeball.cluster.state.model.attempts import Attempt, Outcome
from timeball.cluster.state.model.records import Execution, ExecutionState, Job, Runs
from timeball.cluster.state.schema.defaults import DEFAULT_POLICY
from timeball.cluster.state.schema.definitions import AttemptError, Options
from timeball.cluster.state.schema.operations import NUMBERED_PER_ENTRY

MAX_RATIO = 2.0
ROUNDS = 25
PAGE = 100
_START_MS = 1_764_480_000_000
_PER_ENTRY = 100
_ENTRY_MS = 10
_PER_WRITE = 2_500
_KEYED = 10
"""One execution in this many has an idempotency key."""
_DEAD = 101
"""One execution in this many is dead."""
_OPTIONS = [Options(tags=(f"tag-{n % 50}",), task=f"task-{n % 20}") for n in range(100)]


class Sample:
    """An archive of `size` executions in 7 queues, of 20 tasks, 50 tags and 13 workers."""

    def __init__(self, directory: Path, size: int) -> None:
        self.link = ProcessLink()
        self.size = size
        self.summary = commands.Summary()
        self._directory = directory

    async def fill(self, show: Show) -> None:
        """Write the executions. The next rows are built while the child stores the last."""
        await self.link.connect()
        # The rows have fixed times in the past, and retention must remove none of them.
        limits = commands.RetentionPolicy(10**12, 10**13, 30)
        pending = self.link.change(commands.Open(str(self._directory), limits))
        for start in range(0, self.size, _PER_WRITE):
            show(f"Archiving {self.size:,} executions", start / self.size)
            firsts = range(start, min(start + _PER_WRITE, self.size), _PER_ENTRY)
            chunks = [_entry(first) for first in firsts]
            self._check(await pending)
            after = start // _PER_ENTRY
            through = firsts[-1] // _PER_ENTRY + 1
            write = commands.Write(
                after=after,
                after_ms=_time_ms(start),
                through=through,
                through_ms=_time_ms(firsts[-1]),
                chunks=chunks,
            )
            pending = self.link.change(write)
        self._check(await pending)

    def _check(self, reply: commands.Reply) -> None:
        if not isinstance(reply, commands.Summary):
            raise WorkloadFailed(f"the archive failed: {reply}")
        self.summary = reply

    async def time_ms(self, name: str, command: commands.Read) -> float:
        """Return how long a read takes. It must find something, unless it is meant not to."""
        began = time.perf_counter()
        reply = await self.link.read(command)
        elapsed_ms = (time.perf_counter() - began) * 1_000
        empty = isinstance(reply, commands.Found) and not reply.rows
        if isinstance(reply, commands.Failure) or empty is not name.startswith("no "):
            raise WorkloadFailed(f"{name}: unexpected reply to {command}")
        return elapsed_ms


def _time_ms(number: int) -> int:
    return _START_MS + number // _PER_ENTRY * _ENTRY_MS


def _job_id(number: int) -> int:
    # A node derives a job's id from the index of the entry that creates it, and its place there.
    return (number // _PER_ENTRY + 1) * NUMBERED_PER_ENTRY + number % _PER_ENTRY


def _key(number: int) -> str:
    # The multiplier scatters the keys, so that their order is not that of the executions.
    return f"order-{number * 2_654_435_761 % 2**40:012x}"


def one_time_job(job_id: int, queue: str, payload: bytes, *, created_ms: int, key: str = "") -> Job:
    """Return a job with default settings. `key` is its idempotency key."""
    return Job(
        id=job_id,
        queue=queue,
        payload=payload,
        created_ms=created_ms,
        retry=DEFAULT_POLICY,
        priority=5,
        partition_key="",
        timeout_ms=0,
        idempotency_key=key,
        executions=Runs(),
    )


def succeeded(job: Job, worker: str, now_ms: int) -> Execution:
    """Return an execution of a job that was due 9 ms ago, and has just succeeded."""
    attempt = Attempt(job.id, worker, 10_000, now_ms - 5)
    attempt.finished_ms = now_ms
    attempt.outcome = Outcome.SUCCEEDED
    execution = Execution(
        job=job,
        nominal_ms=now_ms - 9,
        due_ms=now_ms - 9,
        sequence=job.id,
        state=ExecutionState.SUCCEEDED,
    )
    execution.finished_ms = now_ms
    execution.tries = attempt
    execution.attempts_used = 1
    return execution


def _entry(first: int) -> bytes:
    """Return the rows of the entry whose first execution has this number."""
    now_ms = _time_ms(first)
    capture = Capture(first // _PER_ENTRY + 1, now_ms, _NO_KEYS, Workflows(MemoryAccount()))
    for number in range(first, first + _PER_ENTRY):
        job_id = _job_id(number)
        key = "" if number % _KEYED else _key(number)
        queue = f"queue-{number % 7}"
        # This is a MessagePack string of 62 characters: the 64 bytes of the load benchmarks.
        payload = b"\xd9\x3e%062d" % number
        job = one_time_job(job_id, queue, payload, created_ms=now_ms - 9, key=key)
        job.options = _OPTIONS[number % 100]
        execution = succeeded(job, f"worker-{number % 13}", now_ms)
        attempt = execution.latest
        if number % _DEAD == 0:
            execution.state = ExecutionState.DEAD
            execution.reason = "non_retryable"
            attempt.outcome = Outcome.FAILED
            attempt.error = AttemptError(f"Error{number % 3}", f"order {number} was refused")
        capture.execution(execution)
    return rows.encode([row for part in capture.parts for row in part.rows])


def _page(**wanted: object) -> commands.Search:
    return commands.Search(Filter(**wanted), None, PAGE)  # type: ignore[arg-type]


def _last_seconds(number: int) -> commands.Summarize:
    to_ms = _time_ms(number)
    return commands.Summarize(
        StatisticsQuery(from_ms=to_ms - 9_000, before_ms=to_ms, step_ms=1_000)
    )


_NO_KEYS = IdempotencyKeys()
_READS: dict[str, Callable[[int], commands.Read]] = {
    "id": lambda n: commands.Lookup(_job_id(n), _time_ms(n) - 9),
    # `Sample.time_ms` expects an empty result of each read whose name starts with "no ".
    "no such id": lambda n: commands.Lookup(_job_id(n) + _PER_ENTRY, 1),
    "unfiltered": lambda _: _page(),
    "queue": lambda n: _page(queue=f"queue-{n % 7}"),
    "task": lambda n: _page(task=f"task-{n % 20}"),
    "job": lambda n: _page(job=_job_id(n)),
    "state": lambda _: _page(states=(rows.DEAD,)),
    "tag": lambda n: _page(tag=f"tag-{n % 50}"),
    "no such tag": lambda _: _page(tag="unused"),
    "worker": lambda n: _page(worker=f"worker-{n % 13}"),
    "error type": lambda n: _page(error_type=f"Error{n % 3}"),
    "idempotency key": lambda n: _page(idempotency_key=_key(n - n % _KEYED)),
    "time range": lambda n: _page(from_ms=_time_ms(n) - 1_000, before_ms=_time_ms(n) + 1),
    "queue and state": lambda n: _page(queue=f"queue-{n % 7}", states=(rows.DEAD,)),
    # Both values are common, but `_OPTIONS` never gives them to the same job.
    "no such combination": lambda _: _page(task="task-0", tag="tag-1"),
    "statistics": _last_seconds,
}
"""Each builds a read from the number of a random execution."""


async def compare(size: int, directory: Path, show: Show) -> Figures:
    """Compare the median times with a tenth of `size` executions and with all."""
    small, large = samples = [Sample(directory / str(n), n) for n in (size // 10, size)]
    rng = random.Random(1)
    violations = []
    reads: Figures = {}
    async with AsyncExitStack() as stack:
        for sample in samples:
            stack.push_async_callback(sample.link.close)
            await sample.fill(show)
        for name, build in _READS.items():
            show(f"Timing: {name}", len(reads) / len(_READS))
            times: dict[Sample, list[float]] = {small: [], large: []}
            # The two archives alternate, so that a change in the host's speed affects both alike.
            for sample in samples * ROUNDS:
                times[sample].append(await sample.time_ms(name, build(rng.randrange(sample.size))))
            small_ms, large_ms = (statistics.median(times[sample]) for sample in samples)
            ratio = round(large_ms / small_ms, 2)
            reads[name] = {"ms": [round(small_ms, 2), round(large_ms, 2)], "ratio": ratio}
            if ratio > MAX_RATIO:
                violations.append(f"{name} takes {ratio} times as long; goal: {MAX_RATIO}")
    return {
        "executions": [sample.summary.executions for sample in samples],
        "bytes_per_execution": round(large.summary.bytes / large.summary.executions, 1),
        "reads": reads,
        "violations": violations,
    }
