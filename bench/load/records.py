"""What load generators record, stored in flat arrays.

Each generator writes its arrays to one file when it stops, and `accounting` merges them. An
execution takes 35 bytes, so an hour at 10,000/s takes about a gigabyte.
"""

from __future__ import annotations

from array import array
from collections import Counter
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Protocol

import msgspec

NEVER = 0xFFFF_FFFF
"""In an array of lags: not delivered."""
MAX_COUNT = 255
"""The value at which per-execution counters saturate."""
UNKNOWN = 0
ACKNOWLEDGED = 1
REFUSED = 2


class Delivered(Protocol):
    """The recorded fields of a delivery."""

    @property
    def job_id(self) -> str: ...

    @property
    def token(self) -> int: ...

    @property
    def attempt(self) -> int: ...

    @property
    def due_ms(self) -> int: ...


class WorkerRecord(msgspec.Struct, kw_only=True):
    """What a worker saw, in order; array fields are the bytes of arrays."""

    arrived_ns: bytes
    """uint64 per non-empty claim response: when it was decoded."""
    sizes: bytes
    """uint32 per such response: its number of deliveries, stored in order in the next five arrays.
    """
    numbers: bytes
    """uint32 by delivery: the execution."""
    jobs: bytes
    """uint64: the job that brought the number."""
    tokens: bytes
    """uint64: its token."""
    attempts: bytes
    """uint16: which attempt it is."""
    dues_ms: bytes
    """uint64: the due time given in the delivery."""
    accepted: bytes
    """uint32 by accepted completion: the execution."""
    verdicts: dict[str, int]
    claims: int
    reports: int
    repeats: int | None
    """None, like `internal_errors`, from the library: its client retries without counting."""
    internal_errors: int | None


class SubmitterRecord(msgspec.Struct, kw_only=True):
    """A submitter's view; array fields are the bytes of arrays."""

    outcomes: bytes
    """uint8 by execution: 0 unknown or not this one's, 1 acknowledged, 2 refused."""
    lateness_us: bytes
    """uint32 per scheduled batch (steady mode): how late it was sent."""
    latency_us: bytes
    """uint32 per batch sent: time from request to response."""
    sent_after_due: int
    """Executions sent when they were due already: their lag is the generator's own."""
    began_ns: int
    ended_ns: int
    repeats: int | None
    """None, like `internal_errors`, from the library: its client retries without counting."""
    internal_errors: int | None


def write_record(path: Path, record: WorkerRecord | SubmitterRecord) -> None:
    """Write a record."""
    path.write_bytes(msgspec.msgpack.encode(record))


def read_worker(path: Path) -> WorkerRecord:
    """Read a worker's record."""
    return msgspec.msgpack.decode(path.read_bytes(), type=WorkerRecord)


def read_submitter(path: Path) -> SubmitterRecord:
    """Read a submitter's record."""
    return msgspec.msgpack.decode(path.read_bytes(), type=SubmitterRecord)


def numbers(data: bytes, kind: str) -> array[int]:
    """Decode bytes into an array."""
    values: array[int] = array(kind)
    values.frombytes(data)
    return values


class Log:
    """A worker's record during the run: columns that are appended to in batches.

    Nothing is counted until the load is over, because the generator shares its CPU with the
    cluster.
    """

    def __init__(self) -> None:
        self._arrived_ns: array[int] = array("Q")
        self._sizes: array[int] = array("I")
        self._numbers: array[int] = array("I")
        self._jobs: array[int] = array("Q")
        self._tokens: array[int] = array("Q")
        self._attempts: array[int] = array("H")
        self._dues_ms: array[int] = array("Q")
        self._accepted: array[int] = array("I")
        self._verdicts: Counter[str] = Counter()

    @property
    def settled(self) -> int:
        """Completions accepted."""
        return len(self._accepted)

    def arrived(self, now_ns: int, executions: int) -> None:
        """Record the size of a response that reached this worker at `now_ns`."""
        self._arrived_ns.append(now_ns)
        self._sizes.append(executions)

    def delivered(self, numbers: Sequence[int], deliveries: Sequence[Delivered]) -> None:
        """Record the deliveries that arrived since the last call, in order."""
        self._numbers.extend(numbers)
        self._jobs.extend([int(delivery.job_id) for delivery in deliveries])
        self._tokens.extend([delivery.token for delivery in deliveries])
        self._attempts.extend([delivery.attempt for delivery in deliveries])
        self._dues_ms.extend([delivery.due_ms for delivery in deliveries])

    def reported(self, numbers: Sequence[int], others: Mapping[int, str]) -> None:
        """Record a response to completions. All were accepted except `others`, given by position.

        `duplicate` means that an earlier request was accepted, but its response was lost.
        """
        self._verdicts["accepted"] += len(numbers) - len(others)
        self._verdicts.update(others.values())
        if others:
            lost = {place for place, verdict in others.items() if verdict != "duplicate"}
            numbers = [number for place, number in enumerate(numbers) if place not in lost]
        self._accepted.extend(numbers)

    def record(
        self, *, claims: int, reports: int, repeats: int | None, internal_errors: int | None
    ) -> WorkerRecord:
        """Return the complete record, ready to be written."""
        return WorkerRecord(
            arrived_ns=self._arrived_ns.tobytes(),
            sizes=self._sizes.tobytes(),
            numbers=self._numbers.tobytes(),
            jobs=self._jobs.tobytes(),
            tokens=self._tokens.tobytes(),
            attempts=self._attempts.tobytes(),
            dues_ms=self._dues_ms.tobytes(),
            accepted=self._accepted.tobytes(),
            verdicts=dict(self._verdicts),
            claims=claims,
            reports=reports,
            repeats=repeats,
            internal_errors=internal_errors,
        )
