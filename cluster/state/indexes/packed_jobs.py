"""Waiting one-time jobs as bytes (decision 0059). `apply.packing` has the rules.

A *line* is the jobs that differ only in id, times, payload and idempotency key. Claims take those
strictly by due time and id, so the leader needs only the first of each line as objects.

    map     key                  rest
    by_id   id                   line, due time, time of creation, flags; payload, key, delay
    order   line, due time, id
"""

# Compiled with mypyc.

from collections.abc import Iterator
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from timeball.cluster.state.indexes.pages import Pages, counted
from timeball.cluster.state.model.counts import remove_from
from timeball.cluster.state.model.records import NO_EXECUTIONS, Execution, Job
from timeball.cluster.state.model.sizes import EXECUTION_BYTES, job_bytes
from timeball.cluster.state.schema.bounds import MAX_TIME_MS
from timeball.cluster.state.schema.defaults import NO_OPTIONS
from timeball.cluster.state.schema.definitions import Options

_ID_BYTES: Final = 7
_MAX_ID: Final = (1 << 8 * _ID_BYTES) - 1
_HEAD_BYTES: Final = 23
_PLACE_BYTES: Final = 16
_JOB_BYTES: Final = _HEAD_BYTES + 2 + _PLACE_BYTES + 12
"""A job without its tail. The last part is for pages' headers, and what the allocator loses."""
_IS_CHANGED: Final = 1
"""An edit or a repair of log time has changed it, so its tail has a version and a nominal time."""
_HAS_OWN_EXPIRY: Final = 2
_encode: Final = msgspec.msgpack.Encoder().encode
_decode: Final = msgspec.msgpack.Decoder().decode


def _has_own_expiry(options: Options, due_ms: int) -> bool:
    """A repair of log time gives each delayed job such an expiry, and it must stay in its line."""
    return options.expires_after_ms > 0 and options.expires_ms == due_ms + options.expires_after_ms


def _shared_options(job: Job, due_ms: int) -> Options:
    options = job.options
    return replace(options, expires_ms=0) if _has_own_expiry(options, due_ms) else options


def line_name(job: Job, due_ms: int) -> object:
    """Return what the jobs of one line have in common."""
    # Options that only equal the default have another size than `NO_OPTIONS`.
    options = None if job.options is NO_OPTIONS else _shared_options(job, due_ms)
    return (
        job.queue,
        job.priority,
        job.tenant,
        job.partition_key,
        job.timeout_ms,
        job.retry,
        options,
    )


def _job_like(model: Job, job_id: int, payload: bytes, created_ms: int, key: str) -> Job:
    return Job(
        id=job_id,
        queue=model.queue,
        payload=payload,
        created_ms=created_ms,
        retry=model.retry,
        priority=model.priority,
        partition_key=model.partition_key,
        timeout_ms=model.timeout_ms,
        idempotency_key=key,
        executions=NO_EXECUTIONS,
        options=model.options,
        tenant=model.tenant,
    )


def detach(execution: Execution) -> None:
    """Make a job and its execution a mere copy, which requests that hold it can still read.

    Compiled code never frees a job and an execution that refer to each other. So the job gets a
    twin of its execution, whose own job has none.
    """
    job = execution.job
    twin = _job_like(job, job.id, job.payload, job.created_ms, job.idempotency_key)
    twin.version = job.version
    twin.delay_ms = job.delay_ms
    twin.size = job.size
    of_twin = Execution(twin, execution.nominal_ms, execution.due_ms, execution.sequence)
    of_twin.size = execution.size
    job.executions = of_twin


def is_copy(execution: Execution) -> bool:
    """Return whether an unfinished execution is no record of the state, although it looks so."""
    job = execution.job
    return job.recurrence is None and job.executions is not execution


