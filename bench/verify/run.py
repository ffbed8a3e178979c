"""Indexes a finished run: its recorded history and the cluster's final state.

Checkers and metrics read only this. They know the protocol, but not the cluster's internals.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from datetime import datetime
from functools import cached_property

from msgspec.structs import replace

from timeball.bench.verify.history import (
    CancelAcknowledged,
    CreateSent,
    Delivered,
    Event,
    FinalState,
    JobAcknowledged,
    ReportAnswered,
)
from timeball.client.messages import ExecutionView, JobView


def instant_ms(text: str) -> int:
    """Convert an RFC 3339 timestamp to epoch milliseconds; raises ValueError without an offset."""
    instant = datetime.fromisoformat(text)
    if instant.tzinfo is None:
        raise ValueError(f"no offset: {text}")
    return round(instant.timestamp() * 1000)


def grouped[T, K](items: Iterable[T], key: Callable[[T], K]) -> defaultdict[K, list[T]]:
    """Return the items by key, in their order."""
    groups = defaultdict(list)
    for item in items:
        groups[key(item)].append(item)
    return groups


class Run:
    """The history and the final state, with the indexes that checkers share."""

    def __init__(self, events: Sequence[Event], final: FinalState) -> None:
        self.events = events
        self.final = final

    def of[E: Event](self, kind: type[E]) -> list[E]:
        """Return all events of a kind, in order of time."""
        return [event for event in self.events if isinstance(event, kind)]

    @cached_property
    def creations(self) -> dict[str, JobAcknowledged]:
        """Every acknowledged job, by id, with its first response.

        A request may have been sent several times, and any of them may have created the job, so the
        first send time counts.
        """
        # The list is reversed so that the earliest send of a request id is the one that stays.
        first_sent = {sent.request_id: sent.at_us for sent in reversed(self.of(CreateSent))}
        creations: dict[str, JobAcknowledged] = {}
        for ack in self.of(JobAcknowledged):
            # Several requests get the same job if they share an idempotency key.
            first = creations.get(ack.job_id, ack)
            sent_us = min(first.sent_us, ack.sent_us, first_sent.get(ack.request_id, ack.sent_us))
            creations[ack.job_id] = replace(first, sent_us=sent_us)
        return creations

    @cached_property
    def cancels(self) -> dict[str, CancelAcknowledged]:
        """The first acknowledged, effective cancel of each job."""
        cancels: dict[str, CancelAcknowledged] = {}
        for ack in self.of(CancelAcknowledged):
            # "finished" says that the job had already ended, so it need not end up as cancelled.
            if ack.status != "finished":
                cancels.setdefault(ack.job_id, ack)
        return cancels

    @cached_property
    def deliveries(self) -> dict[str, list[Delivered]]:
        """Deliveries of each execution, in the order in which they were received."""
        return dict(grouped(self.of(Delivered), lambda one: one.execution_id))

    @cached_property
    def answers(self) -> dict[str, list[ReportAnswered]]:
        """Responses to the reports on each execution, in order of arrival."""
        return dict(grouped(self.of(ReportAnswered), lambda one: one.execution_id))

    @cached_property
    def jobs(self) -> dict[str, JobView]:
        """The final view of every job."""
        return {job.job_id: job for job in self.final.jobs}

    @cached_property
    def executions(self) -> dict[str, ExecutionView]:
        """The final view of every execution."""
        return {execution.execution_id: execution for execution in self.final.executions}

    @cached_property
    def executions_by_job(self) -> dict[str, list[ExecutionView]]:
        """The final views of each job's executions, as listed."""
        return dict(grouped(self.final.executions, lambda one: one.job_id))
