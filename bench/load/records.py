"""What load generators record, stored in flat arrays.

Each generator pickles its record to one file when it stops, and `accounting` merges them. An
execution takes 35 bytes, so an hour at 10,000/s takes about a gigabyte.
"""

from array import array
from collections import Counter
from collections.abc import Mapping, Sequence

import msgspec

from timeball.client.messages import Delivery

NEVER = 0xFFFF_FFFF
"""In an array of lags: not delivered."""
MAX_COUNT = 255
"""The value at which per-execution counters saturate."""
# `UNKNOWN` must be 0: a new record has it everywhere, and the accounting merges the submitters'
# records by taking the maximum.
UNKNOWN = 0
ACKNOWLEDGED = 1
REFUSED = 2


class Delivered(msgspec.Struct, frozen=True, gc=False):
    """The fields of a delivery that the load generators use."""

    execution_id: str
    job_id: str
    token: int
    attempt: int
    due_ms: int
    payload: str


class Record:
    """What every generator counts."""

    repeats: int | None = None
    """None, like `internal_errors`, from the library: its client retries without counting."""
    internal_errors: int | None = None
    handshakes_ms: tuple[float, ...] = ()
    """How long each TLS connection took to open, if a request had to wait for that."""


class SubmitterRecord(Record):
    """What a submitter saw."""

    def __init__(self, total: int) -> None:
        self.outcomes = bytearray(total)
        """By execution: `UNKNOWN` (also if it is not this one's), `ACKNOWLEDGED` or `REFUSED`."""
        self.lateness_ns: array[int] = array("q")
        """Per scheduled batch (steady mode): how late it was sent."""
        self.latency_ns: array[int] = array("q")
        """Per batch sent: time from request to response."""
        self.sent_after_due = 0
        """Executions sent when they were due already: their lag is the generator's own."""
        self.began_ns = 0
        self.ended_ns = 0
        """0 if the submitter was stopped before its end."""


class WorkerRecord(Record):
    """What a worker saw, in order: columns that are appended to in batches.

    Nothing is counted until the load is over, because the generator shares its CPU with the
    cluster.
    """

    def __init__(self) -> None:
        self.arrived_ns: array[int] = array("Q")
        """Per non-empty claim response: when it was decoded."""
        self.sizes: array[int] = array("I")
        """Per such response: its number of deliveries, stored in order in the next five arrays."""
        self.numbers: array[int] = array("I")
        """By delivery: the execution."""
        self.jobs: array[int] = array("Q")
        self.tokens: array[int] = array("Q")
        self.attempts: array[int] = array("H")
        self.dues_ms: array[int] = array("Q")
        """The due time given in the delivery."""
        self.accepted: array[int] = array("I")
        """By accepted completion: the execution."""
        self.verdicts: Counter[str] = Counter()
        self.claims = 0
        self.reports = 0

    @property
    def settled(self) -> int:
        """Completions accepted."""
        return len(self.accepted)

    def arrived(self, now_ns: int, executions: int) -> None:
        """Record the size of a response that reached this worker at `now_ns`."""
        self.arrived_ns.append(now_ns)
        self.sizes.append(executions)

    def delivered(self, numbers: Sequence[int], deliveries: Sequence[Delivered | Delivery]) -> None:
        """Record the deliveries that arrived since the last call, in order."""
        self.numbers.extend(numbers)
        # A job's id is a decimal number that rises with the log, which `out_of_order` relies on.
        self.jobs.extend([int(delivery.job_id) for delivery in deliveries])
        self.tokens.extend([delivery.token for delivery in deliveries])
        self.attempts.extend([delivery.attempt for delivery in deliveries])
        self.dues_ms.extend([delivery.due_ms for delivery in deliveries])

    def reported(self, numbers: Sequence[int], others: Mapping[int, str]) -> None:
        """Record a response to completions. All were accepted except `others`, given by position.

        `duplicate` means that an earlier request was accepted, but its response was lost.
        """
        self.verdicts["accepted"] += len(numbers) - len(others)
        self.verdicts.update(others.values())
        if others:
            lost = {place for place, verdict in others.items() if verdict != "duplicate"}
            numbers = [number for place, number in enumerate(numbers) if place not in lost]
        self.accepted.extend(numbers)
