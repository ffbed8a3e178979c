"""Messages that search finished executions, group dead letters and report statistics."""

from __future__ import annotations

from typing import Any, Literal

import msgspec

from timeball.client.messages.base import Answer
from timeball.client.messages.executions import ExecutionView, HistoryStatus

SearchState = Literal[
    "finished",
    "succeeded",
    "dead",
    "cancelled",
    "skipped",
    "unfinished",
    "scheduled",
    "retry",
    "leased",
    "running",
]
"""A state to search for. "finished" and "unfinished" each stand for the four that follow them."""
StatisticsGroup = Literal["queue", "task"]
"""What statistics can be split by."""


class FoundExecution(ExecutionView, frozen=True, kw_only=True):
    """An execution, with the parts of its job's definition that it ran with."""

    payload: Any = None
    tags: tuple[str, ...] = ()
    idempotency_key: str | None = None
    job_name: str | None = None
    """The name of a recurring job, if it has one."""


class SearchPage(Answer, frozen=True, kw_only=True):
    """One page of a search. It may be short or empty and still have a `cursor`."""

    executions: list[FoundExecution]
    cursor: str | None
    history: HistoryStatus
    applied_index: int
    warnings: list[str] = msgspec.field(default_factory=list)
    """Input that was accepted but probably does not mean what was intended."""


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


class Percentiles(Answer, frozen=True):
    """A distribution in milliseconds, estimated from a histogram."""

    p50: float
    p95: float
    p99: float
    max: float


class StatisticsBucket(Answer, frozen=True, kw_only=True):
    """What happened in one interval. An execution counts in the interval in which it ended."""

    start_at: str
    succeeded: int = 0
    dead: int = 0
    cancelled: int = 0
    skipped: int = 0
    replayed: int = 0
    """Dead letters that were run again. Each has counted as dead, and counts again when it ends."""
    failed_attempts: int = 0
    fire_lag_ms: Percentiles | None = None
    """From the due time to the lease; None if nothing ran."""
    duration_ms: Percentiles | None = None
    """From the start of an attempt to its end; None if nothing ran."""
    scheduled: int | None = None
    """The most executions that were waiting, due or not; None if unknown, as it is for a task."""
    leased: int | None = None
    """The most executions that workers held; None if unknown, as it is for a task."""


class StatisticsSeries(Answer, frozen=True, kw_only=True):
    """The statistics of one queue, one task, or everything that matches."""

    name: str | None
    """The queue or task if `group_by` was given ("" for jobs without a task); otherwise None."""
    total: StatisticsBucket
    """The whole range as one bucket."""
    buckets: list[StatisticsBucket]
    """One bucket per step, oldest first, including empty ones."""


class Statistics(Answer, frozen=True, kw_only=True):
    """Statistics over time. The range is the requested one, widened to whole steps."""

    start_at: str
    end_at: str
    step_ms: int
    series: list[StatisticsSeries]
    """The busiest first."""
    history: HistoryStatus
    applied_index: int
    warnings: list[str] = msgspec.field(default_factory=list)
    """Input that was accepted but probably does not mean what was intended."""
