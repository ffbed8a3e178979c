"""The recorded history: what clients, workers and the harness observed, as typed events.

Each process appends to its own file, one JSON object per line. A line is written with one
unbuffered `write` *before* the process acts on it, so SIGKILL cannot lose anything that others may
have observed. `read_history` merges the files by time; all writers run on one machine, so their
wall clocks are comparable.

Timestamps are epoch microseconds (`…_us`) when the harness measures them, and epoch milliseconds
(`…_ms`) when they come from the protocol.
"""

import os
import time
from collections.abc import Callable, Iterable
from functools import reduce
from operator import or_
from pathlib import Path
from typing import Literal, Self

import msgspec
from msgspec.structs import replace

from timeball.client.messages import (
    ClusterView,
    ExecutionStateName,
    ExecutionView,
    JobView,
    Schedule,
    WorkflowView,
)

HISTORY_SUFFIX = ".history.jsonl"
MAX_LINE_BYTES = 256 * 1024
"""The longest line of a history; a payload never gets into it, so lines are short."""

ReportKind = Literal["start", "complete", "fail", "release", "suspend"]
Signal = Literal["start", "kill", "stop", "continue", "terminate"]


def wall_clock_us() -> int:
    """Read the wall clock, in epoch microseconds."""
    return time.time_ns() // 1000


class Event(msgspec.Struct, frozen=True, kw_only=True, tag_field="event"):
    """Something seen by `source` at `at_us`. A `Recorder` fills in those that are left out."""

    at_us: int = 0
    source: str = ""


class CreateSent(Event, frozen=True, kw_only=True, tag="create_sent"):
    """A client is about to request `jobs` new jobs under one request id."""

    request_id: str
    jobs: int = 1


class JobAcknowledged(Event, frozen=True, kw_only=True, tag="job_acknowledged"):
    """The cluster acknowledged a create. `sent_us` is when the request was first sent."""

    request_id: str
    position: int = 0
    """The job's place within the request."""
    job_id: str
    status: Literal["created", "duplicate"]
    sent_us: int
    label: str = ""
    idempotency_key: str | None = None
    schedule: Schedule | None = None
    next_fires: list[str] = []


class CancelAcknowledged(Event, frozen=True, kw_only=True, tag="cancel_acknowledged"):
    """The cluster acknowledged a cancel."""

    job_id: str
    status: Literal["cancelled", "requested", "finished"]
    sent_us: int


class ReplayAcknowledged(Event, frozen=True, kw_only=True, tag="replay_acknowledged"):
    """The cluster acknowledged the replay of a dead execution."""

    execution_id: str
    status: Literal["replayed", "expired", "not_dead", "unknown", "key_taken"]
    sent_us: int


class WorkerReady(Event, frozen=True, kw_only=True, tag="worker_ready"):
    """A worker is about to claim for the first time."""


class Delivered(Event, frozen=True, kw_only=True, tag="delivered"):
    """A worker received a lease; `claim_sent_us` is when it first sent the claim."""

    execution_id: str
    job_id: str
    token: int
    attempt: int
    nominal_ms: int
    due_ms: int
    claim_sent_us: int
    wait_ms: int = 0
    """How long the response told the worker to wait, if it was delivered ahead."""

    @property
    def startable_us(self) -> int:
        """When the worker was allowed to start it."""
        return self.at_us + self.wait_ms * 1000


class LeasePromised(Event, frozen=True, kw_only=True, tag="lease_promised"):
    """A delivery or a heartbeat told a worker that its lease lasts at least until `until_us`."""

    token: int
    until_us: int


def promised_ms(lease_ms: int, timeout_ms: int) -> int:
    """Return for how long a lease is certain. The attempt's timeout, if any, may end it sooner."""
    return min(lease_ms, timeout_ms or lease_ms)


class HandlerStarted(Event, frozen=True, kw_only=True, tag="handler_started"):
    """A worker began the work of a delivery."""

    execution_id: str
    token: int
    label: str = ""


class HandlerReturned(Event, frozen=True, kw_only=True, tag="handler_returned"):
    """A handler has done its work, and its worker has only to send the success."""

    token: int


class WorkerRetired(Event, frozen=True, kw_only=True, tag="worker_retired"):
    """A worker has exited although no deadline made it."""


class ReportSent(Event, frozen=True, kw_only=True, tag="report_sent"):
    """A worker is about to report on an execution."""

    kind: ReportKind
    execution_id: str
    token: int


class ReportAnswered(Event, frozen=True, kw_only=True, tag="report_answered"):
    """The cluster responded to a report. `sent_us` is when it was first sent."""

    kind: ReportKind
    execution_id: str
    token: int
    verdict: Literal["accepted", "duplicate", "stale", "finished", "unknown"]
    sent_us: int


