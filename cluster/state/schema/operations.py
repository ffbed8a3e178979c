"""The operations of the replicated log, and the encoding of an entry.

An entry is the MessagePack array ``[log_time_ms, [operation, …]]``. An operation is a positional
array that starts with its tag. **The format is append-only**: a tag is never reused, and a field is
added only at the end with a default, so an old journal replays to the same state.

An operation contains everything that its effect depends on. Time comes from the entry's log time,
and the leader evaluates timetables and logs the resulting times.

Each class below is the only declaration of its operation. `machine._RULES` maps it to the function
that applies it.
"""

from __future__ import annotations

import functools
import operator
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, ClassVar

import msgspec

from timeball.cluster.state.schema.definitions import KeyRule, Options, RetryPolicy, Timetable
from timeball.cluster.state.schema.feature_levels import FIRST_LEVEL, SECOND_LEVEL
from timeball.cluster.state.schema.settings import ClusterSettings, QueueChange

NUMBERED_PER_ENTRY = 4096
"""An entry numbers at most this many items of any kind (jobs created, leases granted).

A number is ``index * NUMBERED_PER_ENTRY + position``: unique in the cluster, strictly
rising with the log, and below 2**53 (safe in JSON) for two trillion entries.
"""


class Operation(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=True):
    """Base class of all operations: a frozen, positional, tagged record."""

    LEVEL: ClassVar[int] = FIRST_LEVEL
    """The feature level that introduced the operation."""
    ITEMS: ClassVar[str] = ""
    """The field that lists the jobs or executions of a batch operation."""
    NEW_WORK: ClassVar[bool] = False
    """Whether it adds work for a client. Under load, operations on existing work go first."""

    def required_level(self) -> int:
        """Return the feature level needed to propose and apply this operation.

        Override this for a field added at a later level: older releases would ignore the field.
        """
        return self.LEVEL

    def item_count(self) -> int:
        """Return the number of jobs or executions. Group commit limits entries by it."""
        return len(getattr(self, self.ITEMS)) if self.ITEMS else 1

    def is_new_work(self) -> bool:
        """Return whether the operation adds work; see `NEW_WORK`."""
        return self.NEW_WORK


class AdminOperation(Operation, frozen=True):
    """Base class of client writes that have no request id or token. `Idempotent` wraps them."""


