"""Converts notification rules to API responses."""

from __future__ import annotations

from typing import Any

import msgspec
from msgspec.structs import asdict

from timeball.client import messages
from timeball.cluster.api.encoding.ids import encode_execution_id
from timeball.cluster.api.encoding.timestamps import render_optional, render_timestamp
from timeball.cluster.api.notifications.content import latest_error
from timeball.cluster.api.services import Services
from timeball.cluster.api.views.executions import EXECUTION_STATE_NAMES, execution_state
from timeball.cluster.log_time import format_duration
from timeball.cluster.state.apply.notifications.counting import error_type_of
from timeball.cluster.state.model.records import ExecutionState
from timeball.cluster.state.schema import notifications
from timeball.cluster.state.schema.defaults import DEFAULT_POLICY, NO_OPTIONS
from timeball.cluster.state.schema.notifications import Condition, NotificationRule, Sent

LATE_MS = 30_000
"""A notification that waits longer for a worker needs attention."""
_CONDITIONS = {
    notifications.JOB_DIED: "A job dies",
    notifications.WORKFLOW_FAILED: "A workflow fails",
    notifications.SCHEDULE_OVERDUE: "A schedule has had no success for {}",
    notifications.QUEUE_STUCK: "A queue is stuck for {}",
    notifications.CLUSTER_NEAR_LIMIT: "The cluster is near a limit, or a node has a problem",
}


def rule_view(services: Services, rule: NotificationRule) -> messages.NotificationRuleView:
    """Render a rule with its state."""
    definition, incident = rule.definition, rule.incident
    condition, job, options = definition.condition, definition.job, definition.job.options
    fields: dict[str, Any] = asdict(condition) | {"for_ms": condition.for_ms or None}
    since_ms = incident.since_ms if incident else rule.first_ms if rule.count else 0
    return messages.NotificationRuleView(
        name=definition.name,
        condition=messages.NotificationCondition(**fields),
        job=messages.NotificationJob(
            task=(options or NO_OPTIONS).task,
            args=msgspec.msgpack.decode(job.payload),
            queue=job.queue,
            priority=job.priority,
            retry=messages.Retry(**asdict(job.retry or DEFAULT_POLICY)),
            timeout_ms=job.timeout_ms or None,
            requires=(options or NO_OPTIONS).requires,
        ),
        group_ms=definition.group_ms,
        send_cleared=definition.send_cleared,
        include_output=definition.include_output,
        ui_url=definition.ui_url,
        owner=definition.owner,
        description=describe(condition),
        state="firing" if incident or rule.count else "ok",
        since=render_optional(since_ms),
        count=rule.count + (incident.total if incident else 0),
        unreported=rule.count,
        subjects=incident.subjects if incident else (),
        last_notification=_last_delivery(services, rule),
    )


def describe(condition: Condition) -> str:
    """Describe a condition, such as "A job dies (queue billing; task charge)"."""
    filters = [
        f"{field[:-1]} {', '.join(patterns)}"
        for field, patterns in asdict(condition).items()
        if isinstance(patterns, tuple) and patterns
    ]
    text = _CONDITIONS[condition.kind].format(format_duration(condition.for_ms))
    return f"{text} ({'; '.join(filters)})" if filters else text


def _last_delivery(
    services: Services, rule: NotificationRule
) -> messages.NotificationDelivery | None:
    """A later test is shown instead, unless it would hide a notification that is on its way."""
    last, test = rule.last, rule.test
    if test is not None and (last is None or (last.outcome and test.job > last.job)):
        return _delivery(services, rule, test)
    return None if last is None else _delivery(services, rule, last)


def _delivery(
    services: Services, rule: NotificationRule, sent: Sent
) -> messages.NotificationDelivery:
    execution = services.state.execution(sent.job, sent.nominal_ms)
    state, error = EXECUTION_STATE_NAMES[ExecutionState(sent.outcome)], sent.error_type
    if execution is not None:
        state, (message, _) = execution_state(execution), latest_error(execution)
        error = ": ".join(filter(None, (error_type_of(execution), message.partition("\n")[0])))
    waited_ms, problem = services.now_ms() - sent.created_ms, ""
    if state == "dead":
        problem = f"Its job is dead: {error}"
    elif state == "retry":
        problem = f"Its job failed and is being retried: {error}"
    elif state == "scheduled" and waited_ms >= LATE_MS:
        queue = rule.definition.job.queue
        problem = f"It has waited for {format_duration(waited_ms)} for a worker of queue {queue}"
    return messages.NotificationDelivery(
        execution_id=encode_execution_id(str(sent.job), sent.nominal_ms),
        created_at=render_timestamp(sent.created_ms),
        state=state,
        test=sent is rule.test,
        problem=problem,
    )
