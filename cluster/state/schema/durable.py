"""Checkpoints and messages of durable tasks, as the log and snapshots store them.

All structs are positional. Add a field only at the end, with a default.
"""

import enum
from typing import Final

import msgspec

from timeball.cluster.state.schema.api_keys import Scope
from timeball.cluster.state.schema.bounds import MAX_RESULT_BYTES, MAX_TIME_MS
from timeball.cluster.state.schema.definitions import AttemptError, NewJob
from timeball.cluster.state.schema.feature_levels import LARGE_VALUES
from timeball.cluster.state.schema.named_limits import Acquisition, Uses
from timeball.cluster.state.schema.requests import AwaitedReply
from timeball.cluster.state.schema.streams import Append, Shared, StreamsRecord

MAX_CHECKPOINTS: Final = 10_000
MAX_TABLE_BYTES: Final = 16 * 1024 * 1024
"""The names, values and errors of one execution's checkpoints."""
MAX_VALUE_BYTES: Final = MAX_RESULT_BYTES
"""The value of one checkpoint or message."""
MAX_UNREAD_MESSAGES: Final = 1_000
MAX_MAILBOX_BYTES: Final = 4 * 1024 * 1024
MAX_NAME_CHARS: Final = 256
"""The name of a checkpoint, and the name and id of a message."""
PAST_MESSAGE_IDS: Final = 1_000
"""How many ids of received messages survive a restart."""
WARNINGS_KEPT: Final = 20
MAX_WARNING_CHARS: Final = 1_000

FOREVER_MS: Final = MAX_TIME_MS
"""The due time of a suspended execution that waits without a deadline."""
RESTART_NAME: Final = "$restart"
"""The checkpoint that holds the value with which an execution restarted."""


def max_table_bytes(level: int) -> int:
    """`MAX_TABLE_BYTES` at a feature level."""
    return MAX_TABLE_BYTES if level >= LARGE_VALUES else 4 * 1024 * 1024


class CheckpointKind(enum.IntEnum):
    """What a checkpoint stands for."""

    VALUE = 0
    SLEEP = 1
    RECEIVE = 2
    CALL = 3
    ACQUIRE = 4  # feature level 14


class CheckpointStatus(enum.IntEnum):
    """A checkpoint leaves `PENDING` once. Only a replay or a restart changes it after that."""

    PENDING = 0
    DONE = 1
    TIMED_OUT = 2
    """A receive got no message before its deadline."""
    FAILED = 3
    """The child of a call did not succeed, or any wait was `INTERRUPTED`."""


