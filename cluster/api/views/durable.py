"""Converts the checkpoints, messages, waits and warnings of a durable execution to API responses.

A caller sees nothing of a parent or a child in a queue that its API key may not use.
"""

import heapq
import struct
from collections import defaultdict
from collections.abc import Callable, Iterable
from contextlib import suppress
from itertools import groupby, islice
from typing import Final, Protocol
from zlib import crc32

import msgspec
from msgspec.structs import replace

from timeball.client import messages
from timeball.client.messages.internal_records import (
    DEADLINE_MESSAGE,
    LEARNED,
    PATCH,
    RESUME,
    in_words,
    wait_in_words,
)
from timeball.cluster.api.encoding.payloads import render_result, render_value
from timeball.cluster.http.messages import Format
from timeball.cluster.state.apply.waits import pending_calls
from timeball.cluster.state.model.durable import ExecutionTable
from timeball.cluster.state.model.records import Execution, ExecutionState
from timeball.cluster.state.model.streams import Streams
from timeball.cluster.state.model.transitions import TERMINAL
from timeball.cluster.state.schema import durable
from timeball.cluster.state.schema.durable import (
    Awaited,
    Checkpoint,
    CheckpointKind,
    CheckpointStatus,
)
from timeball.cluster.state.schema.requests import KEPT_PREFIX, reply_in
from timeball.cluster.state.schema.streams import Chunk
from timeball.cluster.wire.ids import api_names, encode_execution_id
from timeball.cluster.wire.timestamps import render_optional, render_timestamp

MAX_WAITS_SHOWN: Final = 20
KIND_NAMES: Final = {
    **api_names(CheckpointKind, messages.CheckpointKind),
    # The protocol has no kind of its own for this: a client writes and reads an acquisition as a
    # sleep with `limits`, which ends when it has taken from them.
    CheckpointKind.ACQUIRE: "sleep",
}
_STATUS_NAMES: Final = api_names(CheckpointStatus, messages.CheckpointStatus)
_CHILD_STATES: Final[dict[str, messages.ExecutionStateName]] = {
    durable.CHILD_CANCELLED: "cancelled",
    durable.INTERRUPTED: "cancelled",
    durable.DEADLINE_ERROR: "cancelled",
    durable.CHILD_EXPIRED: "skipped",
    durable.NO_RUN: "skipped",
}

_NAMES_SHOWN: Final = 3
_MAX_RECORD_BYTES: Final = 4_096
_SLOW_REPLAY: Final = (
    "no replay got as far as the cancellation in time. A replay repeats all work outside"
    " checkpoints, also `time.sleep` and `asyncio.sleep`: use `run.sleep` and checkpoints, or raise"
    " cleanup_timeout"
)
_split: Final = msgspec.msgpack.Decoder(list[msgspec.Raw]).decode


class Caller(Protocol):
    """What the API key of a request may see; see `ApiCall`."""

    @property
    def requires_api_keys(self) -> bool: ...

    def may_see_relative(self, table: ExecutionTable, job_id: int) -> bool: ...

    def may_use_limit(self, name: str) -> bool: ...

    def may_see_awaited(self, awaited: Awaited) -> bool: ...

    def may_resume(self, execution: Execution, checkpoint: Checkpoint) -> bool: ...


def delivered_table(
    execution: Execution,
    form: Format,
    now_ms: int,
    caller: Caller | None,
    mask: Callable[[bytes], bytes] | None = None,
) -> messages.Durable:
    """Render the checkpoints for the worker that gets their execution, or with a reader's mask."""
    table = execution.table
    assert table is not None
    checkpoints = [
        worker_checkpoint(
            execution,
            one if mask is None else replace(one, value=mask(one.value)),
            form,
            remaining_ms=_remaining_ms(one, now_ms),
            caller=caller,
        )
        for one in table.checkpoints.values()
        # These are replies of earlier generations, which are no calls of this one.
        if not one.name.startswith(KEPT_PREFIX)
        and (caller is None or caller.may_resume(execution, one))
    ]
    written = () if table.streams is None else tuple(table.streams.written())
    digests = () if table.streams is None else _digests(table.streams, written)
    return messages.Durable(
        table.generation,
        checkpoints,
        table.warnings,
        execution.cleans_up,
        written,
        digests,
        overdue=execution.missed_deadline,
        pinned_to=execution.version,
        cleanup_ms=0 if table.cleanup is None else max(table.cleanup.deadline_ms - now_ms, 0),
        arrivals_ms=_arrivals_ms(table) if table.unread else None,
        parked=table.parked is not None,
    )


