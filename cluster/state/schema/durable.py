"""Checkpoints and messages of durable tasks, as the log and snapshots store them.

A durable task runs again from the top after each wait or crash, and finds its earlier steps in its
execution's *table*. This module has only the data. The rules are in `apply.durable`.

- The log has what workers ask for: `CheckpointWrite`, `Suspension` and `Annotation`.
- Snapshots and the archive have what results from that: a `TableRecord`, with its `Checkpoint`s and
  `Message`s.

Example: `run.sleep("nap", …)` sends a `CheckpointWrite` of the kind `SLEEP`, which stores a
`PENDING` checkpoint. A `Suspension` that waits for "nap" then ends the lease. The next lease
*settles* the checkpoint as `DONE`, so the replayed call returns at once.

All structs are stored as arrays, without field names, and the data of every release must still
load. So add a field only at the end, with a default, and never renumber an enum. "Feature level N"
marks what may be used only from that level on, because nodes of older releases do not know it.
`gc=False` spares the garbage collector these many records, which form no reference cycles.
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

# Every node keeps a table in memory, and each delivery carries its checkpoints. So it is bounded.
MAX_CHECKPOINTS: Final = 10_000
MAX_TABLE_BYTES: Final = 16 * 1024 * 1024
"""The names, values and errors of one execution's checkpoints."""
MAX_VALUE_BYTES: Final = MAX_RESULT_BYTES
"""The value of one checkpoint or message."""
MAX_UNREAD_MESSAGES: Final = 1_000
MAX_MAILBOX_BYTES: Final = 4 * 1024 * 1024
"""The unread messages of one execution."""
MAX_NAME_CHARS: Final = 256
"""The name of a checkpoint, and the name and id of a message."""
PAST_MESSAGE_IDS: Final = 1_000
"""How many ids of received messages survive a restart, so that a repeat is still recognised."""
WARNINGS_KEPT: Final = 20
MAX_WARNING_CHARS: Final = 1_000

FOREVER_MS: Final = MAX_TIME_MS
"""The due time of a suspended execution that waits without a deadline. A suspended execution is
scheduled like any other, so it needs a due time. Waking it moves that time to the present.
"""
RESTART_NAME: Final = "$restart"
"""The checkpoint that holds the value with which an execution restarted."""
UNHANDLED_PREFIX: Final = "$unhandled-"
"""It names a value that lists calls whose failures a task has not handled, despite later ones."""
ACCEPTED_PREFIX: Final = "$accepted-"
"""Followed by a difference, it names the checkpoint that lets a parked run go on."""


def max_table_bytes(level: int) -> int:
    """Return the limit of a table at a feature level.

    Below `LARGE_VALUES` it is that of the older releases. All nodes must refuse the same
    checkpoints, also when they apply an old journal, or their states would differ.
    """
    return MAX_TABLE_BYTES if level >= LARGE_VALUES else 4 * 1024 * 1024


class CheckpointKind(enum.IntEnum):
    """What a checkpoint stands for."""

    VALUE = 0
    """The result of a step. It is done when it is written; the other kinds are waits."""
    SLEEP = 1
    RECEIVE = 2
    """A wait for a message."""
    CALL = 3
    """A wait for the end of a child, or of another job."""
    ACQUIRE = 4  # feature level 14
    """A wait for a share of named limits."""


class CheckpointStatus(enum.IntEnum):
    """A checkpoint leaves `PENDING` once, so that the task sees the same outcome each time it runs.

    Only the replay of a dead letter, or a restart, changes it after that.
    """

    PENDING = 0
    DONE = 1
    TIMED_OUT = 2
    """A receive got no message before its deadline."""
    FAILED = 3
    """The child of a call did not succeed, or any wait was `INTERRUPTED`."""