class Awaited(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The execution that a call waits for without owning it; see `apply.durable.waiters`."""

    job: int
    nominal_ms: int
    queues: tuple[str, ...]
    """Its queue when the wait began and, if it was moved, the one in which it ended."""
    was_called: bool = False
    """It is a child of the execution that this one continues."""


class Ending(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The result of an execution, or why it has none."""

    result: bytes = b""
    error: AttemptError | None = None


class Checkpoint(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One stored step of an execution. Times are log time in epoch ms (0: none)."""

    name: str
    kind: CheckpointKind
    status: CheckpointStatus
    created_ms: int
    finished_ms: int = 0
    value: bytes = b""
    """MessagePack (b"": none): the stored value, the message, or the child's result."""
    until_ms: int = 0
    """The end of a sleep, or the deadline of a receive."""
    at_instant: bool = False
    """`until_ms` was given as an absolute time, so `repair-time` does not move it."""
    message: str = ""
    """The name of the message that a receive waits for."""
    message_id: str = ""
    child: tuple[int, int] | None = None
    """The job id and nominal time of a call's child."""
    error: AttemptError | None = None
    """Why a call failed: its child's last error, or one of the `CHILD_` types."""
    call_hash: int = 0  # feature level 10
    """Identifies the call that created it (0: unknown). Only workers interpret it."""
    acquisition: Acquisition | None = None  # feature level 14
    awaited: Awaited | None = None  # feature level 14
    """What a call has in place of `child`, if the job is not its own."""

    @property
    def end_ms(self) -> int:
        """When it ended or, while it is pending, its deadline. A deadline may be settled late."""
        return min(self.finished_ms or self.until_ms, self.until_ms or self.finished_ms)

    def remaining_ms(self, now_ms: int) -> int | None:
        """Return the time until the deadline; None if it is settled or has no deadline."""
        if self.status is not CheckpointStatus.PENDING or not self.until_ms:
            return None
        return max(self.until_ms - now_ms, 0)


CHILD_DEAD: Final = "ChildDead"
"""The child died without reporting an error, for example because its leases expired."""
CHILD_CANCELLED: Final = "ChildCancelled"
CHILD_EXPIRED: Final = "ChildExpired"
DEADLINE_ERROR: Final = "DeadlineExceeded"
"""The child was cancelled at its deadline. Notifications use this error type too."""
CHILD_RESULT_TOO_LARGE: Final = "ChildResultTooLarge"
CHILD_UNKNOWN: Final = "ChildUnknown"
"""The child ended and left memory while its parent was only in the archive."""
DEADLOCK: Final = "Deadlock"
"""The job that a call waits for would wait for the caller for ever."""
INTERRUPTED: Final = "$cancelled"
"""The error of any checkpoint that was pending when its execution began to clean up."""
OWN_PREFIX: Final = "$"
"""Starts the names of the checkpoints that a worker writes for its own purposes."""


class Message(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A message that no receive has taken yet. `value` is MessagePack."""

    name: str
    id: str
    value: bytes
    sent_ms: int


class SentRequest(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A request whose reply its asker has not stored yet; see `apply.durable.reply_copies`."""

    job: int
    nominal_ms: int
    message_id: str
    scope: Scope
    """The queues from which the asker may get the reply."""
    queue: str = ""
    """Where the reply was given; "" until it is copied."""
    value: bytes = b""
    is_rejected: bool = False

    @property
    def key(self) -> AwaitedReply:
        """The asked execution, and the request's id."""
        return AwaitedReply(self.job, self.nominal_ms, self.message_id)


class Parent(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The execution that called a child, and the name of the call's checkpoint."""

    job: int
    nominal_ms: int
    checkpoint: str


class Cleanup(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A cancellation after which the execution may clean up, in the leases after `token`."""

    cancelled_ms: int
    timeout_ms: int
    token: int

    @property
    def deadline_ms(self) -> int:
        """The log time at which the execution ends without finishing its clean-up."""
        return min(self.cancelled_ms + self.timeout_ms, MAX_TIME_MS)


class Pause(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Since when, and why, an execution is paused; see `apply.pauses`."""

    since_ms: int
    reason: str


class Activity(enum.IntEnum):
    """Whether the task of a lease does any work; see `apply.durable.idle`."""

    ACTIVE = 0
    IDLE = 1
    RETURNING = 2


VERSION_TAG = "version:"
"""A worker offers this prefix followed by `APP@VERSION` as a tag."""


class Pin(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The version that an execution runs on, as `APP@VERSION`, and the lease that chose it.

    `token` is 0 if the version is the parent's, or if an operator has chosen it.
    """

    version: str
    token: int = 0


class TableRecord(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The stored fields of a `model.durable.ExecutionTable`, which explains them."""

    generation: int = 0
    checkpoints: list[Checkpoint] = []
    messages: list[Message] = []
    past_message_ids: tuple[str, ...] = ()
    recent_failures: tuple[str, ...] = ()
    waiting_for: tuple[str, ...] = ()
    suspended: bool = False
    has_suspended: bool = False
    parent: Parent | None = None
    abandoned: bool = False
    overdraws: bool = False
    debt: int = 0  # feature level 9, like the next two
    queues: dict[int, tuple[str, ...]] = {}
    scope: Scope = ()
    warnings: tuple[str, ...] = ()  # feature level 10, like the next five
    cleanup: Cleanup | None = None
    skips_cleanup: bool = False
    holds_key: bool = False
    key_lender: tuple[int, int] | None = None
    failure_reported: bool = False
    streams: StreamsRecord | None = None  # feature level 12
    continues: bool = False  # feature level 13
    activity: Activity = Activity.ACTIVE  # feature level 13
    deadline_from_ms: int = 0  # feature level 14, like the next
    pause: Pause | None = None
    pin: Pin | None = None  # feature level 14
    expiry_from_ms: int = 0  # feature level 16
    requests: tuple[SentRequest, ...] = ()  # feature level 16
    is_let_through: bool = False  # feature level 16
    may_exceed_quotas: bool = False  # feature level 16
    replay_scope: tuple[str, ...] = ()  # feature level 16


class CheckpointWrite(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Get or create the checkpoint `name`, under the lease `token`.

    A `VALUE` has `value`. A `SLEEP` lasts until `until_ms` or, if that is 0, for `delay_ms`. A
    `RECEIVE` has `message`, and may have a deadline given in the same way (a `delay_ms` of -1:
    none). A `CALL` has `child`, a one-shot job without an idempotency key or debounce, which
    shares the streams in `shared` with the caller.

    Creating a `VALUE` removes the checkpoints named in `drop`; see `durable_operations`.
    With `append`, it adds to streams instead, and creates no checkpoint. Nor does one with
    `activity`, which asks to change that of the lease.
    """

    job: int
    nominal_ms: int
    token: int
    name: str
    kind: CheckpointKind = CheckpointKind.VALUE
    value: bytes = b""
    delay_ms: int = -1
    until_ms: int = 0
    message: str = ""
    child: NewJob | None = None
    call_hash: int = 0  # feature level 10, like the next
    drop: tuple[str, ...] = ()
    append: Append | None = None  # feature level 12
    shared: Shared = ()  # feature level 13
    activity: Activity | None = None  # feature level 13
    uses: Uses = ()  # feature level 14, like the next three
    """What an `ACQUIRE` asks for."""
    has_turn: bool = False
    """The leader knows of no earlier waiter, so the `ACQUIRE` is granted if its limits allow it."""
    settles: bool = False
    """`uses` has the real costs of the `ACQUIRE`, which is done."""
    renews: bool = False
    """If the `ACQUIRE` was granted to another lease, ask for it again."""
    awaited: Awaited | None = None  # feature level 14, like the next
    """What a `CALL` has in place of `child`, to wait for an existing job."""
    archived: Ending | None = None
    """The outcome of `awaited`, if it has left memory or has never existed."""
    heeds_pause: bool = False  # ignored below feature level 21
    """With `activity`: the worker can keep its task waiting while the cluster is paused."""


class Suspension(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The end of a lease that uses no attempt.

    The execution waits until one of the checkpoints `waiting_for` is settled or, if none is named,
    for `delay_ms`. With `restart` (MessagePack), it first drops its checkpoints and stores that
    value as `RESTART_NAME`. `started_ms` and `output` are as in a success. If it names no
    checkpoint to wait for, it first removes those in `drop`. `cleaned_up` instead ends an
    execution that has been cleaning up.
    """

    job: int
    nominal_ms: int
    token: int
    waiting_for: tuple[str, ...] = ()
    delay_ms: int = 0
    restart: bytes | None = None
    started_ms: int = 0
    output: bytes = b""
    drop: tuple[str, ...] = ()  # feature level 10, like the next
    cleaned_up: bool = False
    unstarted: bool = False  # feature level 14
    """The worker postpones the lease without having called its handler."""


class Annotation(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """What a report adds to its outcome: the last progress (MessagePack; b"": none), warnings."""

    job: int
    nominal_ms: int
    token: int
    progress: bytes = b""
    warnings: tuple[str, ...] = ()


class WriteStatus(enum.IntEnum):
    """The result of writing a checkpoint or sending a message. Only `STORED` adds anything."""

    STORED = 0
    DUPLICATE = 1
    """The checkpoint exists, or the execution has had a message with this id."""
    STALE = 2
    """The token is not that of the open lease."""
    FINISHED = 3
    """The execution has ended."""
    UNKNOWN = 4
    """No such execution: it was never created, or retention has removed it."""
    OTHER_KIND = 5
    """The name belongs to a checkpoint of another kind, or to a receive of another message."""
    INVALID = 6
    """A name, a time or the child exceeds the limits, or the execution starts a workflow."""
    TOO_LARGE = 7
    """The value exceeds `MAX_VALUE_BYTES`."""
    TABLE_FULL = 8
    """The execution has reached `MAX_CHECKPOINTS` or `MAX_TABLE_BYTES`."""
    MAILBOX_FULL = 9
    """The execution has reached `MAX_UNREAD_MESSAGES` or `MAX_MAILBOX_BYTES`."""
    NO_ROOM = 10
    """The cluster or a queue has no room at the moment. The request may be repeated."""