class NewJob(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One job to create.

    `payload` is MessagePack. The first nominal time is `first_ms` (epoch ms), or, when
    that is 0, the entry's log-time plus `delay_ms`. `timetable` is None for a one-shot
    job. `retry` is None for the policy of `RetryPolicy()`, which most jobs have: it is neither
    carried nor compared for each. `idempotency_key` is "" for none; `fingerprint` identifies
    the request behind it, by its last 60 bits. `options` and
    `key_rule` are None for what most jobs have (see `usual`).
    """

    queue: str
    payload: bytes
    first_ms: int = 0
    delay_ms: int = 0
    timetable: Timetable | None = None
    priority: int = 5
    partition_key: str = ""
    retry: RetryPolicy | None = None
    timeout_ms: int = 0
    idempotency_key: str = ""
    fingerprint: bytes = b""
    options: Options | None = None
    key_rule: KeyRule | None = None


class CreateJobs(Operation, frozen=True, tag=1):
    """Create jobs. Verdict: `JobsCreated`.

    A repeat with the same non-empty `request_id` answers as the first did, changing
    nothing, for as long as requests are remembered (`request_memory_ms`).
    """

    ITEMS = "jobs"
    NEW_WORK = True

    request_id: str
    jobs: Sequence[NewJob]


class CancelJobs(AdminOperation, frozen=True, tag=2):
    """Cancel jobs by id. Verdict: list of `Cancelled`, one per job."""

    ITEMS = "jobs"

    jobs: Sequence[int]


class Claim(Operation, frozen=True, tag=3):
    """Lease executions, given as (job, nominal_ms), to a worker. Verdict: list of tokens.

    The verdict holds the fencing token per execution, or 0 where the lease was refused (not
    scheduled, not due within `limits.MAX_LOOKAHEAD_MS`, expired, in need of more than is `offered`, or
    held back by its queue's settings). `request_id` is remembered for repeats. `reserve` (level 2)
    grants reserved leases, which the worker may buffer; see `leases`.
    """

    ITEMS = "executions"

    worker: str
    request_id: str
    lease_ms: int
    executions: Sequence[tuple[int, int]]
    offered: tuple[str, ...] = ()
    reserve: bool = False

    def required_level(self) -> int:
        """Return level 2 for reserved leases."""
        return SECOND_LEVEL if self.reserve else self.LEVEL


class Start(Operation, frozen=True, tag=4):
    """Holders (job, nominal_ms, token) report that they run. Verdict: list of `ItemResult`."""

    ITEMS = "holds"

    holds: Sequence[tuple[int, int, int]]


class Success(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An execution done: its `result` (MessagePack) and when it started (0: unknown)."""

    job: int
    nominal_ms: int
    token: int
    result: bytes = b""
    started_ms: int = 0


class Succeed(Operation, frozen=True, tag=5):
    """Holders report success. Verdict: list of `ItemResult`."""

    ITEMS = "items"

    items: Sequence[Success]


class Failure(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An attempt failed. `retry_after_ms` of -1 leaves the delay to the retry policy."""

    job: int
    nominal_ms: int
    token: int
    error_type: str = ""
    message: str = ""
    retry_after_ms: int = -1
    non_retryable: bool = False
    started_ms: int = 0
    backtrace: str = ""


class Fail(Operation, frozen=True, tag=6):
    """Holders report failure. Verdict: list of `ItemResult`."""

    ITEMS = "items"

    items: Sequence[Failure]


class Release(Operation, frozen=True, tag=7):
    """Holders (job, nominal_ms, token) give executions back. Verdict: list of `ItemResult`.

    A released execution is at once due again and its attempt does not count. It ends the
    hold: no later report with that token is accepted.
    """

    ITEMS = "holds"

    holds: Sequence[tuple[int, int, int]]


class Expire(Operation, frozen=True, tag=8):
    """The leader ends leases (job, nominal_ms, token, timed_out). Verdict: list of `ItemResult`.

    `timed_out` says that the attempt's `timeout_ms` ran out, not its lease.
    """

    ITEMS = "holds"

    holds: Sequence[tuple[int, int, int, bool]]


class OccurrenceOutcome(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """What became of `count` nominal times, from first to last, that hold no execution.

    `kind` is a `records.OutcomeKind`.
    """

    first_ms: int
    last_ms: int
    count: int
    kind: int
    reason: str = ""


class Advance(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Move one timetable on, conditionally on its version and the instant that it stands at.

    Only if the job still is at `version` and its latest planned nominal time is `after_ms`:
    create the occurrences at `nominals` (rising, all later than `after_ms`), write down the
    `outcomes` of the others, and stand at `planned_ms` from now on; `ended` says that the
    timetable has no further instant. `pending` is the fate of the occurrence at `after_ms`
    itself, if catch-up gives it none of its own. `caught_up` of the occurrences are runs of
    the past, which the cluster's budget must have room for.
    """

    job: int
    version: int
    after_ms: int
    nominals: Sequence[int]
    planned_ms: int
    outcomes: Sequence[OccurrenceOutcome] = ()
    pending: OccurrenceOutcome | None = None
    caught_up: int = 0
    ended: bool = False


class AdvanceTimetables(Operation, frozen=True, tag=9):
    """Create the next occurrences of recurring jobs. Verdict: list of `AdvanceResult`."""

    ITEMS = "items"

    items: Sequence[Advance]


class Replay(AdminOperation, frozen=True, tag=10):
    """Give dead executions a new attempt budget. Verdict: list of `ItemResult`.

    Each is given as (job, nominal_ms, token). With a token only the death is meant that its
    attempt came to, not a later one; 0 means whichever.
    """

    ITEMS = "executions"

    executions: Sequence[tuple[int, int, int]]


class Lead(Operation, frozen=True, tag=11):
    """A new leader begins: its settings become the cluster's. Verdict: None, or why not (str).

    The first operation of a leader; its duties begin once this is applied.
    """

    leader: str
    settings: ClusterSettings


class RaiseLevel(Operation, frozen=True, tag=12):
    """Raise the cluster's feature level. Verdict: bool (raised or not).

    Only if the state's level still is `current`, and to a higher one. Operations of the new
    level may follow from the next entry on; a node that does not support it stops here.
    """

    current: int
    level: int


class PauseJob(AdminOperation, frozen=True, tag=13):
    """Make no further occurrence of a recurring job. Verdict: `Changed`.

    The one that is not due yet is withdrawn; what is due, leased or in retry goes on.
    """

    job: int
    reason: str = ""


class ResumeJob(AdminOperation, frozen=True, tag=14):
    """Let a paused or parked timetable go on. Verdict: `Changed`.

    What fell into the pause is skipped, or, with `catch_up`, dealt with by the catch-up rule.
    """

    job: int
    catch_up: bool = False


class TriggerJob(Operation, frozen=True, tag=15):
    """Make one occurrence now, beside the timetable. Verdict: `Triggered`.

    A repeat with the same non-empty `request_id` answers as the first did.
    """

    NEW_WORK = True

    job: int
    request_id: str = ""


class BackfillJob(AdminOperation, frozen=True, tag=16):
    """Make the occurrences of past nominal times that have none. Verdict: `Backfilled`.

    Only if the job still is at `version`, whose timetable named them. They are due at once
    and go one after another, unless the overlap rule allows them side by side.
    """

    ITEMS = "nominals"
    NEW_WORK = True

    job: int
    version: int
    nominals: Sequence[int]


class Change(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """New parts of a definition; None, or -1, for those that stay.

    `timetable` is for recurring jobs; a one-shot job is planned anew by `first_ms` (epoch ms;
    0: not) or `delay_ms` from the entry's log-time (-1: not).
    """

    payload: bytes | None = None
    retry: RetryPolicy | None = None
    priority: int = -1
    timeout_ms: int = -1
    timetable: Timetable | None = None
    first_ms: int = 0
    delay_ms: int = -1
    requires: tuple[str, ...] | None = None
    tags: tuple[str, ...] | None = None
    expires_ms: int = -1
    expires_after_ms: int = -1


class UpdateJob(AdminOperation, frozen=True, tag=17):
    """Change a job's definition, if it still is at `version` (0: at any). Verdict: `Changed`.

    Executions that were leased before keep the definition that they began with.
    """

    job: int
    version: int
    change: Change


class PutJob(AdminOperation, frozen=True, tag=18):
    """Give the recurring job of this name this definition, or create it. Verdict: `Changed`.

    A job that has ended has no name any more. Queue, partition key and concurrency key can not
    change. With `only_new` one that is there stays as it is.
    """

    NEW_WORK = True

    name: str
    job: NewJob
    only_new: bool = False


class ParkTimetables(Operation, frozen=True, tag=19):
    """Stop timetables that fail: (job, version, why). Verdict: list of bool (parked or not).

    Each stands still, visibly, until it is resumed or edited; the others go on.
    """

    ITEMS = "items"

    items: Sequence[tuple[int, int, str]]


class PurgeDead(AdminOperation, frozen=True, tag=20):
    """Forget dead executions, given as for `Replay`. Verdict: list of `ItemResult`."""

    ITEMS = "executions"

    executions: Sequence[tuple[int, int, int]]


class ReportProgress(Operation, frozen=True, tag=21):
    """How far holders have come: (job, nominal_ms, token, a value in MessagePack), the latest of
    each. Verdict: list of `ItemResult`.

    The leader's own, from heartbeats, at a bounded rate. It counts while the lease holds.
    """

    ITEMS = "items"

    items: Sequence[tuple[int, int, int, bytes]]


class ConfigureQueue(AdminOperation, frozen=True, tag=22):
    """Change a queue's settings, if at `version` (-1: any). Verdict: `QueueConfigured`."""

    queue: str
    version: int
    change: QueueChange


class SkipExpired(Operation, frozen=True, tag=23):
    """Skip executions (job, nominal_ms) that expired before an attempt. Verdict: list of `ItemResult`.

    Only those that still are scheduled, and have expired by log-time.
    """

    ITEMS = "executions"

    executions: Sequence[tuple[int, int]]


QUIET, TERMINATE = INSTRUCTIONS = ("quiet", "terminate")
"""What a worker can be told: to claim no more and finish what it has; and then to end."""


class InstructWorker(AdminOperation, frozen=True, tag=24):
    """Tell the worker of this name one of `INSTRUCTIONS`, or, by "", none any more. Verdict:
    `ChangeStatus`."""

    worker: str
    instruction: str = ""


class Idempotent(Operation, frozen=True, tag=25):
    """Apply `operation` unless `request_id` has a receipt (see `receipts`). Verdict: `Recorded`.

    `fingerprint` identifies the request; `context` is whatever else its response needs.
    """

    LEVEL = SECOND_LEVEL

    request_id: str
    fingerprint: bytes
    operation: AnyAdminOperation
    context: str = ""

    def required_level(self) -> int:
        """Return the higher of this wrapper's level and the wrapped operation's."""
        return max(self.LEVEL, self.operation.required_level())

    def item_count(self) -> int:
        """Return the wrapped operation's count."""
        return self.operation.item_count()

    def is_new_work(self) -> bool:
        """Return whether the wrapped operation adds work."""
        return self.operation.is_new_work()


class RewindLogTime(Operation, frozen=True, tag=26):
    """Set log time back to `to_ms`, with all that depends on it (see `rewind`). Level 2.

    Verdict: the milliseconds by which it went back; 0 if it was not ahead.
    """

    LEVEL = SECOND_LEVEL

    to_ms: int


def _tagged(base: type[Operation]) -> Iterator[type[Operation]]:
    """Yield the operations that derive from `base`."""
    for kind in base.__subclasses__():
        if isinstance(kind.__struct_config__.tag, int):
            yield kind
        yield from _tagged(kind)


if TYPE_CHECKING:
    AnyOperation = Operation
    AnyAdminOperation = AdminOperation
else:  # the decoder needs tagged unions
    AnyOperation = functools.reduce(operator.or_, _tagged(Operation))
    AnyAdminOperation = functools.reduce(operator.or_, _tagged(AdminOperation))


class Entry(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One log entry: the leader's log-time (epoch ms) and its operations."""

    log_time_ms: int
    operations: list[AnyOperation]


_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(Entry)


def encode_operation(operation: AnyOperation) -> msgspec.Raw:
    """Encode an operation ahead of its entry, in which this can stand for it."""
    return msgspec.Raw(_encoder.encode(operation))


def encode_entry(log_time_ms: int, operations: Sequence[AnyOperation | msgspec.Raw]) -> bytes:
    """Encode one entry. The result is what the journal holds and every node applies."""
    return _encoder.encode((log_time_ms, operations))


def decode_entry(entry: bytes) -> Entry:
    """Decode one entry; raises `msgspec.DecodeError` for an unknown or damaged operation."""
    return _decoder.decode(entry)


def log_time_of(entry: bytes) -> int:
    """The log time of an encoded entry, whose operations this release need not know."""
    return msgspec.msgpack.decode(entry, type=tuple[int, msgspec.Raw])[0]