class Awaited(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The execution that a call waits for without owning it; see `apply.durable.waiters`.

    It is kept apart from `child`, so that no rule for children cancels or replays it.
    """

    job: int
    nominal_ms: int
    queues: tuple[str, ...]
    """Its queue when the wait began and, if it was moved, the one in which it ended."""
    was_called: bool = False
    """It is a child of the execution that this one continues."""


class AwaitedTime(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The time of a schedule for whose latest run a call waits; see `model.awaited_times`.

    `Awaited` has the schedule's job, and once the wait has ended, the nominal time of that run.
    """

    schedule: str
    time_ms: int
    local: str
    """The time as it is shown: ISO 8601, in the schedule's zone."""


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
    """`until_ms` was given as an absolute time, so `repair-time` does not move it. That command
    corrects the times that were computed from the log time of a leader whose clock was ahead.
    """
    message: str = ""
    """The name of the message that a receive waits for. In a `VALUE`, it marks a reply."""
    message_id: str = ""
    """The id of the message that a receive has taken, by which a repeat of it is recognised."""
    child: tuple[int, int] | None = None
    """The job id and nominal time of a call's child."""
    error: AttemptError | None = None
    """Why a call failed: its child's last error, or one of the `CHILD_` types."""
    call_hash: int = 0  # feature level 10
    """Identifies the call that created it (0: unknown). Only workers interpret it, for example
    to notice that changed code makes another call under the same name.
    """
    acquisition: Acquisition | None = None  # feature level 14
    """What an `ACQUIRE` asks for, or was granted."""
    awaited: Awaited | None = None  # feature level 14
    """What a call has in place of `child`, if the job is not its own."""
    origin: str = ""  # feature level 23
    """Where the call was made, such as its function and branch. Only workers interpret it."""
    sent_by_key_ms: int = 0  # feature level 23
    """When the message of a receive was sent, if it is `by_key`. It is so again once dropped."""
    awaited_time: AwaitedTime | None = None  # feature level 24

    @property
    def end_ms(self) -> int:
        """When it ended or, while it is pending, its deadline."""
        if self.finished_ms and self.until_ms:
            # The state has no timer. It settles a deadline only at a later operation, such as the
            # next claim, but the wait has ended at the deadline.
            return min(self.finished_ms, self.until_ms)
        return self.finished_ms or self.until_ms

    def remaining_ms(self, now_ms: int) -> int | None:
        """Return the time until the deadline; None if it is settled or has no deadline."""
        if self.status is not CheckpointStatus.PENDING or not self.until_ms:
            return None
        return max(self.until_ms - now_ms, 0)


# The error types that the state itself gives to a failed checkpoint. They are stored, and reach
# the user's task, so they must not change.
CHILD_DEAD: Final = "ChildDead"
"""The child died without reporting an error, for example because its leases expired."""
CHILD_CANCELLED: Final = "ChildCancelled"
CHILD_EXPIRED: Final = "ChildExpired"
DEADLINE_ERROR: Final = "DeadlineExceeded"
"""The child was cancelled at its deadline. Notifications use this error type too."""
CHILD_RESULT_TOO_LARGE: Final = "ChildResultTooLarge"
NO_RUN: Final = "NoRun"
"""The schedule that a call waits for will have no run for that time."""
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
    by_key: bool = False
    """`SendOrStart` has sent it, from level 23 on, so the key's next job may get it."""


class SentRequest(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A request whose reply its asker has not stored yet; see `apply.durable.reply_copies`.

    The reply is copied here, because a busy job may drop its own before the asker runs again.
    """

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
    """A cancellation after which the execution may clean up, in the leases after `token`.

    Tokens only rise, so `token` tells the lease that must stop from those that may clean up.
    """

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


class Parked(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Why a run is parked, as its worker has reported it; see `durable_operations.parking`."""

    difference: str
    """Identifies what differs. Only workers interpret it. "" if the run cannot go on."""
    stored: str = ""
    new: str = ""
    """The stored call, and what the task does in its place, in words."""
    message: str = ""
    since_ms: int = 0
    """Set by the state."""


class Activity(enum.IntEnum):
    """Whether the task of a lease does any work; see `apply.durable.idle`."""

    ACTIVE = 0
    IDLE = 1
    """The task only waits, but cannot be suspended. It counts against no concurrency limit."""
    RETURNING = 2
    """The task waits for the limits to let it go on. New claims cannot take its place."""


VERSION_TAG = "version:"
"""A worker offers this prefix followed by `APP@VERSION` as a tag."""


class Pin(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The version that an execution runs on, as `APP@VERSION`, and the lease that chose it.

    If that lease is returned unstarted, the pin can be removed: no code of the version has run.
    `token` is 0 if the version is the parent's, or if an operator has chosen it.
    """

    version: str
    token: int = 0


class TableRecord(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The stored fields of a `model.durable.ExecutionTable`, which has their full meaning.

    They are in the order in which they were added. The writer leaves out the unused ones of later
    feature levels, so that nodes of different releases write the same bytes for the same state.
    """

    generation: int = 0
    checkpoints: list[Checkpoint] = []  # msgspec copies an empty default for each instance
    messages: list[Message] = []
    past_message_ids: tuple[str, ...] = ()
    recent_failures: tuple[str, ...] = ()  # the checkpoints that failed since the last was created
    waiting_for: tuple[str, ...] = ()
    suspended: bool = False
    has_suspended: bool = False  # ever; it has then started in time, and no longer expires
    parent: Parent | None = None
    abandoned: bool = False  # its parent no longer wants it, and it is about to be cancelled
    overdraws: bool = False  # it may grow beyond the limit of its full queue, so that it can end
    # Feature level 9:
    debt: int = 0  # the bytes that it has stored beyond that limit
    queues: dict[int, tuple[str, ...]] = {}  # of its parent and children, which may leave memory
    scope: Scope = ()  # the queues in which its cancellation may cancel children
    # Feature level 10:
    warnings: tuple[str, ...] = ()
    cleanup: Cleanup | None = None
    skips_cleanup: bool = False
    holds_key: bool = False  # it keeps its concurrency key while it waits
    key_lender: tuple[int, int] | None = None  # the waiting ancestor that holds the same key
    failure_reported: bool = False  # it is dead, and its parent was there to handle that
    # Feature level 12:
    streams: StreamsRecord | None = None
    # Feature level 13:
    continues: bool = False  # its lease goes on after a wait, so rate limits count no start
    activity: Activity = Activity.ACTIVE
    # Feature level 14:
    deadline_from_ms: int = 0  # 0: the job's deadline counts from the nominal time
    pause: Pause | None = None
    pin: Pin | None = None
    # Feature level 16:
    expiry_from_ms: int = 0  # the same for its expiry
    requests: tuple[SentRequest, ...] = ()
    is_let_through: bool = False  # the leader has given it room, because its full queue had stalled
    may_exceed_quotas: bool = False  # the same for its follow-ups
    replay_scope: tuple[str, ...] = ()  # its parent was replayed while it was still stopping
    # Feature level 23:
    parked: Parked | None = None
    # Feature level 24:
    repeats_ms: int = 0  # the time of its schedule that it runs again


class CheckpointWrite(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Get or create the checkpoint `name`, under the lease `token`.

    The first write of a name wins, so a write is safe to repeat. Only the open lease may write, so
    a worker that has lost its lease cannot change what the next one replays.

        kind      its fields
        VALUE     `value`. Creating it removes the checkpoints that are named in `drop`.
        SLEEP     It lasts until `until_ms` or, if that is 0, for `delay_ms`.
        RECEIVE   `message`, and a deadline that is given as for a sleep. A `delay_ms` of -1 means
                  none, because 0 is a deadline too.
        CALL      `child`, a one-shot job without an idempotency key or debounce, which shares the
                  streams in `shared` with the caller. Or else `awaited`.
        ACQUIRE   `uses`, and the three flags after it.

    Two kinds of write create no checkpoint. One with `append` adds to streams, and one with
    `activity` asks to change that of the lease.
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
    """The leader knows of no earlier waiter, so the `ACQUIRE` is granted if its limits allow it.
    The leader must say so, because the order of the waiters is not in the replicated state.
    """
    settles: bool = False
    """`uses` has the real costs of the `ACQUIRE`, which is done."""
    renews: bool = False
    """If the `ACQUIRE` was granted to another lease, ask for it again."""
    awaited: Awaited | None = None  # feature level 14, like the next
    """What a `CALL` has in place of `child`, to wait for an existing job."""
    archived: Ending | None = None
    """The outcome of `awaited`, if it has left memory or has never existed. It travels in the log,
    because the state machine cannot read the archive.
    """
    heeds_pause: bool = False  # ignored below feature level 21
    """With `activity`: the worker can keep its task waiting while the cluster is paused."""
    origin: str = ""  # ignored below feature level 23
    keeps_key: bool = False  # feature level 24, like the next
    """With `activity`: the task waits in the middle of its code, so its key must not be free."""
    borrower: tuple[int, int] | None = None
    """With `keeps_key`: the execution that it waits for, and that may use its key meanwhile."""
    awaited_time: AwaitedTime | None = None  # feature level 24


class Suspension(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The end of a lease that uses no attempt.

    The task has not failed, so it may wait any number of times. The execution then:

    - waits until one of the checkpoints `waiting_for` is settled;
    - or, if none is named, removes the checkpoints in `drop`, and waits for `delay_ms` (a snooze);
    - or, with `parked`, waits for a backoff that the state chooses;
    - or, with `cleaned_up`, ends as cancelled.

    With `restart` (MessagePack), it first drops all its checkpoints and stores that value as
    `RESTART_NAME`. `started_ms` and `output` are as in a success.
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
    parked: Parked | None = None  # feature level 23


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
    """The execution has reached `MAX_CHECKPOINTS` or `MAX_TABLE_BYTES`. Waiting does not help."""
    MAILBOX_FULL = 9
    """The execution has reached `MAX_UNREAD_MESSAGES` or `MAX_MAILBOX_BYTES`."""
    NO_ROOM = 10
    """The cluster or a queue has no room at the moment. The request may be repeated."""
