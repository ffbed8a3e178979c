"""Views of executions and their attempts."""

from __future__ import annotations

from typing import Any, Literal

import msgspec

from timeball.client.messages.base import Answer, ExecutionStateName


class AttemptView(Answer, frozen=True):
    """One attempt: a lease of an execution to a worker, and its outcome."""

    number: int
    worker: str
    token: int
    outcome: Literal[
        "open", "succeeded", "failed", "lease_expired", "timed_out", "released", "cancelled"
    ]
    claimed_at: str
    started_at: str | None
    finished_at: str | None
    error_type: str
    message: str
    backtrace: str = ""
    progress: Any = None
    """The latest progress that the worker reported; None if it reported none."""
    output: str = ""
    """The end of what the attempt printed or logged. Only the latest five outputs are kept."""


class ExecutionView(Answer, frozen=True):
    """One run of a job, with its attempts. The state `retry` means waiting for another attempt."""

    execution_id: str
    job_id: str
    queue: str
    state: ExecutionStateName
    reason: str
    origin: Literal["timetable", "trigger", "backfill"] | None
    """What created this execution of a recurring job."""
    nominal_at: str
    due_at: str
    due: bool
    finished_at: str | None
    attempts_used: int
    max_attempts: int
    cancel_requested: bool
    result: Any
    attempts: list[AttemptView]
    expires_at: str | None = None
    """No attempt starts at or after this time."""
    task: str = ""
    """The name of the job's task; empty if it has none."""
    workflow_id: str | None = None
    """The workflow of which this execution is a step, while that workflow is retained."""
    step: str | None = None


class HistoryStatus(Answer, frozen=True, kw_only=True):
    """Whether a response is based on the node's whole history.

    "incomplete": the node missed part of it, and may be copying that from a peer. "degraded": its
    archive is slow, full or damaged. "off": it has no archive and responds from memory alone.
    """

    state: Literal["complete", "incomplete", "degraded", "off"]
    detail: str = ""
    """What is missing and why, as a sentence for the user; empty if the history is complete."""


class ExecutionList(Answer, frozen=True, omit_defaults=True):
    """One page of executions, newest first."""

    executions: list[ExecutionView]
    cursor: str | None
    applied_index: int
    warnings: list[str] = msgspec.field(default_factory=list)
    """Input that was accepted but probably does not mean what was intended."""
    history: HistoryStatus | None = None
    """Set if the list includes the archive."""
