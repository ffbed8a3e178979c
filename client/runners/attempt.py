"""What a command or webhook gets of an attempt, how long it may take, and what its result is."""

from collections.abc import Mapping
from typing import NamedTuple
from urllib.parse import quote

import msgspec

from timeball.client.handlers.context import NonRetryable
from timeball.client.messages import SMALL_VALUE_BYTES, Delivery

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

RUN_FIELDS = ("previous_success_ms",)
"""Passed on for a run of a schedule, or its step, once an earlier run has succeeded."""

STEP_FIELDS = ("workflow_id", "step", "workflow_nominal_ms")
"""Passed on for a workflow's step. The last is missing unless an execution started the workflow."""

IDEMPOTENCY_HEADER = "Idempotency-Key"
"""The conventional header name. The other fields use `Timeball-*` headers."""

_PLAIN = "".join(chr(code) for code in range(0x21, 0x7F) if chr(code) != "%")
REPORT_MS = 1_000
"""Time reserved for the report; at most a tenth of the job's timeout."""
_PART = 5
"""At most 1/_PART of the job's timeout is reserved for stopping and reporting."""
MAX_OUTPUT_BYTES = SMALL_VALUE_BYTES - 256
"""How much output is kept. The remainder of a result's size is for the truncation marker."""


class NotTold(NonRetryable):
    """The execution cannot be passed to a command or webhook, so it is not retried."""


def _values(delivery: Delivery) -> dict[str, str]:
    values = {name: getattr(delivery, name) for name in FIELDS + RUN_FIELDS}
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
    return {name.lower(): name for name in (*own, *map(header_name, FIELDS + RUN_FIELDS))}


class Timeouts(NamedTuple):
    """The attempt is stopped after `run_ms` (None: never) and killed `grace_ms` later."""

    run_ms: int | None
    grace_ms: int


def attempt_timeouts(timeout_ms: int, own_ms: int | None, grace_ms: int) -> Timeouts:
    """Compute the timeouts of one attempt.

    The cluster ends an attempt at the job's `timeout_ms`, counted from the claim, and may then
    deliver the execution to another worker at once. A runner therefore stops earlier, by the time
    it needs to stop it and report why. No two attempts overlap, and the report is accepted.

    `timeout_ms` is the job's limit (0: none) and `own_ms` the runner's (None: none). `grace_ms` is
    the time between asking the attempt to stop and killing it.
    """
    if timeout_ms == 0:
        return Timeouts(own_ms, grace_ms)
    run_ms = timeout_ms - min(grace_ms + REPORT_MS, timeout_ms // _PART)
    if own_ms is not None:
        run_ms = min(own_ms, run_ms)
    over_ms = timeout_ms - min(REPORT_MS, timeout_ms // (2 * _PART))
    return Timeouts(run_ms, min(grace_ms, over_ms - run_ms))


def result_of(output: bytes, dropped: int = 0) -> object:
    """Convert output, of which `dropped` bytes were discarded, into a result.

    JSON becomes its value if it fits. Other output becomes text, with a marker if it was truncated.
    Empty output becomes None.
    """
    if dropped == 0:
        if not output.strip():
            return None
        try:
            value = msgspec.json.decode(output)
            # Every cluster accepts a result of this size. MessagePack can be longer than JSON.
            if len(msgspec.msgpack.encode(value)) <= SMALL_VALUE_BYTES:
                return value
        except msgspec.DecodeError, ValueError, TypeError, OverflowError, RecursionError:
            return _text(output, 0)
    return _text(output, dropped)


def _text(output: bytes, dropped: int) -> str:
    text = output.decode("utf-8", "replace").removesuffix("\n")
    encoded = text.encode()
    # Each invalid byte has become three, so the text may be longer than the output.
    excess = max(0, len(encoded) - MAX_OUTPUT_BYTES)
    # The cut may split a character, whose remaining bytes are dropped.
    kept = encoded[excess:].decode("utf-8", "ignore")
    missing = dropped + excess
    return f"[{missing} bytes left out] {kept}" if missing else kept


def tail_text(output: bytes, characters: int) -> str:
    """Return the last `characters` of the output as text, for a failure message."""
    text = output.decode("utf-8", "replace").strip()
    return text if len(text) <= characters else "…" + text[-(characters - 1) :]