class ProcessSignalled(Event, frozen=True, kw_only=True, tag="process_signalled"):
    """The harness started, killed, stopped or continued a node or a worker."""

    process: str
    signal: Signal
    led: bool = False
    """Whether the process was the leading node at that moment."""


class LeaderObserved(Event, frozen=True, kw_only=True, tag="leader_observed"):
    """A node reported that it is the active leader."""

    leader: str
    term: int


class FaultInjected(Event, frozen=True, kw_only=True, tag="fault_struck"):
    """The nemesis has just injected a fault."""

    number: int
    """Counts the faults of a run from 1; the events of one fault share it."""
    kind: str
    targets: list[str]
    """The nodes that the fault targets."""
    leader: str | None
    """The active leader just before the fault."""


class FaultHealed(Event, frozen=True, kw_only=True, tag="fault_healed"):
    """The nemesis has undone the fault."""

    number: int


class FaultRecovered(Event, frozen=True, kw_only=True, tag="fault_overcome"):
    """All nodes are ready again, and a leader is serving."""

    number: int


class NodeEnded(Event, frozen=True, kw_only=True, tag="node_ended"):
    """A node's process has ended; `code` is negative for the signal that ended it."""

    node: str
    code: int
    asked: Literal["kill", "terminate"] | None
    """How the harness ended the process, or None if it exited by itself."""


class NodeLoggedError(Event, frozen=True, kw_only=True, tag="node_complained"):
    """A node logged an error, which it should do only for a bug."""

    node: str
    line: str


class StatusRead(Event, frozen=True, kw_only=True, tag="status_read"):
    """A node returned a one-shot job's status, as of `applied_index`."""

    node: str
    job_id: str
    applied_index: int
    state: ExecutionStateName | None
    """The state of its execution; None: the node knows no such job."""


class FinalState(msgspec.Struct, frozen=True, kw_only=True):
    """The cluster's final state, read over HTTP once nothing was due any more."""

    asked_us: int
    jobs: list[JobView]
    executions: list[ExecutionView]
    nodes: list[ClusterView]
    """One view from each node, requested with `digest=true`."""
    expected_nodes: int
    workflows: list[WorkflowView] = []


class Recorder:
    """Appends events to one process's file, each durable against the death of the process."""

    def __init__(
        self, path: Path, source: str, clock_us: Callable[[], int] = wall_clock_us
    ) -> None:
        self.source = source
        self.clock_us = clock_us
        self._encoder = msgspec.json.Encoder()
        self._file = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o644)

    def record(self, event: Event) -> None:
        """Write one event before returning; raises OSError when the file can't take it."""
        at_us = event.at_us or self.clock_us()
        source = event.source or self.source
        line = self._encoder.encode(replace(event, at_us=at_us, source=source)) + b"\n"
        assert len(line) <= MAX_LINE_BYTES
        written = os.write(self._file, line)
        if written != len(line):
            raise OSError(f"only {written} of {len(line)} bytes of history were written")

    def record_signal(self, process: str, signal: Signal, *, led: bool = False) -> None:
        """Record that the harness starts or signals a node or a worker now."""
        self.record(ProcessSignalled(process=process, signal=signal, led=led))

    def close(self) -> None:
        """Close the file. The recorder cannot be used afterwards."""
        os.close(self._file)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


# Only the direct subclasses of `Event` that are defined above this line can be read back.
_decoder: msgspec.json.Decoder[Event] = msgspec.json.Decoder(reduce(or_, Event.__subclasses__()))


class HistoryReader:
    """Reads a growing history file from where it stopped the last time."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._offset = 0

    def read(self) -> list[Event]:
        """Return the events appended since the last call; a line still unfinished waits."""
        if not self._path.exists():
            return []
        with self._path.open("rb") as file:
            file.seek(self._offset)
            text = file.read()
        whole = text.rfind(b"\n") + 1
        self._offset += whole
        return [_decoder.decode(line) for line in text[:whole].splitlines()]


def read_history(paths: Iterable[Path]) -> list[Event]:
    """Merge history files by time; events of one file keep their order.

    The last line of a file may be torn by SIGKILL: it recorded something that its process
    never acted on, and is left out. Raises `msgspec.DecodeError` for any other corruption.
    """
    events = [event for path in sorted(paths) for event in HistoryReader(path).read()]
    return sorted(events, key=lambda event: event.at_us)


def history_files(directory: Path) -> Iterable[Path]:
    """Return the histories of all processes of a run."""
    return directory.glob(f"*{HISTORY_SUFFIX}")