class Line:
    """It exists while it has a packed job, or one that is out."""

    def __init__(self, number: int, example: Job, due_ms: int = -MAX_TIME_MS) -> None:
        """`example` is one of its jobs with its due time, or the `model` of a line without one."""
        self.number = number
        self.model = _job_like(example, 0, b"", 0, "")
        """A job with the line's settings, and nothing else."""
        self.model.options = _shared_options(example, due_ms)
        self.name = line_name(example, due_ms)
        self.count = 0
        self.size = 0
        """The number and the bytes of its packed jobs."""
        self.out = 0
        """How many of its jobs were unpacked for delivery, and have not ended."""
        self.known_first_ms = -1
        """Caches `PackedJobs.first_due_ms`; -1 if that is unknown."""
        self.counted_until_ms = -1
        self.counted_due = 0
        """How many are due by the time that `PackedJobs.due_count` was last asked for."""

    def counted_bytes(self) -> int:
        return counted(self.size)


class PackedJob:
    """What a list needs of a job to tell whether it is worth a copy."""

    def __init__(self, head: bytes, lines: dict[int, Line]) -> None:
        self.id = int.from_bytes(head[:_ID_BYTES])
        self.line = lines[int.from_bytes(head[7:10])]
        self.due_ms = int.from_bytes(head[10:16])
        self.created_ms = int.from_bytes(head[16:22])


def _key(job_id: int) -> bytes:
    """A request may name any number. No job has the lowest id or the highest."""
    return max(0, min(job_id, _MAX_ID)).to_bytes(_ID_BYTES)


def _place(line: Line, due_ms: int, job_id: int) -> bytes:
    return line.number.to_bytes(3) + due_ms.to_bytes(6) + job_id.to_bytes(_ID_BYTES)


def _after(line: Line, until_ms: int) -> bytes:
    return _place(line, max(0, min(until_ms, MAX_TIME_MS) + 1), 0)


