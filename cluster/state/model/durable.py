"""The table of a durable execution: its checkpoints, its mailbox and what it waits for.

The table keeps its own indexes and sizes, so a change costs the same however large it is. The rules
are in `apply.durable`.
"""

from collections import OrderedDict
from collections.abc import Collection, Iterable
from itertools import dropwhile
from typing import Final

from msgspec.structs import astuple, replace

from timeball.cluster.state.model.counts import add_count, discard_from
from timeball.cluster.state.model.streams import Streams
from timeball.cluster.state.schema.api_keys import Scope
from timeball.cluster.state.schema.durable import (
    FOREVER_MS,
    MAX_MAILBOX_BYTES,
    MAX_WARNING_CHARS,
    OWN_PREFIX,
    PAST_MESSAGE_IDS,
    WARNINGS_KEPT,
    Activity,
    Checkpoint,
    CheckpointKind,
    CheckpointStatus,
    Cleanup,
    Message,
    Parent,
    Parked,
    Pause,
    Pin,
    SentRequest,
    TableRecord,
    max_table_bytes,
)
from timeball.cluster.state.schema.layouts import slots
from timeball.cluster.state.schema.named_limits import LimitKey, Uses
from timeball.cluster.state.schema.requests import CLOSE, IS_CLOSED, AwaitedReply, reply_in

# The memory budget refuses writes by these estimates, so all nodes must compute the same. A change
# needs a feature level.
TABLE_BYTES: Final = 1_500
"""An empty table, with its parent."""
RECORD_BYTES: Final = 400
"""A checkpoint or message without its texts and value. Includes its place in the indexes."""
_ID_BYTES: Final = 120
_PIN_BYTES: Final = 250
_AWAITED_BYTES: Final = 800
_AWAITED_TIME_BYTES: Final = 200
"""Includes the waiter's place in `DurableIndex`."""
_USE_BYTES: Final = 250
_LEVEL_7_FIELDS = 11
_LEVEL_9_FIELDS = 14
_LEVEL_10_FIELDS = 20
_LEVEL_12_FIELDS = 21
_LEVEL_13_FIELDS: Final = 23
_LEVEL_14_FIELDS: Final = 26
_LEVEL_16_FIELDS: Final = 31
_LEVEL_23_FIELDS: Final = 32
_LEVEL_7_CHECKPOINT_FIELDS: Final = 12
_PENDING: Final = CheckpointStatus.PENDING


