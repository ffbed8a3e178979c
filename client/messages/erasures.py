"""The requests and responses that erase finished jobs (decision 0054)."""

from typing import Annotated, Final, Literal

from msgspec import Meta

from timeball.client.messages.base import Answer, EndedStateName, Request
from timeball.client.messages.bulk import BulkFilter

MAX_ERASED_IDS: Final = 250
"""In one request."""


class EraseFilter(BulkFilter, frozen=True, kw_only=True, omit_defaults=True):
    """The filter of a bulk action, for finished jobs. It also matches sensitive arguments."""

    state: EndedStateName | None = None  # type: ignore[assignment]


class PreviewErase(Request, frozen=True, kw_only=True, omit_defaults=True):
    """Body of `POST /v1/erasures/preview`."""

    filter: EraseFilter
    cursor: str | None = None


class NotErased(Answer, frozen=True, kw_only=True):
    """Something that an erase leaves, although it has or may have the values."""

    id: str
    kind: Literal["job", "schedule", "workflow"]
    state: str
    name: str = ""
    """The name of the task, the schedule or the workflow."""


class ErasePage(Answer, frozen=True, kw_only=True):
    """One part of what an erase applies to. An id may appear again in a later part."""

    # With this order, a new preview still finds the rest after an interrupted erase.
    ids: list[str]
    """Of executions, workflows and ended schedules. Erase them in this order."""
    unfinished: list[NotErased]
    uncertain: list[NotErased]
    # Nodes make no outgoing calls, so the client deletes these from the object store.
    stored_values: list[str]
    """The SHA-256 of each value in an object store that they refer to."""
    incomplete: str | None
    """Why the search may have missed some matches."""
    cursor: str | None
    progress: str | None = None
    """How far the search has come, if it has a `cursor`."""


# It has ids and no filter, because a filter is personal data and must not reach the log.
class EraseRecords(Request, frozen=True):
    """Body of `POST /v1/erasures`: ids from a preview."""

    ids: Annotated[
        list[Annotated[str, Meta(max_length=40)]], Meta(min_length=1, max_length=MAX_ERASED_IDS)
    ]


class RecordsErased(Answer, frozen=True, kw_only=True):
    """All ids are erased now, except for those in `kept`."""

    kept: list[str]
    """They, or what they belong to, have not finished."""
    applied_index: int


class Erasure(Answer, frozen=True, kw_only=True):
    """What `erase_jobs` has erased, or would erase in a dry run, and what remains."""

    erased: list[str]
    """The ids of executions, workflows and ended schedules."""
    unfinished: list[NotErased]
    """These keep their values, and those of their steps, parents and children. Erase again when
    they have ended. A run that has only read an erased job is named once: erase it by its id."""
    uncertain: list[NotErased]
    """These stay, and may have the values: later steps of a workflow, and what has the value under
    another name, in another case, or where the filter cannot read it. Erase them by id."""
    stored_values: int
    """How many values were deleted from the object store."""
    warnings: list[str]
    """Why the search was incomplete, or values remain in an outbox or the object store."""
