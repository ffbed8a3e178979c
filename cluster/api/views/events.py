"""Renders events as API messages and as Server-Sent Events frames."""

from __future__ import annotations

from typing import Any

import msgspec

from timeball.client import messages
from timeball.cluster.api.encoding.event_names import REMOVALS, STATES, TYPES
from timeball.cluster.api.encoding.ids import encode_execution_id, encode_workflow_id
from timeball.cluster.api.encoding.timestamps import render_timestamp
from timeball.cluster.event_log import LoggedEvent
from timeball.cluster.state.bulk.steps import AUDITED_AS
from timeball.cluster.state.model.events import EventKind

EVENT_STREAM = "text/event-stream"
_WITHOUT_EXECUTION = frozenset(
    {EventKind.JOB_COALESCED, EventKind.JOB_SKIPPED, EventKind.JOB_MISSED}
)
_encode = msgspec.json.Encoder().encode


def frame_event(event: LoggedEvent) -> bytes:
    """Encode one event as a frame."""
    view = event_view(event)
    return b"id: %b\ndata: %b\n\n" % (view.id.encode(), _encode(view))


def frame_position(index: int) -> bytes:
    """Encode a frame without an event. A client that reconnects resumes after `index`."""
    return b"id: %d\n\n" % index


def event_view(event: LoggedEvent) -> messages.Event:
    """Render an event."""
    what, state, queue, job, nominal_ms, token, number, other_ms, who, why = event.happening
    head: dict[str, Any] = {
        "id": f"{event.entry}-{event.place}",
        "type": TYPES[what],
        "at": render_timestamp(event.log_time_ms),
        "queue": queue,
        "job_id": str(job),
        "reason": why,
        "task": event.task,
    }
    if what == EventKind.ADMIN_ACTION:
        action, _, target = why.partition(" ")
        summary = ""
        if action == AUDITED_AS:
            target, _, summary = target.partition(" ")
        head |= {"job_id": "", "reason": summary}
        return messages.Event(
            **head, key_name=who, action=action, target=target, count=number or None
        )
    if what >= EventKind.WORKFLOW_CREATED:
        head |= {"job_id": str(job or ""), "workflow_id": encode_workflow_id(token)}
        if what < EventKind.WORKFLOW_STEP_RELEASED:
            return messages.Event(**head, name=who, count=number)
        execution_id = encode_execution_id(str(job), nominal_ms) if job else None
        step_state = messages.STEP_STATES[state] if what == EventKind.WORKFLOW_STEP_ENDED else None
        return messages.Event(**head, execution_id=execution_id, step=who, step_state=step_state)
    if what < EventKind.JOB_CREATED:
        return messages.Event(
            **head,
            execution_id=encode_execution_id(str(job), nominal_ms),
            state=None if what in REMOVALS else STATES[state],
            due_at=render_timestamp(other_ms),
            attempt=number or None,
            token=token or None,
            worker=who if what == EventKind.LEASED else "",
            error_type=who if what == EventKind.FAILED else "",
        )
    if what in _WITHOUT_EXECUTION:
        return messages.Event(
            **head,
            name=who,
            count=number,
            first_nominal_at=render_timestamp(other_ms),
            last_nominal_at=render_timestamp(nominal_ms),
        )
    return messages.Event(**head, name=who, version=number)