def _arrivals_ms(table: ExecutionTable) -> dict[str, list[int]] | None:
    # A worker needs the times only to tell whether a message came within a time limit, which is
    # stored as a receive of this name.
    if not any(one.message == DEADLINE_MESSAGE for one in table.checkpoints.values()):
        return None
    by_name = groupby(table.messages, lambda message: message.name)
    return {name: [one.sent_ms for one in unread] for name, unread in by_name}


def _remaining_ms(checkpoint: Checkpoint, now_ms: int) -> int | None:
    """A worker should ask for an acquisition that is still pending at once."""
    waits = checkpoint.acquisition is not None and checkpoint.status is CheckpointStatus.PENDING
    return 0 if waits else checkpoint.remaining_ms(now_ms)


def _digests(streams: Streams, written: Iterable[tuple[str, str, int]]) -> tuple[str, ...]:
    found: defaultdict[tuple[str, str], list[int]] = defaultdict(list)
    for name, stream in streams.by_name.items():
        for chunk in stream.chunks:
            # A replay repeats the task's own writes, and the worker recognises them by these
            # digests.
            if chunk.source.startswith(durable.OWN_PREFIX):
                found[chunk.source, name] += map(crc32, split_items(chunk))
    lists = (found[source, name] for source, name, _ in written)
    return tuple(struct.pack(f">{len(one)}I", *one).hex() for one in lists)


def split_items(chunk: Chunk) -> list[msgspec.Raw]:
    """Return the MessagePack of each item of a chunk."""
    return _split(b"\xdd" + chunk.count.to_bytes(4) + chunk.data)  # as an array


def stream_lengths(table: ExecutionTable) -> dict[str, int] | None:
    """Return the number of items in each stream; None if there is none."""
    by_name = {} if table.streams is None else table.streams.by_name
    return {name: stream.length for name, stream in by_name.items()} or None


def worker_checkpoint(
    execution: Execution | None,
    checkpoint: Checkpoint,
    form: Format,
    remaining_ms: int | None,
    caller: Caller | None = None,
) -> messages.Checkpoint:
    """Render a checkpoint for a worker, with its value exactly as it was sent."""
    reply = reply_in(checkpoint.message) if checkpoint.kind is CheckpointKind.VALUE else None
    has_limited_readers = caller is None or caller.requires_api_keys
    is_private = has_limited_readers and _is_in_another_queue(execution, checkpoint)
    return messages.Checkpoint(
        name=checkpoint.name,
        kind=KIND_NAMES[checkpoint.kind],
        status=_STATUS_NAMES[checkpoint.status],
        value=None if reply else render_value(checkpoint.value, form),
        remaining_ms=remaining_ms,
        message=checkpoint.message,
        child_id=_child_id(checkpoint),
        error=_child_error(checkpoint, is_private),
        call_hash=checkpoint.call_hash,
        end_ms=checkpoint.end_ms,
        acquisition=_acquisition(caller, checkpoint),
        message_id=reply[1] if reply else checkpoint.message_id,
        # A value was created at `end_ms`, so the worker needs no second time.
        created_ms=0 if checkpoint.kind is CheckpointKind.VALUE else checkpoint.created_ms,
        origin=checkpoint.origin,
    )


def _acquisition(caller: Caller | None, checkpoint: Checkpoint) -> messages.Acquisition | None:
    if (stored := checkpoint.acquisition) is None:
        return None
    uses = (use for use in stored.uses if caller is None or caller.may_use_limit(use.limit))
    limits = tuple(messages.LimitUse(use.limit, use.key, use.cost) for use in uses)
    return messages.Acquisition(limits, stored.token, bool(stored.places), stored.settled)


def _limits_of(caller: Caller, checkpoint: Checkpoint) -> messages.LimitUses | None:
    acquisition = _acquisition(caller, checkpoint)
    return None if acquisition is None else acquisition.limits


def checkpoint_view(
    caller: Caller, table: ExecutionTable, checkpoint: Checkpoint, form: Format
) -> messages.CheckpointView:
    """Render a checkpoint for a reader."""
    shown_kind, title = words_of(checkpoint) or ("", "")
    checkpoint = _as_shown(caller, table, checkpoint)
    return messages.CheckpointView(
        name=checkpoint.name,
        kind=KIND_NAMES[checkpoint.kind],
        status=_STATUS_NAMES[checkpoint.status],
        value=render_result(checkpoint.value, form)[0],
        created_at=render_timestamp(checkpoint.created_ms),
        finished_at=render_optional(checkpoint.finished_ms),
        until_at=render_optional(checkpoint.until_ms),
        message=checkpoint.message,
        child_id=_child_id(checkpoint),
        error=_child_error(checkpoint),
        awaited=checkpoint.awaited is not None,
        limits=_limits_of(caller, checkpoint),
        title=title,
        shown_kind=shown_kind,
    )