class ExecutionTable:
    """What one execution has stored. `Execution.table` is None until it needs one."""

    __slots__ = slots(
        TableRecord,
        *(
            "awaited",
            "children",
            "checkpoint_bytes",
            "internal_records",
            "mailbox_bytes",
            "places",
            "request_bytes",
            "unread",
            "warning_bytes",
        ),
        *("_mailbox", "_message_ids", "_past_bytes", "_past_message_ids", "_receivers"),
        *("is_closed", "_replies"),
        without=("messages", "past_message_ids"),
    )

    def __init__(self) -> None:
        self.generation = 0
        """Increases with each restart, and each replay from a checkpoint."""
        self.checkpoints: dict[str, Checkpoint] = {}
        """By name, in the order in which they were created."""
        # The replay of a dead letter tries these again. An earlier failure stays, because the task
        # has handled it and gone on.
        self.recent_failures: list[str] = []
        """The checkpoints that have failed or timed out since the last one was created."""
        self.suspended = False
        """True from a suspension until the execution is woken, is claimed or ends."""
        self.waiting_for: dict[str, None] = {}
        """The pending checkpoints that a suspended execution waits for. A snooze has none."""
        self.has_suspended = False
        self.parent: Parent | None = None
        self.abandoned = False
        """Its parent no longer wants it, and it is about to be cancelled."""
        # Executions that all need more room to end would otherwise block a full queue for ever.
        self.overdraws = False
        """It holds the overdraft (see `apply.durable.overdraft`)."""
        self.debt = 0
        """The bytes that it has stored beyond the limit of its queue."""
        # These decide whether an API key may access a relative.
        self.queues: dict[int, tuple[str, ...]] = {}
        """The queues of the parent and the children, by job id, since those may leave memory.

        A child that was moved has two: where it was called, and where it ended.
        """
        self.scope: Scope = ()
        """While it is being cancelled, the queues in which its children are cancelled too."""
        self.children: dict[str, int] = {}
        """The job id of each pending call, by the name of its checkpoint."""
        self.awaited: dict[str, int] = {}
        """The same for the pending calls that wait for a job that is not their child."""
        self.places: dict[LimitKey, int] = {}
        """How many unsettled `ACQUIRE` checkpoints have a place of each key."""
        self.checkpoint_bytes = self.mailbox_bytes = self.unread = self.internal_records = 0
        self._mailbox: dict[str, list[Message]] = {}
        self._receivers: dict[str, OrderedDict[str, None]] = {}
        """The pending receives of each message name, oldest first."""
        # A received message keeps its id here, so that a sender's repeat is not delivered twice.
        self._message_ids: set[str] = set()
        self._past_message_ids: tuple[str, ...] = ()
        """The latest messages that earlier generations received."""
        self._past_bytes = 0
        self._replies: dict[str, str] = {}
        """The checkpoint that has the reply to a message, by the id of that message."""
        self.is_closed = False
        """A checkpoint has closed the mailbox."""
        self.warnings: tuple[str, ...] = ()
        """The latest distinct ones, oldest first."""
        self.warning_bytes = 0
        self.cleanup: Cleanup | None = None
        """Set from a cancellation after which it may clean up, until that is skipped."""
        self.skips_cleanup = False
        """It was abandoned by a forced cancellation."""
        self.holds_key = False
        """It is scheduled, and counts against the limit of its concurrency key."""
        # A child must be able to run under that key, or it would wait for the ancestor that awaits
        # it.
        self.key_lender: tuple[int, int] | None = None
        """The nearest ancestor that holds the same key while it waits, as (job, nominal time)."""
        self.failure_reported = False
        """It is dead, and its parent was still there to handle that."""
        self.streams: Streams | None = None
        self.continues = False
        """Its next or current lease goes on after a wait or a cancellation, so it is no start."""
        self.activity = Activity.ACTIVE
        """That of its lease. Without one, it is `ACTIVE`."""
        self.deadline_from_ms = 0
        """The time from which the job's deadline counts; 0 for the nominal time."""
        self.pause: Pause | None = None
        self.pin: Pin | None = None
        self.requests: dict[AwaitedReply, SentRequest] = {}
        self.request_bytes = 0
        self.expiry_from_ms = 0
        """The time from which `expires_after_ms` counts; 0 for the nominal time."""
        self.is_let_through = False
        """The last resort has allowed it one further child or unread message, or its result."""
        self.may_exceed_quotas = False
        """The last resort has allowed its follow-ups."""
        self.replay_scope: Scope = ()
        """Set if its parent was replayed while it was stopping: the queues of that replay."""
        self.parked: Parked | None = None
        self.repeats_ms = 0
        """The time of its schedule that it runs again (0: none); see `model.backfills`."""

    def stored(self) -> TableRecord:
        """Return the stored form. Later changes do not affect it."""
        return TableRecord(
            self.generation,
            list(self.checkpoints.values()),
            self.messages,
            self._past_message_ids,
            tuple(self.recent_failures),
            tuple(self.waiting_for),
            self.suspended,
            self.has_suspended,
            self.parent,
            self.abandoned,
            self.overdraws,
            self.debt,
            dict(self.queues),
            self.scope,
            self.warnings,
            self.cleanup,
            self.skips_cleanup,
            self.holds_key,
            self.key_lender,
            self.failure_reported,
            None if self.streams is None else self.streams.stored(),
            self.continues,
            self.activity,
            self.deadline_from_ms,
            self.pause,
            self.pin,
            self.expiry_from_ms,
            tuple(self.requests.values()),
            self.is_let_through,
            self.may_exceed_quotas,
            self.replay_scope,
            self.parked,
            self.repeats_ms,
        )

    def stored_fields(self) -> tuple[object, ...]:
        """Return the fields of `stored`, without those of later feature levels while unused."""
        # Nodes of different releases must write the same bytes for the same state, because their
        # digests are compared. So each length below is exactly what that level's release writes.
        record = self.stored()
        if record.streams is not None and not record.streams.shared:
            record = replace(record, streams=astuple(record.streams)[:-1])
        generation, checkpoints, messages, *rest = astuple(record)
        messages = [one if one.by_key else astuple(one)[:-1] for one in messages]
        checkpoints = [_stored_checkpoint(one) for one in checkpoints]
        fields = (generation, checkpoints, messages, *rest)
        if any(fields[_LEVEL_23_FIELDS:]):
            return fields
        if any(fields[_LEVEL_16_FIELDS:]):
            return fields[:_LEVEL_23_FIELDS]
        if any(fields[_LEVEL_13_FIELDS:]):
            return fields[
                : _LEVEL_16_FIELDS if any(fields[_LEVEL_14_FIELDS:]) else _LEVEL_14_FIELDS
            ]
        if self.activity or self.continues:
            return fields[:_LEVEL_13_FIELDS]
        if self.streams is not None:
            return fields[:_LEVEL_12_FIELDS]
        if any(fields[_LEVEL_9_FIELDS:]):
            return fields[:_LEVEL_10_FIELDS]
        is_level_9 = self.debt or self.queues or self.scope
        return fields[: _LEVEL_9_FIELDS if is_level_9 else _LEVEL_7_FIELDS]

    @staticmethod
    def from_record(record: TableRecord) -> ExecutionTable:
        table = ExecutionTable()
        table.generation = record.generation
        table._fill(record.checkpoints, record.messages, record.past_message_ids)
        table.recent_failures = list(record.recent_failures)
        table.waiting_for = dict.fromkeys(record.waiting_for)
        table.suspended = record.suspended
        table.has_suspended = record.has_suspended
        table.parent = record.parent
        table.abandoned = record.abandoned
        table.overdraws = record.overdraws
        table.debt = record.debt
        table.queues = dict(record.queues)
        table.scope = record.scope
        # `warn` and `put_request` also rebuild the sizes, which are not stored.
        for warning in record.warnings:
            table.warn(warning)
        table.cleanup = record.cleanup
        table.skips_cleanup = record.skips_cleanup
        table.holds_key = record.holds_key
        table.key_lender = record.key_lender
        table.failure_reported = record.failure_reported
        table.streams = None if record.streams is None else Streams(record.streams)
        table.continues = record.continues
        table.activity = record.activity
        table.deadline_from_ms = record.deadline_from_ms
        table.pause = record.pause
        table.pin = record.pin
        table.expiry_from_ms = record.expiry_from_ms
        for request in record.requests:
            table.put_request(request)
        table.is_let_through = record.is_let_through
        table.may_exceed_quotas = record.may_exceed_quotas
        table.replay_scope = record.replay_scope
        table.parked = record.parked
        table.repeats_ms = record.repeats_ms
        return table

    def rewind(self, now_ms: int) -> None:
        """Set the log times that are later than `now_ms` back to it. A delay starts again."""
        checkpoints = [_rewound(one, now_ms) for one in self.checkpoints.values()]
        messages = [replace(one, sent_ms=min(one.sent_ms, now_ms)) for one in self.messages]
        self._fill(checkpoints, messages, self._past_message_ids)
        if self.cleanup is not None and self.cleanup.cancelled_ms > now_ms:
            self.cleanup = replace(self.cleanup, cancelled_ms=now_ms)
        if self.pause is not None and self.pause.since_ms > now_ms:
            self.pause = replace(self.pause, since_ms=now_ms)
        if self.parked is not None and self.parked.since_ms > now_ms:
            self.parked = replace(self.parked, since_ms=now_ms)
        self.deadline_from_ms = min(self.deadline_from_ms, now_ms)
        self.expiry_from_ms = min(self.expiry_from_ms, now_ms)

    @property
    def size(self) -> int:
        records = RECORD_BYTES * (len(self.checkpoints) + self.unread)
        texts = self._past_bytes + self.warning_bytes + self.stream_bytes + self.request_bytes
        if self.pin is not None:
            texts += _PIN_BYTES
        texts += 0 if self.pause is None else warning_bytes(self.pause.reason)
        if self.parked is not None:
            texts += parked_bytes(self.parked)
        return TABLE_BYTES + records + self.checkpoint_bytes + self.mailbox_bytes + texts

    @property
    def stream_bytes(self) -> int:
        """The size of its streams, which counts toward `MAX_TABLE_BYTES`."""
        return 0 if self.streams is None else self.streams.size

    @property
    def messages(self) -> list[Message]:
        """The unread messages. Those of one name are in the order in which they were sent."""
        return [message for of_name in self._mailbox.values() for message in of_name]

    @property
    def unread_names(self) -> Iterable[str]:
        return self._mailbox.keys()

    @property
    def message_ids(self) -> list[str]:
        """The ids of the messages that are unread or were received, sorted."""
        return sorted(self._message_ids)

    @property
    def has_messages(self) -> bool:
        """Whether any message is unread or was received."""
        return bool(self._message_ids)

    def warn(self, text: str) -> None:
        """Add a warning, unless it is there."""
        # A task runs again from the top after each wait, so it may repeat its warnings.
        text = text[:MAX_WARNING_CHARS]
        if text not in self.warnings:
            self.warnings = (*self.warnings, text)[-WARNINGS_KEPT:]
            self.warning_bytes = sum(map(warning_bytes, self.warnings))

    def has_message(self, message_id: str) -> bool:
        return message_id in self._message_ids

    def is_past(self, message_id: str) -> bool:
        """Return whether an earlier generation has received this message."""
        return message_id in self._past_message_ids

    def reply_to(self, message_id: str) -> Checkpoint | None:
        """Return the first reply to a message."""
        name = self._replies.get(message_id)
        return None if name is None else self.checkpoints[name]

    def replies(self) -> list[tuple[str, Checkpoint]]:
        """Return the replies with the ids of their messages, oldest first."""
        return [(key, self.checkpoints[name]) for key, name in self._replies.items()]

    def due_ms_of(self, names: Iterable[str]) -> int:
        """Return the earliest deadline of these pending checkpoints, or `FOREVER_MS`."""
        deadlines = [self.checkpoints[name].until_ms or FOREVER_MS for name in names]
        return min(deadlines, default=FOREVER_MS)

    def resumes_ms(self, names: Collection[str], now_ms: int) -> int:
        """Return when a wait for these pending checkpoints is due. A claim ends an `ACQUIRE`."""
        acquires = any(self.checkpoints[name].acquisition is not None for name in names)
        # The execution is due at once, and the leader holds it back until its limits have room.
        return now_ms if acquires else self.due_ms_of(names)

    def awaited_acquire(self, now_ms: int) -> Checkpoint | None:
        """Return the first `ACQUIRE` that it is suspended for, unless a deadline has passed."""
        for name in self.waiting_for:
            if self.checkpoints[name].acquisition is not None:
                return self.checkpoints[name] if self.due_ms_of(self.waiting_for) > now_ms else None
        return None

    def fits(self, level: int, size: int, from_mailbox: int = 0) -> bool:
        """Return whether the checkpoints may grow by `size` bytes, some of which are a message's.

        The total is limited too, because a replay may return more messages than a mailbox accepts.
        """
        grown = self.checkpoint_bytes + self.stream_bytes + size
        limit = max_table_bytes(level)
        total = grown + self.mailbox_bytes - from_mailbox
        return grown <= limit and total <= limit + MAX_MAILBOX_BYTES

    def put(self, checkpoint: Checkpoint) -> None:
        """Add a checkpoint, or replace the one that has its name."""
        name = checkpoint.name
        previous = self.checkpoints.get(name)
        if previous is not None:
            self._unindex(previous)
        self.checkpoints[name] = checkpoint
        self.internal_records += name.startswith(OWN_PREFIX)
        self.checkpoint_bytes += checkpoint_bytes(checkpoint)
        self._count_places(checkpoint, 1)
        if checkpoint.message_id:
            self._message_ids.add(checkpoint.message_id)
        elif checkpoint.message == CLOSE:
            # A close that finds an unread message stores false, and leaves the mailbox open.
            self.is_closed |= checkpoint.value == IS_CLOSED
        elif checkpoint.kind is CheckpointKind.VALUE and (reply := reply_in(checkpoint.message)):
            self._replies.setdefault(reply[1], name)
            self._message_ids.add(reply[1])
        if checkpoint.status is _PENDING:
            if checkpoint.child is not None:
                self.children[name] = checkpoint.child[0]
            elif checkpoint.awaited is not None:
                self.awaited[name] = checkpoint.awaited.job
            elif checkpoint.kind is CheckpointKind.RECEIVE:
                self._receivers.setdefault(checkpoint.message, OrderedDict())[name] = None

    def _count_places(self, checkpoint: Checkpoint, one: int) -> None:
        if checkpoint.acquisition is not None:
            for place in checkpoint.acquisition.places:
                add_count(self.places, place, one)

    def _unindex(self, checkpoint: Checkpoint) -> None:
        self._count_places(checkpoint, -1)
        self.internal_records -= checkpoint.name.startswith(OWN_PREFIX)
        self.checkpoint_bytes -= checkpoint_bytes(checkpoint)
        self.children.pop(checkpoint.name, None)
        self.awaited.pop(checkpoint.name, None)
        discard_from(self._receivers, checkpoint.message, checkpoint.name)

    def put_request(self, request: SentRequest) -> None:
        """Add a request that the execution has sent, or replace it."""
        self.remove_request(request.key)
        self.requests[request.key] = request
        self.request_bytes += request_bytes(request)

    def remove_request(self, key: AwaitedReply) -> None:
        if (request := self.requests.pop(key, None)) is not None:
            self.request_bytes -= request_bytes(request)

    def note_end(self, child_id: int, queue: str) -> None:
        """Record the queue in which a child has ended."""
        known = self.queues.get(child_id)
        if known is not None and known[-1] != queue:
            self.queues[child_id] = (known[0], queue)

    def last_queue(self, relative_id: int) -> str:
        """Return the last known queue of the parent or a child; "" for a call before level 9."""
        return self.queues.get(relative_id, ("",))[-1]

    def first_receiver(self, message_name: str) -> Checkpoint | None:
        """Return the oldest pending receive of a message name."""
        receivers = self._receivers.get(message_name)
        return None if receivers is None else self.checkpoints[next(iter(receivers))]

    def first_message(self, name: str) -> Message | None:
        """Return the oldest unread message with this name."""
        of_name = self._mailbox.get(name)
        return None if of_name is None else of_name[0]

    def add_message(self, message: Message) -> None:
        """Put a message at the end of the mailbox."""
        self._mailbox.setdefault(message.name, []).append(message)
        self._message_ids.add(message.id)
        self.unread += 1
        self.mailbox_bytes += message_bytes(message)

    def remove_first_message(self, name: str) -> None:
        """Remove the oldest unread message with this name, which a receive has taken."""
        of_name = self._mailbox[name]
        self.mailbox_bytes -= message_bytes(of_name.pop(0))
        self.unread -= 1
        if not of_name:
            del self._mailbox[name]

    def take_messages_by_key(self) -> list[Message]:
        """Remove and return the unread messages that were sent by key. Their ids stay."""
        taken = [one for one in self.messages if one.by_key]
        left = [one for one in self.messages if not one.by_key]
        past_ids = (*self._past_message_ids, *[one.id for one in taken])[-PAST_MESSAGE_IDS:]
        self._fill(list(self.checkpoints.values()), left, past_ids)
        return taken

    def message_after_step(self, first: str) -> tuple[str, str] | None:
        """From this checkpoint on, return a received message's name, and the step before it."""
        step = ""
        for one in dropwhile(lambda one: one.name != first, self.checkpoints.values()):
            if one.message_id and step:
                return one.message, step
            is_wait = one.kind in (CheckpointKind.RECEIVE, CheckpointKind.SLEEP)
            if not (is_wait or one.name.startswith(OWN_PREFIX)):
                step = one.name
        return None

    def drop(self, names: set[str], drop_messages: bool = False) -> None:
        """Remove checkpoints. The messages that they received return to the mailbox's front.

        With `drop_messages`, only their ids stay, so that a sender's repeat is still recognised.
        """
        dropped = [self.checkpoints[name] for name in names if name in self.checkpoints]
        if any(one.message_id or _is_indexed_once(one) for one in dropped):
            returned = [
                _returned(one)
                for one in self.checkpoints.values()
                if one.message_id and one.name in names
            ]
            kept = [one for one in self.checkpoints.values() if one.name not in names]
            past_ids = self._past_message_ids
            if drop_messages:
                past_ids = (*past_ids, *[one.id for one in returned])[-PAST_MESSAGE_IDS:]
                returned = []
            self._fill(kept, returned + self.messages, past_ids)
        else:  # the common case does not depend on the size of the table
            for one in dropped:
                self._unindex(self.checkpoints.pop(one.name))
                if one.child is not None:
                    self.queues.pop(one.child[0], None)
        self.recent_failures = [name for name in self.recent_failures if name not in names]

    def clear(self) -> None:
        """Remove all checkpoints. Unread messages stay, and the ids of the latest received."""
        received = [one.message_id for one in self.checkpoints.values() if one.message_id]
        self._fill([], self.messages, (*self._past_message_ids, *received)[-PAST_MESSAGE_IDS:])
        self.recent_failures = []

    def _fill(
        self, checkpoints: list[Checkpoint], messages: list[Message], past_ids: tuple[str, ...]
    ) -> None:
        # `queues` has the parent's entry too, so only those of the dropped calls are removed.
        gone = {one.child[0] for one in self.checkpoints.values() if one.child}
        for child_id in gone - {one.child[0] for one in checkpoints if one.child}:
            self.queues.pop(child_id, None)
        self.checkpoints = {}
        self.children = {}
        self._mailbox = {}
        self._receivers = {}
        self.awaited = {}
        self.places = {}
        self.checkpoint_bytes = self.mailbox_bytes = self.unread = self.internal_records = 0
        self._past_message_ids = past_ids
        self._message_ids = set(past_ids)
        self._replies = {}
        self.is_closed = False
        self._past_bytes = sum(_ID_BYTES + _text_bytes(one) for one in past_ids)
        for checkpoint in checkpoints:
            self.put(checkpoint)
        for message in messages:
            self.add_message(message)


