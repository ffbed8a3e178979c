"""Converts a job's `debounce` from a request to the form in the log."""

from __future__ import annotations

from typing import Any

from timeball.client import messages
from timeball.client.errors import InvalidRequest
from timeball.cluster.api.encoding.codec import fingerprint
from timeball.cluster.state.schema import definitions

NO_EXPIRY = "not allowed for a debounced job, because it would drop the submits that the job covers"


def parse_debounce(
    spec: messages.NewJob, payload: Any, called: str, prefix: str
) -> definitions.Debounce:
    """Convert the setting of a job that has one. `called` is the task that the payload calls.

    Raises InvalidRequest, with `prefix` before the field name.
    """
    debounce, task, field = spec.debounce, called or spec.task, f"{prefix}debounce"
    assert debounce is not None
    _check_other_settings(spec, prefix)
    if debounce.delay_ms is None:
        detail = "required: how long after the last submit the job runs"
        raise InvalidRequest.at(f"{field}.delay_ms", detail)
    if debounce.max_wait_ms is not None and debounce.max_wait_ms < debounce.delay_ms:
        detail = f"must be at least delay_ms, {debounce.delay_ms}, got {debounce.max_wait_ms}"
        raise InvalidRequest.at(f"{field}.max_wait_ms", detail)
    paths = debounce.paths
    if not (debounce.key or paths or task):
        raise InvalidRequest.at(f"{field}.key", "required for a job that has no task")
    arguments = payload.get("args", {}) if called else payload
    values = {path: _value_at(arguments, path, bool(called), f"{field}.per") for path in paths}
    digest = fingerprint(task, debounce.key, values)
    max_wait_ms = debounce.max_wait_ms or 0
    return definitions.Debounce(digest, debounce.delay_ms, max_wait_ms, debounce.key, paths)


def _check_other_settings(spec: messages.NewJob, prefix: str) -> None:
    if spec.schedule is not None:
        detail = "not allowed for a debounced job, which runs once, after debounce.delay_ms"
        raise InvalidRequest.at(f"{prefix}schedule", detail)
    if spec.expires_at is not None:
        raise InvalidRequest.at(f"{prefix}expires_at", NO_EXPIRY)
    if spec.expires_after_ms is not None:
        raise InvalidRequest.at(f"{prefix}expires_after_ms", NO_EXPIRY)
    if spec.idempotency is not None and spec.idempotency.until == "job_ends":
        detail = "must be window_ends for a debounced job: its key identifies one submit"
        raise InvalidRequest.at(f"{prefix}idempotency.until", detail)


def _value_at(arguments: Any, path: str, is_call: bool, field: str) -> list[Any]:
    """Return the value in a list, which is empty for an argument that is left at its default."""
    names = path.split(".")
    if is_call and isinstance(arguments, dict) and names[0] not in arguments:
        return []
    value = arguments
    for name in names:
        if not isinstance(value, dict) or name not in value:
            where = "arguments have" if is_call else "payload has"
            raise InvalidRequest.at(field, f"the {where} no field {path!r}")
        value = value[name]
    return [value]
