"""Checks a job before it is written, while the caller can still handle the error and roll back.

The cluster checks it again. What depends on the cluster's settings or state is found only then.
"""

import os
import re
from typing import Any

import msgspec

from timeball.client import messages
from timeball.client.errors import InvalidRequest, TooLarge
from timeball.client.messages import NewJob, NewWorkflow, ScheduleChange
from timeball.client.messages.validation import explain
from timeball.client.outbox.table import NewRow
from timeball.client.store.objects import HOW_TO_SET, configured_store
from timeball.client.store.references import fields_of, movable_bytes
from timeball.client.transport.encoding import encode

# The margin is for what the relay's request adds around the row.
_MAX_WORKFLOW_BYTES = messages.MAX_BODY_BYTES - 1_024


def job_row(body: bytes) -> NewRow:
    """Return the row for an encoded `NewJob`. Raises `InvalidRequest`."""
    job = _decode(body, NewJob)
    _check(job, "")
    name = job.payload.get("task", "") if isinstance(job.payload, dict) else job.task
    return NewRow(_new_key(), "job", job.queue, _storable(name), body)


def message_row(body: bytes) -> NewRow:
    """Return the row for an encoded `NewMessage` that has a job. Raises `InvalidRequest`."""
    check_size(_decode(body, messages.NewMessage).value, "value")
    return job_row(bytes(fields_of(body)["job"]))._replace(kind="message", body=body)


def workflow_row(body: bytes) -> NewRow:
    """Return the row for an encoded `NewWorkflow`. Raises `InvalidRequest`."""
    steps = fields_of(fields_of(body).get("steps", b"")).values()
    if len(body) - (movable_bytes(steps) if _has_store() else 0) > _MAX_WORKFLOW_BYTES:
        raise TooLarge.at("steps", f"{len(body)} bytes; at most {_MAX_WORKFLOW_BYTES} fit")
    workflow = _decode(body, NewWorkflow)
    if len(workflow.steps) > messages.MAX_STEPS:
        raise TooLarge.at("steps", f"more than {messages.MAX_STEPS:,} steps: split the workflow")
    for name, step in workflow.steps.items():
        _check(step, f"steps.{name}.")
        if step.idempotency_key is not None:
            detail = "not allowed for a step: give the workflow an idempotency key"
            raise InvalidRequest.at(f"steps.{name}.idempotency_key", detail)
    # This column serves only to pause rows and to list them, so it may be cut. The body has the
    # queues.
    queues = ",".join(sorted({step.queue for step in workflow.steps.values()}))
    return NewRow(_new_key(), "workflow", queues[:255], _storable(workflow.name), body)


def schedule_row(change: ScheduleChange) -> NewRow:
    """Return the row for a change, whose `job` may be encoded. Raises `InvalidRequest`."""
    body = encode(change)
    if (job := _decode(body, ScheduleChange).job) is not None:
        _check(NewJob(queue=job.queue, payload=job.payload, retry=job.retry), "")
    return NewRow(_new_key(), "schedule", change.queue, change.name, body)


def _new_key() -> str:
    # The cluster keeps one receipt per key, so it must be unique among the rows of all databases.
    return os.urandom(16).hex()


def _decode[T](body: bytes, kind: type[T]) -> T:
    try:
        return msgspec.msgpack.decode(body, type=kind)
    except msgspec.ValidationError as error:
        raise InvalidRequest.at(*explain(error)) from None


def check_size(payload: Any, field: str) -> None:
    """Raise `TooLarge` for a payload that could not be sent later."""
    # A row holds a large value itself, and the relay moves it to the object store.
    if (size := len(encode(payload))) > messages.MAX_PAYLOAD_BYTES and not _has_store():
        detail = f"has {size} bytes; at most {messages.MAX_PAYLOAD_BYTES} fit"
        raise TooLarge.at(field, f"{detail}; for larger values, {HOW_TO_SET}")
    if size > messages.MAX_STORED_BYTES:
        raise TooLarge.at(field, f"has {size} bytes; at most {messages.MAX_STORED_BYTES} fit")


def _has_store() -> bool:
    return configured_store() is not None


def _check(job: NewJob, prefix: str) -> None:
    check_size(job.payload, f"{prefix}payload")
    retry = job.retry
    rule = job.idempotency
    debounce = job.debounce
    is_timed = job.schedule or job.expires_at or job.expires_after_ms
    # These repeat the node's checks. A row that only the node refuses has already been committed.
    faults = (
        (not re.match(messages.QUEUE_NAME, job.queue), "queue", f"expected {messages.NAME_RULE}"),
        (rule is not None and not job.idempotency_key, "idempotency", "requires `idempotency_key`"),
        (
            rule is not None and rule.window_ms and rule.until == "job_ends",
            "idempotency.window_ms",
            "cannot be combined with until=job_ends; set only one of them",
        ),
        (
            bool(retry.delays_ms) != (retry.backoff == "list"),
            "retry.delays_ms",
            'is needed with backoff "list", and allowed only with it',
        ),
        (
            max(retry.delays_ms or [retry.initial_ms]) > retry.max_ms,
            "retry.max_ms",
            "must be at least the policy's delay; raise `max_delay`, which is an hour by default",
        ),
        (debounce and is_timed, "debounce", "cannot be combined with a schedule or an expiry"),
        (debounce and debounce.delay_ms is None, "debounce.delay_ms", "is required"),
        (
            debounce and 0 < (debounce.max_wait_ms or 0) < (debounce.delay_ms or 0),
            "debounce.max_wait_ms",
            "must be at least delay_ms",
        ),
    )
    for is_faulty, field, detail in faults:
        if is_faulty:
            raise InvalidRequest.at(prefix + field, detail)


def _storable(name: Any) -> str:
    # PostgreSQL's text cannot hold a NUL, and the column has 255 characters.
    return str(name).replace("\0", "")[:255]
