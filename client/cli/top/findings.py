"""Decides what needs attention, the most urgent first."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Literal, NamedTuple

from timeball.client.cli.health import problems
from timeball.client.cli.top.overview import MAX_ROWS, Overview
from timeball.client.messages import QueueDetails, ScheduleView

LONG_WAIT_MS = 30_000
"""A shorter wait is ordinary queueing."""


class Finding(NamedTuple):
    """One line for the reader, and its colour: red is more urgent than yellow."""

    colour: Literal["red", "yellow"]
    text: str


def findings(overview: Overview) -> list[Finding]:
    """List what is wrong with the cluster, its queues and its schedules, and what is unknown."""
    view = overview.cluster
    found = [Finding("red", problem) for problem in problems(view)]
    if view.disk_state in ("low", "full"):
        found.append(Finding("red", f"the disk of node {view.node} is {view.disk_state}"))
    if view.memory_warning:
        found.append(Finding("yellow", view.memory_warning))
    if view.security_warning:
        found.append(Finding("yellow", view.security_warning))
    for queue in overview.queues or ():
        found += _of_queue(queue, overview.time_ms)
    for schedule in overview.schedules or ():
        found += _of_schedule(schedule)
    if (dead := overview.dead_last_hour) and dead.total:
        causes = ", ".join(
            f"{group.task or group.queue}: {group.error_type or 'no error type'} ({group.count:,})"
            for group in dead.groups
        )
        found.append(Finding("yellow", f"dead letters in the last hour: {dead.total:,}; {causes}"))
    if overview.statistics and overview.statistics.history.state in ("incomplete", "degraded"):
        found.append(Finding("yellow", overview.statistics.history.detail))
    for name, rows in (("queues", overview.queues), ("schedules", overview.schedules)):
        if rows and len(rows) == MAX_ROWS:
            found.append(Finding("yellow", f"only the first {MAX_ROWS} {name} were checked"))
    found += [Finding("yellow", f"cannot read {k}: {v}") for k, v in overview.errors.items()]
    return sorted(found, key=lambda finding: finding.colour != "red")


def waited_ms(queue: QueueDetails, now_ms: int) -> int | None:
    """Return how long the oldest due execution of a queue has waited."""
    return None if queue.oldest_due_ms is None else max(now_ms - queue.oldest_due_ms, 0)


def _of_queue(queue: QueueDetails, now_ms: int) -> Iterator[Finding]:
    name, due = f"queue {queue.name}", f"{queue.ready or 0:,} due"
    if queue.state == "paused":
        yield Finding("yellow", f"{name} is paused; {due}")
    elif (waited_ms(queue, now_ms) or 0) < LONG_WAIT_MS:
        return
    elif queue.held_back_by:
        yield Finding("yellow", f"{name} is held back by {', '.join(queue.held_back_by)}; {due}")
    elif queue.waiting_for_worker:
        yield Finding("red", f"{name} waits for a worker of {', '.join(queue.waiting_for_worker)}")
    elif not (queue.leased or queue.waiting_claims):
        yield Finding("red", f"{name} has no worker; {due}")
    else:
        yield Finding("yellow", f"{name} is behind; {due}")


def _of_schedule(schedule: ScheduleView) -> Iterator[Finding]:
    name, status = f"schedule {schedule.name or schedule.job_id}", schedule.job.timetable
    unfinished = ("scheduled", "retry", "leased", "running")
    last = next((each for each in schedule.recent if each.state not in unfinished), None)
    if status and status.parked:
        yield Finding("red", f"{name} has stopped: {status.parked}")
    elif status and status.paused:
        if status.paused.reason == "failure":
            yield Finding("red", f"{name} was paused by a failure")
    elif last and last.state == "dead":
        yield Finding("red", f"{name} failed in its last run")
    elif last and last.fate == "missed":
        yield Finding("yellow", f"{name} missed its last run")