def _stored_checkpoint(checkpoint: Checkpoint) -> tuple[object, ...]:
    """Return its fields, without those of later feature levels while they are unused."""
    fields = astuple(checkpoint)
    end = len(fields)
    while end > _LEVEL_7_CHECKPOINT_FIELDS and not fields[end - 1]:
        end -= 1
    return fields[:end]


def _returned(receive: Checkpoint) -> Message:
    """Return the message that a receive has taken."""
    return Message(
        name=receive.message,
        id=receive.message_id,
        value=receive.value,
        # With a later time, `leave_unread` would take a message that was passed on for a new one.
        sent_ms=min(receive.sent_by_key_ms or receive.finished_ms, receive.finished_ms),
        by_key=receive.sent_by_key_ms > 0,
    )


def _is_indexed_once(checkpoint: Checkpoint) -> bool:
    """Whether it is a reply or a close, of which another one may count once it is dropped."""
    is_reply = checkpoint.kind is CheckpointKind.VALUE and bool(checkpoint.message)
    return is_reply or checkpoint.message == CLOSE


def checkpoint_bytes(checkpoint: Checkpoint) -> int:
    """Return what a checkpoint counts toward `MAX_TABLE_BYTES`. A list may repeat its name."""
    texts = 2 * checkpoint.name + checkpoint.message + checkpoint.message_id + checkpoint.origin
    error = checkpoint.error
    if error is not None:
        texts += error.error_type + error.message + error.backtrace
    size = len(checkpoint.value) + _text_bytes(texts)
    if checkpoint.awaited is not None:
        size += _AWAITED_BYTES + _text_bytes("".join(checkpoint.awaited.queues))
    if (time := checkpoint.awaited_time) is not None:
        size += _AWAITED_TIME_BYTES + _text_bytes(time.schedule + time.local)
    if checkpoint.acquisition is not None:
        size += uses_bytes(checkpoint.acquisition.uses)
    return size


