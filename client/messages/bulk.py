"""Requests that preview and start bulk actions, and the responses that show them."""

from typing import Annotated, Any, Literal

from msgspec import Meta

from timeball.client.messages.base import MAX_INDEX, Answer, Instant, QueueName, Request
from timeball.client.messages.executions import UnfinishedFilterState
from timeball.client.messages.parking import Difference
from timeball.client.messages.tenants import Tenant

# Released clients could not list an action of a further kind. That is one reason why an erase has
# its own messages (decision 0054).
ListedBulkKind = Literal["cancel", "empty", "run_now", "retry", "move"]
ParkedBulkKind = Literal["go_on", "retry_parked"]
BulkKind = Literal[ListedBulkKind, ParkedBulkKind]
"""What a bulk action does. `empty` cancels all waiting executions of one queue."""
BulkFilterState = Literal[UnfinishedFilterState, "dead"]
BulkState = Literal["running", "finished", "stopped", "failed"]


class BulkFilter(Request, frozen=True, kw_only=True, omit_defaults=True):
    """The conditions of a search, and ranges of creation and due times. All of them must match.

    `state` defaults to "dead" for a retry, and otherwise to "unfinished". A time range includes its
    start and excludes its end.
    """

    q: str | None = None
    text: str | None = None
    arg: str | None = None
    queue: QueueName | None = None
    task: str | None = None
    job: str | None = None
    workflow: str | None = None
    state: BulkFilterState | None = None
    tag: str | None = None
    worker: str | None = None
    error_type: str | None = None
    idempotency_key: str | None = None
    partition_key: str | None = None
    concurrency_key: str | None = None
    finished_after: Instant | None = None
    finished_before: Instant | None = None
    created_after: Instant | None = None
    created_before: Instant | None = None
    due_after: Instant | None = None
    due_before: Instant | None = None
    tenant: Tenant | None = None


class BulkSelection(Request, frozen=True, kw_only=True, omit_defaults=True):
    """An action and the executions that it applies to. Only a move has `to_queue`.

    Only a cancel has `force`, which skips or ends clean-ups. `go_on` and `retry_parked` may be
    limited to one `difference`. The last three fields are as in `RetryParked`.
    """

    action: BulkKind
    filter: BulkFilter
    to_queue: QueueName | None = None
    force: bool = False
    difference: Difference | None = None
    from_checkpoint: Annotated[str, Meta(min_length=1, max_length=256)] | None = None
    drop_messages: bool = False
    keep_messages: bool = False


class PreviewBulk(BulkSelection, frozen=True, kw_only=True):
    """Body of `POST /v1/bulk/preview`."""

    cursor: str | None = None


class StartBulk(BulkSelection, frozen=True, kw_only=True):
    """Body of `POST /v1/bulk`. `expected` is the preview's `matched`, to show progress against."""

    expected: Annotated[int, Meta(ge=0, le=MAX_INDEX)] | None = None
    counted_at: Instant | None = None
    """The preview's. Jobs that were submitted later, or for a retry died later, are left out."""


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
    counted_at: str | None = None
    """The cluster's time of this count. Pass that of the first part to the action."""
    progress: str | None = None
    """How far the search of unfinished jobs has come, if it has a `cursor`."""


class BulkAction(BulkCounts, frozen=True, kw_only=True):
    """A bulk action, with its counts so far.

    `detail` says what it waits for, who stopped it or why it failed. `key_name` is the API key that
    started it, and `expected` the number of matches in that client's preview.
    """

    bulk_id: str
    action: ListedBulkKind
    # As a `BulkFilter`, it would make an older client reject a condition that a later release adds.
    filter: dict[str, Any]
    to_queue: str | None
    state: BulkState
    detail: str
    key_name: str | None
    started_at: str
    finished_at: str | None
    expected: int | None
    force: bool = False
    of_parked: ParkedBulkKind | None = None
    """What it does to parked runs. `action` is then "run_now"."""


class BulkActionList(Answer, frozen=True, kw_only=True):
    """The bulk actions that the cluster remembers, newest first."""

    actions: list[BulkAction]
    applied_index: int