class PackedJobs:
    """The packed jobs and their lines. The rules keep the counts of queues and memory in step."""

    def __init__(self) -> None:
        self.by_id = Pages(_ID_BYTES, _HEAD_BYTES, has_tails=True)
        self.order = Pages(_PLACE_BYTES, _PLACE_BYTES)
        self.count = 0
        self.lines: dict[int, Line] = {}
        self.by_name: dict[object, Line] = {}
        self.by_queue: dict[str, dict[Line, None]] = {}
        self.out: dict[int, Line] = {}
        """The jobs that are out, by id."""
        self.was_used = False
        """Whether there has been a line, so that copies may be around. It is not stored."""
        # Only within one entry:
        self.is_applying = False
        self.looked_up: dict[int, tuple[Execution, Line]] = {}
        """By job id, what lookups have unpacked and from which line, to be packed again."""
        self.changed: dict[Line, None] = {}
        """The lines that have gained a packed job, or have one fewer out."""

    def add_line(self, line: Line) -> None:
        self.lines[line.number] = line
        self.by_name[line.name] = line
        self.by_queue.setdefault(line.model.queue, {})[line] = None
        self.was_used = True

    def remove_line(self, line: Line) -> None:
        del self.lines[line.number]
        del self.by_name[line.name]
        remove_from(self.by_queue, line.model.queue, line)

    def lines_of(self, queue: str) -> list[Line]:
        return list(self.by_queue.get(queue, ()))

    def add(self, line: Line, execution: Execution) -> None:
        job = execution.job
        due_ms = execution.due_ms
        fields: list[object] = [job.payload, job.idempotency_key, job.delay_ms]
        flags = _HAS_OWN_EXPIRY if _has_own_expiry(job.options, due_ms) else 0
        if job.version > 1 or execution.nominal_ms != due_ms:
            fields += [job.version, execution.nominal_ms]
            flags |= _IS_CHANGED
        tail = _encode(fields)
        place = _place(line, due_ms, job.id)
        head = [_key(job.id), place[:9], job.created_ms.to_bytes(6), flags.to_bytes(1)]
        self.by_id.add(b"".join(head), tail)
        self.order.add(place)
        self._count(line, due_ms, tail, 1)
        self.changed[line] = None

    def take(self, job_id: int) -> tuple[Line, Execution, int] | None:
        """Remove a job. Return its line, its execution, and the bytes that it counted."""
        record = self.by_id.pop(_key(job_id))
        if record is None:
            return None
        head, tail = record
        found = PackedJob(head, self.lines)
        self.order.pop(_place(found.line, found.due_ms, job_id))
        size = found.line.counted_bytes()
        self._count(found.line, found.due_ms, tail, -1)
        return found.line, _build(found, head, tail), size - found.line.counted_bytes()

    def _count(self, line: Line, due_ms: int, tail: bytes, one: int) -> None:
        self.count += one
        line.count += one
        line.size += one * (_JOB_BYTES + len(tail))
        line.known_first_ms = -1
        if due_ms <= line.counted_until_ms:
            line.counted_due += one

    def copy_of(self, job_id: int) -> Job | None:
        record = self.by_id.get(_key(job_id))
        if record is None:
            return None
        head, tail = record
        execution = _build(PackedJob(head, self.lines), head, tail)
        detach(execution)
        return execution.job

    # In the order of a line.

    def first(self, line: Line, until_ms: int, limit: int) -> list[tuple[int, int]]:
        """Return the due time and the id of a line's first jobs that are due by this time."""
        end = _after(line, until_ms)
        places = [one for one in self.order.heads_from(_place(line, 0, 0), limit) if one < end]
        return [(int.from_bytes(one[3:9]), int.from_bytes(one[9:])) for one in places]

    def first_due_ms(self, line: Line) -> int:
        """Return when a line's first packed job is due; after `MAX_TIME_MS` if it has none."""
        if line.known_first_ms < 0:
            first = self.first(line, MAX_TIME_MS, 1)
            line.known_first_ms = first[0][0] if first else MAX_TIME_MS + 1
        return line.known_first_ms

    def has_job_before(self, line: Line, execution: Execution) -> bool:
        """Return whether a packed job of a line must be delivered before this one."""
        first_ms = self.first_due_ms(line)
        if first_ms != execution.due_ms:
            return first_ms < execution.due_ms
        return self.first(line, first_ms, 1)[0][1] < execution.job.id

    def due_count(self, line: Line, until_ms: int) -> int:
        """Return how many packed jobs of a line are due by this time."""
        # Millions take milliseconds to count, and a list asks once for each of its jobs.
        known = _after(line, line.counted_until_ms)
        wanted = _after(line, until_ms)
        between = self.order.count_between(min(known, wanted), max(known, wanted))
        line.counted_due += between if wanted > known else -between
        line.counted_until_ms = until_ms
        return line.counted_due

    # In the order of ids.

    def newest_first(self, upto: int | None) -> Iterator[PackedJob]:
        """Yield jobs by descending id from `upto` (inclusive). They must not change."""
        for head in self.by_id.heads_below(_key(_MAX_ID if upto is None else upto + 1)):
            yield PackedJob(head, self.lines)

    def oldest_first(self, start: int, limit: int) -> list[PackedJob]:
        return [PackedJob(head, self.lines) for head in self.by_id.heads_from(_key(start), limit)]

    def stamped_after(self, now_ms: int) -> Iterator[int]:
        """Yield the ids of the jobs that may have a later log time. Jobs may change meanwhile."""
        now = now_ms.to_bytes(6)
        heads = self.by_id.heads_from(b"", 1_000)
        while heads:
            for head in heads:
                if head[16:22] > now or head[22] & _IS_CHANGED:
                    yield int.from_bytes(head[:_ID_BYTES])
            heads = self.by_id.heads_from(_key(int.from_bytes(heads[-1][:_ID_BYTES]) + 1), 1_000)

    def is_complete(self) -> bool:
        """Return whether the loaded pages have the jobs that the lines say."""
        for line in self.lines.values():
            if self.due_count(line, MAX_TIME_MS) != line.count or not (line.count or line.out):
                return False
        return self.count == self.by_id.count == self.order.count


def _build(found: PackedJob, head: bytes, tail: bytes) -> Execution:
    fields: list[Any] = _decode(tail)
    flags = head[22]
    job = _job_like(found.line.model, found.id, fields[0], found.created_ms, fields[1])
    job.delay_ms = fields[2]
    execution = Execution(job, found.due_ms, found.due_ms, found.id)
    if flags & _IS_CHANGED:
        job.version = fields[3]
        execution.nominal_ms = fields[4]
    if flags & _HAS_OWN_EXPIRY:
        job.options = replace(job.options, expires_ms=found.due_ms + job.options.expires_after_ms)
    job.size = job_bytes(job)
    execution.size = job.size + EXECUTION_BYTES
    return execution