def words_of(checkpoint: Checkpoint) -> tuple[str, str] | None:
    """Return a checkpoint's kind and title for display; None if only a replay needs it."""
    kind = "wait_for" if checkpoint.awaited else checkpoint.kind.name.lower()
    value = _value_of(checkpoint) if checkpoint.name.startswith(PATCH) else None
    return in_words(checkpoint.name, kind, checkpoint.message, value)


def continued_from(table: ExecutionTable) -> str | None:
    """Return the id of the execution that this one continues, until it restarts."""
    match _value_of(table.checkpoints.get(messages.CONTINUED_CHECKPOINT)):
        case {"from": str(original)}:
            return original
    return None


def _value_of(record: Checkpoint | None) -> object:
    """Any worker can write any value under an internal name."""
    if record is not None and len(record.value) <= _MAX_RECORD_BYTES:
        with suppress(ValueError, RecursionError):
            return msgspec.msgpack.decode(record.value)
    return None


def message_view(message: durable.Message, form: Format) -> messages.MessageView:
    """Render an unread message."""
    return messages.MessageView(
        message_id=message.id,
        name=message.name,
        value=render_result(message.value, form)[0],
        sent_at=render_timestamp(message.sent_ms),
    )


def waits_of(caller: Caller, execution: Execution) -> list[messages.Wait] | None:
    """Render what an execution waits for, the earliest deadline first; None if it does not."""
    table = execution.table
    if table is None or not (table.suspended or execution.is_idle):
        return None
    pending = pending_calls(execution)
    if table.suspended and not pending:
        # The state stores the backoff of a parked run like a snooze.
        text = "its snooze" if table.parked is None else "its next try"
        until_at = render_timestamp(execution.due_ms)
        return [messages.Wait(kind="snooze", until_at=until_at, text=text)]
    return [
        messages.Wait(
            kind=KIND_NAMES[one.kind],
            name=one.name,
            until_at=render_optional(one.until_ms),
            message=one.message,
            child_id=_child_id(_as_shown(caller, table, one)),
            limits=_limits_of(caller, one),
            title=_wait_title(_as_shown(caller, table, one)),
            since_at=render_timestamp(one.created_ms),
            text=_wait_text(_as_shown(caller, table, one)),
        )
        for one in heapq.nsmallest(MAX_WAITS_SHOWN, pending, key=_deadline_ms)
        # This wait is the worker's own: it only starts a slow replay in time for a deadline.
        if not one.name.startswith(RESUME)
    ] or None


def wait_state(execution: Execution) -> messages.WaitState | None:
    """Return how an execution waits, if its state does not say that."""
    table = execution.table
    if table is None or execution.state in TERMINAL:
        return None
    is_scheduled = execution.state is ExecutionState.SCHEDULED
    # A pause does not stop an attempt that has begun, so that one keeps its state.
    if table.pause is not None and (is_scheduled or execution.is_idle):
        return "paused"
    if table.parked is not None and is_scheduled:
        return "parked"
    if table.suspended or (execution.is_idle and pending_calls(execution)):
        return "suspended"
    return None


def _wait_text(wait: Checkpoint) -> str:
    if title := _wait_title(wait):
        return title
    if wait.kind is CheckpointKind.ACQUIRE:
        return f"the limits of {wait.name!r}"
    if KIND_NAMES[wait.kind] == "receive":
        return f"message {wait.message!r}"
    return f"{KIND_NAMES[wait.kind]} {wait.name!r}"


def _wait_title(wait: Checkpoint) -> str:
    if (time := wait.awaited_time) is not None:
        return f"the run of schedule {time.schedule!r} for {time.local}"
    return wait_in_words(wait.name, KIND_NAMES[wait.kind], wait.message)


def cleanup_deadline(execution: Execution) -> str | None:
    """Render the deadline of a clean-up that has not ended."""
    cleanup = None if execution.table is None or execution.finished_ms else execution.table.cleanup
    return None if cleanup is None else render_timestamp(cleanup.deadline_ms)


def pause_of(table: ExecutionTable) -> messages.Paused | None:
    """Render the pause of an execution, if it is paused."""
    if (pause := table.pause) is None:
        return None
    return messages.Paused(render_timestamp(pause.since_ms), pause.reason)


