"""Passes an execution's details to a command (environment variables) or a webhook (headers)."""

from __future__ import annotations

from collections.abc import Mapping
from urllib.parse import quote

import msgspec

from timeball.client.handlers.context import NonRetryable
from timeball.client.messages import Delivery

FIELDS = (
    "execution_id",
    "job_id",
    "queue",
    "token",
    "attempt",
    "max_attempts",
    "nominal_ms",
    "due_ms",
    "timeout_ms",
    "idempotency_key",
)
"""The fields of a `Delivery` that are passed on, in this order."""

STEP_FIELDS = ("workflow_id", "step", "workflow_nominal_ms")
"""Passed on for a workflow's step. The last is missing unless an execution started the workflow."""

IDEMPOTENCY_HEADER = "Idempotency-Key"
"""The conventional header name. The other fields use `Timeball-*` headers."""

_PLAIN = "".join(chr(code) for code in range(0x21, 0x7F) if chr(code) != "%")


class NotTold(NonRetryable):
    """The execution cannot be passed to a command or webhook, so it is not retried."""


def _values(delivery: Delivery) -> dict[str, str]:
    values = {name: getattr(delivery, name) for name in FIELDS}
    if (step := delivery.step) is not None:
        values |= zip(STEP_FIELDS, (step.workflow_id, step.name, step.nominal_ms), strict=True)
    return {name: str(value) for name, value in values.items() if value is not None}


def environment(delivery: Delivery) -> dict[str, str]:
    """Return the fields as environment variables, such as TIMEBALL_EXECUTION_ID."""
    variables = {f"TIMEBALL_{name.upper()}": value for name, value in _values(delivery).items()}
    for name, value in variables.items():
        if "\0" in value:
            raise NotTold(
                f"cannot set {name}: an environment variable cannot contain a NUL character"
            )
    return variables


def headers(delivery: Delivery) -> dict[str, str]:
    """Return the fields as headers, such as Timeball-Execution-Id and Idempotency-Key."""
    return {
        header_name(name): encode_header_value(text) for name, text in _values(delivery).items()
    }


def header_name(field: str) -> str:
    """Return the name of the header that carries a field."""
    if field == "idempotency_key":
        return IDEMPOTENCY_HEADER
    return "Timeball-" + "-".join(word.capitalize() for word in field.split("_"))


def encode_header_value(text: str) -> str:
    """Encode text as a header value, reversibly.

    The percent sign, and anything that is not visible ASCII, becomes percent-encoded UTF-8.
    """
    return quote(text, safe=_PLAIN)


def payload_json(payload: object) -> bytes:
    """Encode the payload as JSON, with bytes as Base64. Raises `NotTold` if that is impossible."""
    try:
        return msgspec.json.encode(payload)
    except (TypeError, ValueError, RecursionError) as error:
        raise NotTold(f"the payload cannot be encoded as JSON: {error}") from error


def reserved_headers() -> Mapping[str, str]:
    """Return the headers that the runner sets itself, keyed by lower-case name."""
    own = ("Content-Type", "Content-Length", "Transfer-Encoding", "Accept-Encoding", "Host")
    return {name.lower(): name for name in (*own, *map(header_name, FIELDS))}
