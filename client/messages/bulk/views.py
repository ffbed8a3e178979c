"""Responses that show bulk actions and their previews."""

from __future__ import annotations

from typing import Any, Literal

from timeball.client.messages.base import Answer
from timeball.client.messages.bulk.requests import BulkKind

BulkState = Literal["running", "finished", "stopped", "failed"]


class LeftAlone(Answer, frozen=True):
    """How many matches a bulk action leaves unchanged for one reason. `detail` explains it."""

    reason: str
    count: int
    detail: str


class BulkCounts(Answer, frozen=True, kw_only=True):
    """Each match is counted in `changed` or in `left_alone`.

    `asked_to_stop` is the part of `changed` that is running or cleans up: it may still succeed.
    """

    matched: int
    changed: int
    asked_to_stop: int
    left_alone: list[LeftAlone]


class BulkPreview(BulkCounts, frozen=True, kw_only=True):
    """What a bulk action would do now, given enough room. With a `cursor`, only a part of it."""

    cursor: str | None = None


class BulkAction(BulkCounts, frozen=True, kw_only=True):
    """A bulk action, with its counts so far.

    `detail` says what it waits for, who stopped it or why it failed. `key_name` is the API key that
    started it, and `expected` the number of matches in that client's preview.
    """

    bulk_id: str
    action: BulkKind
    filter: dict[str, Any]
    to_queue: str | None
    state: BulkState
    detail: str
    key_name: str | None
    started_at: str
    finished_at: str | None
    expected: int | None
    force: bool = False


class BulkActionList(Answer, frozen=True, kw_only=True):
    """The bulk actions that the cluster remembers, newest first."""

    actions: list[BulkAction]
    applied_index: int