def parked_view(table: ExecutionTable) -> messages.Parked | None:
    """Render why an execution is parked, if it is."""
    if (parked := table.parked) is None:
        return None
    return messages.Parked(
        since_at=render_timestamp(parked.since_ms),
        message=parked.message or "The cluster had no memory for the details. See the worker's log",
        stored=parked.stored,
        new=parked.new,
        difference=parked.difference or None,
    )


def parent_id(caller: Caller, table: ExecutionTable) -> str | None:
    """Return the id of the execution that called this one, if one did."""
    parent = table.parent
    if parent is None or not caller.may_see_relative(table, parent.job):
        return None
    return encode_execution_id(str(parent.job), parent.nominal_ms)


def hides_outcomes(caller: Caller, table: ExecutionTable) -> bool:
    """Return whether a checkpoint belongs to a job that a reader may not see."""
    return any(_as_shown(caller, table, one) is not one for one in table.checkpoints.values())


def _as_shown(caller: Caller, table: ExecutionTable, checkpoint: Checkpoint) -> Checkpoint:
    if checkpoint.name.startswith(LEARNED):  # it has copies from any queue of the worker's key
        return replace(checkpoint, value=b"")
    if checkpoint.awaited is not None and not caller.may_see_awaited(checkpoint.awaited):
        return replace(checkpoint, awaited=None, awaited_time=None, value=b"", error=None)
    if checkpoint.child is None or caller.may_see_relative(table, checkpoint.child[0]):
        return checkpoint
    return replace(checkpoint, child=None, value=b"", error=None)


def _deadline_ms(checkpoint: Checkpoint) -> int:
    return checkpoint.until_ms or durable.FOREVER_MS


def _child_id(checkpoint: Checkpoint) -> str:
    child = checkpoint.child
    awaited = checkpoint.awaited
    if checkpoint.awaited_time is not None and checkpoint.status is CheckpointStatus.PENDING:
        return ""  # that time may have no run yet, or get another
    if awaited is not None and awaited.job:
        child = awaited.job, awaited.nominal_ms
    return "" if child is None else encode_execution_id(str(child[0]), child[1])


def _is_in_another_queue(parent: Execution | None, checkpoint: Checkpoint) -> bool:
    # Readers of the parent may lack the child's queue, so the worker must not quote the child's
    # error in the parent's.
    if checkpoint.awaited is not None and parent is not None:
        return checkpoint.awaited.queues[-1] != parent.job.queue
    if checkpoint.child is None or parent is None or parent.table is None:
        return False
    return parent.table.last_queue(checkpoint.child[0]) not in ("", parent.job.queue)


def _child_error(checkpoint: Checkpoint, other_queue: bool = False) -> messages.ChildError | None:
    error = checkpoint.error
    if error is None:
        return None
    return messages.ChildError(
        _CHILD_STATES.get(error.error_type, "dead"),
        error_type=error.error_type,
        message=error.message,
        backtrace=error.backtrace,
        other_queue=other_queue,
    )


def warnings_of(execution: Execution) -> tuple[str, ...]:
    """Return an execution's stored warnings, oldest first, and those that follow from its table.

    One about an unread message therefore disappears if the message is received after all.
    """
    table = execution.table
    if table is None:
        return ()
    stored = table.warnings
    is_late = table.cleanup is not None and execution.finished_ms >= table.cleanup.deadline_ms
    if is_late and execution.cleans_up and messages.CLEANUP_CHECKPOINT not in table.checkpoints:
        stored = (*stored, _SLOW_REPLAY)
    if not table.unread:
        return stored
    unread = _listed(table.unread_names)
    if execution.state is ExecutionState.SUCCEEDED:
        return (*stored, f"the task ended without receiving the message {unread}")
    if execution.state in TERMINAL:
        remedy = "replay it" if execution.state is ExecutionState.DEAD else "send it to another job"
        return (*stored, f"the job ended before it received the message {unread}: {remedy}")
    calls = (name for name in table.waiting_for if not name.startswith("$"))  # not a worker's own
    awaited = (table.checkpoints[name].message for name in calls)
    if names := _listed(dict.fromkeys(name for name in awaited if name and name[0] != "$")):
        warning = (
            f"nothing receives the message {unread} yet, because the task waits for {names}; if"
            " that is the same message under another name, send it again with this name"
        )
        return (*stored, warning)
    return stored


def _listed(names: Iterable[str]) -> str:
    first = list(islice(names, _NAMES_SHOWN + 1))
    more = " and others" if len(first) > _NAMES_SHOWN else ""
    return ", ".join(map(repr, first[:_NAMES_SHOWN])) + more