def uses_bytes(uses: Uses) -> int:
    """Return what the uses of named limits add to a job or a checkpoint."""
    return sum(_USE_BYTES + _text_bytes(use.limit + use.key) for use in uses)


def message_bytes(message: Message) -> int:
    """Return what a message counts toward `MAX_MAILBOX_BYTES`."""
    return len(message.value) + _text_bytes(message.name + message.id)


def request_bytes(request: SentRequest) -> int:
    """Return what a sent request is charged for, with the copy of its reply."""
    texts = request.message_id + "".join(request.scope)
    return _AWAITED_BYTES + _text_bytes(texts) + len(request.value)


def parked_bytes(parked: Parked) -> int:
    """Return what the reason of a parked run is charged for, with its place in the index."""
    texts = parked.difference + parked.stored + parked.new + parked.message
    return RECORD_BYTES + _text_bytes(texts)


def warning_bytes(text: str) -> int:
    """Return what a warning is charged for."""
    return _ID_BYTES + _text_bytes(text)


def _text_bytes(text: str) -> int:
    # Python stores a character in up to four bytes. This bound needs no encoding of the text.
    return len(text) if text.isascii() else 4 * len(text)


def _rewound(checkpoint: Checkpoint, now_ms: int) -> Checkpoint:
    ahead_ms = max(checkpoint.created_ms - now_ms, 0)
    until_ms = checkpoint.until_ms
    return replace(
        checkpoint,
        created_ms=checkpoint.created_ms - ahead_ms,
        finished_ms=min(checkpoint.finished_ms, now_ms),
        sent_by_key_ms=min(checkpoint.sent_by_key_ms, now_ms),
        # A delay was added to the wrong log time, but an absolute time is the user's own.
        until_ms=until_ms - ahead_ms if until_ms and not checkpoint.at_instant else until_ms,
    )
