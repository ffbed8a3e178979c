"""Renders why the jobs of a queue, or one job, wait, as far as a caller may know."""

from msgspec.structs import replace

from timeball.client.messages import WaitReason
from timeball.cluster.health.diagnosis import Delay, of_record
from timeball.cluster.health.wait_causes import remedy_of
from timeball.cluster.maintenance.log_time import format_duration
from timeball.cluster.services.scope import ScopedCall
from timeball.cluster.state.model.records import Execution
from timeball.cluster.wire.ids import id_of


def reason_view(call: ScopedCall, delay: Delay) -> WaitReason:
    """Render a delay."""
    return WaitReason(
        # The text must not name a limit that the caller's API key was not given.
        text=delay.describe(call.may_use_limit),
        stuck=delay.is_stuck,
        cause=delay.cause.label,
        remedy=remedy_of(delay.cause),
        severity=delay.severity,
        jobs=delay.jobs,
        waited_ms=delay.waited_ms,
    )


def extent_and_remedy(delay: Delay) -> str:
    """Return the sentences that follow the cause in a finding or a notification."""
    extent = f"{delay.jobs:,} waiting, the oldest for" if delay.jobs else "It has lasted"
    if delay.cause.is_intended:
        # The time of a pause is its own age, and not the wait of a job.
        extent = f"{delay.jobs:,} waiting. It has lasted"
    return f"{extent} {format_duration(max(delay.waited_ms, 0))}. {remedy_of(delay.cause)}."


def reason_of_execution(call: ScopedCall, execution: Execution) -> WaitReason | None:
    """Return an execution's own delay, or else the most serious of the jobs that it waits for."""
    diagnosis = call.services.diagnosis()
    if diagnosis is None:  # only the leader has one
        delay = of_record(execution, call.services.now_ms())
        return None if delay is None else reason_view(call, delay)
    # The trace follows only jobs that the caller may see, because the text names the job and its
    # queue.
    if (found := diagnosis.trace(execution, call.may_see)) is None:
        return None
    worst = found[0]
    view = reason_view(call, found[1])
    if worst is execution:
        return view
    other = id_of(worst)
    text = f"It waits for {other} in queue {worst.job.queue}. {view.text}"
    return replace(view, text=text, execution_id=other)
