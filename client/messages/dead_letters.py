"""Messages that group, replay and purge dead letters."""

from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from timeball.client.messages.base import (
    MAX_BATCH,
    MAX_ERROR_TYPE,
    Answer,
    DeadReason,
    Instant,
    Limit,
    NamedQueue,
    Request,
)
from timeball.client.messages.durable import CheckpointName
from timeball.client.messages.executions import HistoryStatus
from timeball.client.messages.options import MAX_TASK_NAME

DeadIds = Annotated[list[str], Meta(min_length=1, max_length=MAX_BATCH)]


class Replay(Request, frozen=True, omit_defaults=True):
    """A request to run dead executions again with a new attempt budget. Their history is kept.

    `from_checkpoint` discards the checkpoint with this name, and all later ones.
    """

    execution_ids: DeadIds
    from_checkpoint: CheckpointName | None = None
    drop_messages: bool = False
    """With `from_checkpoint`: the messages that those checkpoints received do not come again."""
    keep_messages: bool = False
    """With `from_checkpoint`: they come again, although the steps before them run again."""


class Replayed(Answer, frozen=True, omit_defaults=True):
    """The result of replaying one execution.

    "expired": its expiry time has passed. "key_taken": its job had ended, and another job now has
    its idempotency key.
    """

    execution_id: str
    status: Literal["replayed", "expired", "not_dead", "unknown", "key_taken"]
    refusal: str = ""
    """Set with "not_dead" for a step, a run that cannot resume or an unknown `from_checkpoint`."""


class ReplayAnswers(Answer, frozen=True, omit_defaults=True):
    """The results of a replay, in request order."""

    results: list[Replayed]
    warnings: list[str] = msgspec.field(default_factory=list)
    """Names the children that are no longer stored, and so start from the top."""


class Purge(Request, frozen=True):
    """A request to delete dead executions."""

    execution_ids: DeadIds


class Purged(Answer, frozen=True):
    """The result of purging one execution."""

    execution_id: str
    status: Literal["purged", "not_dead", "unknown"]


class PurgeAnswers(Answer, frozen=True):
    """The results of a purge, in request order."""

    results: list[Purged]


class DeadSelection(Request, frozen=True, kw_only=True, omit_defaults=True):
    """Selects the newest `limit` dead letters that match all given filters.

    `error_type` must equal the error type of the last attempt, and `task` the job's task ("" for
    none). `died_after` (inclusive) and `died_before` (exclusive) are ISO 8601 timestamps with an
    offset, or epoch milliseconds. `cursor` continues from a previous response.
    """

    queue: NamedQueue | None = None
    job_id: Annotated[str, Meta(max_length=16)] | None = None
    error_type: Annotated[str, Meta(max_length=MAX_ERROR_TYPE)] | None = None
    reason: DeadReason | None = None
    died_after: Instant | None = None
    died_before: Instant | None = None
    limit: Limit = MAX_BATCH
    cursor: str | None = None
    task: Annotated[str, Meta(max_length=MAX_TASK_NAME)] | None = None


class DeadMoved(Answer, frozen=True, omit_defaults=True):
    """The result for one page of a selection: how many matched, and how many were processed.

    The rest had already left the dead letters, or cannot be replayed: they expired, their job was
    cancelled, or another job now has their idempotency key. `cursor` selects the next page; it is
    null on the last one.
    """

    matched: int
    moved: int
    cursor: str | None
    applied_index: int
    warnings: list[str] = msgspec.field(default_factory=list)
    """Input that was accepted but probably does not mean what was intended."""
    history: HistoryStatus | None = None
    """Set if some dead letters have left memory. Unless it is complete, they were left alone."""
    # Pages go from the newest to the oldest, but the newest payload of a debounce key must run
    # last. So the client replays these after the last page, in reverse.
    deferred: list[str] = msgspec.field(default_factory=list)
    """With `Prefer: debounced=deferred`: the debounced matches, newest first. They stay dead."""


class DeadGroup(Answer, frozen=True, kw_only=True):
    """The dead letters of one queue, task and error type. "" stands for no task or error type."""

    queue: str
    task: str
    error_type: str
    count: int
    first_died_at: str
    last_died_at: str
    latest_execution_id: str
    latest_message: str
    """The error message of the most recent dead letter."""


class DeadGroups(Answer, frozen=True, kw_only=True):
    """The largest groups of the dead letters that match a filter."""

    groups: list[DeadGroup]
    total: int
    """All matching dead letters, including those of groups beyond `limit`."""
    history: HistoryStatus
    applied_index: int
    warnings: list[str] = msgspec.field(default_factory=list)
    """Input that was accepted but probably does not mean what was intended."""
