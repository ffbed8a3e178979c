"""Messages with which a relay turns the rows of an outbox table into jobs, each exactly once."""

from __future__ import annotations

from typing import Annotated, Literal

from msgspec import Meta

from timeball.client.messages.base import MAX_BATCH, MAX_INDEX, Answer, Problem, Request
from timeball.client.messages.jobs import JobCreated, NewJob
from timeball.client.messages.workflows import NewWorkflow, WorkflowCreated

RowKey = Annotated[str, Meta(min_length=16, max_length=64)]
"""Identifies a row among those of all databases, so it must be random."""


class OutboxRow(Request, frozen=True, omit_defaults=True):
    """One row, with either a job or a workflow."""

    key: RowKey
    job: NewJob | None = None
    workflow: NewWorkflow | None = None


class OutboxRows(Request, frozen=True):
    """Rows to send. `seen_index` is an `applied_index` that was received before they were read."""

    rows: Annotated[list[OutboxRow], Meta(max_length=MAX_BATCH)]
    seen_index: Annotated[int, Meta(ge=0, le=MAX_INDEX)]


class RowResult(Answer, frozen=True, omit_defaults=True):
    """What became of a row. A "stale" one must be read again before it is sent again."""

    status: Literal["accepted", "refused", "stale"]
    job: JobCreated | None = None
    workflow: WorkflowCreated | None = None
    problem: Problem | None = None


class RowsSent(Answer, frozen=True):
    """One result per row, in request order."""

    results: list[RowResult]
    applied_index: int


class RowKeys(Request, frozen=True):
    """The keys of rows that the database has durably marked as sent."""

    keys: Annotated[list[RowKey], Meta(min_length=1, max_length=MAX_BATCH)]


class RowsReleased(Answer, frozen=True):
    """The response to a release."""

    applied_index: int
