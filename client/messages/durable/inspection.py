"""The outside of durable tasks: sending messages, ending sleeps, and reading checkpoints."""

from __future__ import annotations

from typing import Annotated, Any

from msgspec import Meta

from timeball.client.messages.base import Answer, Key, NamedQueue, Request
from timeball.client.messages.durable.checkpoints import (
    CheckpointKind,
    CheckpointName,
    CheckpointStatus,
    ChildError,
)

MAX_UNREAD_MESSAGES = 1_000
"""Maximum number of messages that wait for one execution to receive them."""


RANDOM_ID_PREFIX = "random:"
"""Starts a message id that a client has made up, and repeats only in its own retries."""


class NewMessage(Request, frozen=True, kw_only=True, omit_defaults=True):
    """A message to an execution, named by `execution_id` or by its job's `idempotency_key`.

    `queue` is needed for a key whose scope is its queue. An execution accepts each `message_id`
    once, and so do the jobs of one key together. That makes the request safe to repeat.
    """

    execution_id: str | None = None
    idempotency_key: Key | None = None
    queue: NamedQueue | None = None
    name: CheckpointName
    value: Any = None
    message_id: Annotated[str, Meta(min_length=1, max_length=64)] | None = None


class MessageSent(Answer, frozen=True, kw_only=True):
    """A message is stored. `duplicate` means that an earlier request had stored it."""

    execution_id: str
    message_id: str
    duplicate: bool
    applied_index: int


class EndSleep(Request, frozen=True, omit_defaults=True):
    """Ends the sleep with this name. Without one, it ends every pending sleep, or a snooze."""

    name: CheckpointName | None = None


class SleepEnded(Answer, frozen=True, kw_only=True):
    """A sleep was ended, and its execution resumes."""

    execution_id: str
    applied_index: int


class CheckpointView(Answer, frozen=True, kw_only=True):
    """A checkpoint with its times. `value` is as in `Checkpoint`, but without a task's types."""

    name: str
    kind: CheckpointKind
    status: CheckpointStatus
    value: Any = None
    created_at: str
    finished_at: str | None = None
    until_at: str | None = None
    """When a sleep ends or a receive times out."""
    message: str = ""
    """The name of the message that a receive takes."""
    child_id: str = ""
    """The execution id of a call's child."""
    error: ChildError | None = None


class CheckpointList(Answer, frozen=True, kw_only=True):
    """One page of an execution's checkpoints. `total` counts all of them, whatever the filter."""

    checkpoints: list[CheckpointView]
    total: int
    generation: int
    cursor: str | None
    applied_index: int


class MessageView(Answer, frozen=True, kw_only=True):
    """A message that its execution has not received."""

    message_id: str
    name: str
    value: Any = None
    sent_at: str


class MessageList(Answer, frozen=True, kw_only=True):
    """One page of an execution's unread messages, oldest first."""

    messages: list[MessageView]
    total: int
    cursor: str | None
    applied_index: int
