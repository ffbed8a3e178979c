"""Renders why the jobs of a queue, or one job, wait, as far as a caller may know."""

from __future__ import annotations

from msgspec.structs import replace

from timeball.client.messages import WaitReason
from timeball.cluster.health.diagnosis import Delay
from timeball.cluster.maintenance.log_time import format_duration
from timeball.cluster.services.scope import ScopedCall
from timeball.cluster.state.model.records import Execution
from timeball.cluster.wire.ids import encode_execution_id

_MAX_FOLLOWED = 200
"""The executions that are examined to explain the wait of one."""


def reason_view(call: ScopedCall, delay: Delay) -> WaitReason:
    """Render a delay."""
    return WaitReason(
        text=delay.describe(call.may_use_limit),
        stuck=delay.is_stuck,
        cause=delay.cause.label,
        remedy=delay.cause.remedy,
        severity=delay.severity,
        jobs=delay.jobs,
        waited_ms=delay.waited_ms,
    )


def extent_and_remedy(delay: Delay) -> str:
    """Return the sentences that follow the cause in a finding or a notification."""
    extent = f"{delay.jobs:,} waiting, the oldest for" if delay.jobs else "It has lasted"
    return f"{extent} {format_duration(max(delay.waited_ms, 0))}. {delay.cause.remedy}."


def reason_of_execution(call: ScopedCall, execution: Execution) -> WaitReason | None:
    """Return an execution's own delay, or else the most serious of the jobs that it waits for."""
    if (diagnosis := call.services.diagnosis()) is None:
        return None
    reached, delays = [execution], dict[Execution, Delay]()
    for one in reached:  # which grows
        if (delay := diagnosis.of_execution(one)) is not None:
            delays[one] = delay
        elif room := _MAX_FOLLOWED - len(reached):
            awaited = call.services.state.awaited_by(one)[:room]
            reached += [x for x in awaited if x not in reached and call.may_see(x.job)]
    if not delays:
        return None
    worst = min(delays, key=lambda one: delays[one].rank)
    view = reason_view(call, delays[worst])
    if worst is execution:
        return view
    other = encode_execution_id(str(worst.job.id), worst.nominal_ms)
    return replace(view, text=f"It waits for {other} in queue {worst.job.queue}. {view.text}")
