"""The headers of a task's job: small strings in its payload that describe the call's context.

| names | set by | a task sees them | passed on |
|---|---|---|---|
| `TRACE_HEADERS` | the tracing integrations | no | yes, unless an integration replaces them |
| others that start with `timeball-` | Timeball, for one job | no | no |
| all others | the application | yes | yes |
"""

import re
from collections.abc import Mapping
from typing import Any

import msgspec
from msgspec.structs import replace

from timeball.client.messages import Idempotency, NewJob, clip
from timeball.client.messages.tasks import HEADER_NAME

MAX_HEADERS = 32
MAX_HEADER_BYTES = 4_096
"""Of all names and values that the application sets on one job."""

SENTRY_HEADERS = {"sentry-trace": "timeball-sentry-trace", "baggage": "timeball-sentry-baggage"}
"""Sentry's names, and those in a job. OpenTelemetry has its own `baggage`."""
TRACE_HEADERS = frozenset({"traceparent", "tracestate", "baggage", *SENTRY_HEADERS.values()})

APP_HEADER = "timeball-app"
"""Names the app that enqueues the job. The node moves it from the payload to the job's options."""

ZONES_HEADER = "timeball-zones"
"""The time zones within each argument, as JSON. No stored hash may depend on it."""

DEFAULTS_HEADER = "timeball-defaults"
"""Names those arguments of a keyed call that equal their defaults, with spaces between them."""

_PREFIX = "timeball-"
_NAME = re.compile(HEADER_NAME)
_CALL_KEYS = frozenset({"task", "headers", "types"})


class TaskCall(msgspec.Struct, frozen=True, omit_defaults=True):
    """The first fields of `Envelope`, for the layers below tasks."""

    task: str
    args: dict[str, Any] = {}
    headers: dict[str, str] = {}


def is_reserved(name: str) -> bool:
    """Return whether a header is Timeball's own or carries a trace."""
    return name in TRACE_HEADERS or name.startswith(_PREFIX)


def is_passed_on(name: str) -> bool:
    """Return whether a header describes the call's context rather than the call."""
    return name in TRACE_HEADERS or not name.startswith(_PREFIX)


def is_call(payload: Any) -> bool:
    """Return whether a delivered payload calls a task, by the rule that the cluster uses."""
    return (
        type(payload) is dict
        and type(payload.get("task")) is str
        # A payload of the user's own may have a key "task" too, so that key alone is not enough.
        and ("args" in payload or _CALL_KEYS.issuperset(payload))
    )


def headers_in(payload: Any) -> dict[str, str]:
    """Return all headers of a delivered payload; none unless it calls a task."""
    headers = payload.get("headers") if is_call(payload) else None
    if type(headers) is not dict:
        return {}
    return {name: value for name, value in headers.items() if type(name) is type(value) is str}


def checked_headers(headers: Mapping[str, str], task: str) -> dict[str, str]:
    """Return a copy of an application's headers. Raises TypeError or ValueError."""
    if not isinstance(headers, Mapping):
        raise TypeError(f"{task}: headers must be a dict of strings, got {type(headers).__name__}")
    checked = {}
    size = 0
    for name, value in headers.items():
        if not isinstance(name, str) or not _NAME.fullmatch(name):
            raise ValueError(
                f"{task}: a header's name is 1 to 64 ASCII letters, digits, '_', '.', ':' or '-', "
                f"got {clip(repr(name), 80)}"
            )
        if is_reserved(name):
            raise ValueError(f"{task}: the header {name!r} is reserved; choose another name")
        if not isinstance(value, str):
            raise TypeError(
                f"{task}: the header {name!r} must be a string, got {type(value).__name__}; "
                "convert it with str(), or leave it out"
            )
        try:
            encoded = value.encode()
        except UnicodeError:
            raise ValueError(f"{task}: the header {name!r} is not valid Unicode") from None
        size += len(name) + len(encoded)
        checked[name.encode().decode()] = encoded.decode()  # a subclass of str cannot be sent
    if len(checked) > MAX_HEADERS or size > MAX_HEADER_BYTES:
        raise ValueError(
            f"{task}: {len(checked)} headers of {size} bytes, but a job carries at most "
            f"{MAX_HEADERS} of {MAX_HEADER_BYTES} bytes together; pass data as arguments"
        )
    return checked


def has_context(payload: object) -> bool:
    """Return whether a payload that is about to be sent has headers that a repeat may change."""
    if not isinstance(payload, TaskCall):
        return False
    # The app counts too, because early releases have stored it in the payload, or not at all.
    # So do the zones and the defaults, which releases up to 0.25 have not sent.
    own = (APP_HEADER, ZONES_HEADER, DEFAULTS_HEADER)
    return any(name in own or is_passed_on(name) for name in payload.headers)


def ignoring_headers[Job: NewJob](job: Job) -> Job:
    """Return a job whose idempotency key also matches a repeat with other headers."""
    if getattr(job, "idempotency_key", None) is None or not has_context(job.payload):
        return job
    rule = job.idempotency or Idempotency()
    # A rule of another type is left for the node to refuse, and an explicit choice is kept.
    if not isinstance(rule, Idempotency) or rule.ignore_headers is not msgspec.UNSET:
        return job
    # A repeat usually has another trace, and would otherwise be refused as a different request.
    return replace(job, idempotency=replace(rule, ignore_headers=True))
