"""Messages that list what needs an operator's attention."""

from __future__ import annotations

from typing import Literal

from timeball.client.messages.base import Answer

Severity = Literal["critical", "warning", "info"]


class Finding(Answer, frozen=True):
    """One thing that needs attention. Its texts are plain, and may contain users' names."""

    severity: Severity
    title: str
    detail: str
    subject: str
    """`cluster`, `queues`, `schedules`, `dead` or `executions`. Later releases may add others."""
    id: str | None = None
    """The name of the queue, the job id of the schedule, or the id of the execution."""


class FindingList(Answer, frozen=True):
    """Up to 100 of `total` findings, the most severe first."""

    findings: list[Finding]
    total: int
