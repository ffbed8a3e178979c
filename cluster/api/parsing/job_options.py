"""Converts a job's optional settings from a request to the log's `Options`."""

# Compiled with mypyc.

from collections.abc import Collection
from typing import Any

import msgspec

from timeball.client import messages
from timeball.client.errors import Conflict, InvalidRequest
from timeball.cluster.api.encoding.codec import fingerprint
from timeball.cluster.api.parsing.schedules import SchedulePlan
from timeball.cluster.state.model.records import Job
from timeball.cluster.state.schema import definitions
from timeball.cluster.wire.timestamps import parse_timestamp, render_timestamp

_ONE_RUN = (
    "allowed only for a job that runs once; for a recurring job, use `until` to end the schedule"
    " or `expires_after_ms` to limit each run"
)


def parse_options(spec: messages.NewJob, plan: SchedulePlan, prefix: str) -> definitions.Options:
    """Convert the optional settings of a job that has at least one.

    Raises InvalidRequest, with `prefix` before the field name.
    """
    expires_at = spec.expires_at
    expires_ms = 0
    if expires_at is not None:
        if plan.timetable is not None:
            raise InvalidRequest.at(f"{prefix}expires_at", _ONE_RUN)
        expires_ms = _parse_expiry(expires_at, plan.first_ms, prefix)
    after_ms = spec.expires_after_ms or 0
    batch = spec.batch
    _check_jitter(plan.timetable, after_ms, prefix)
    return definitions.Options(
        concurrency_key=spec.concurrency_key,
        requires=as_set(spec.requires),
        tags=as_set(spec.tags),
        expires_ms=expires_ms,
        expires_after_ms=after_ms,
        cleanup_timeout_ms=spec.cleanup_timeout_ms or 0,
        hold_key=spec.hold_key,
        pin=spec.pin,
        batch=None if batch is None else definitions.Batch(batch.size, batch.wait_ms, batch.key),
        deadline_ms=spec.deadline_ms or 0,
    )


def parse_changed_options(
    body: messages.JobUpdate, job: Job, plan: SchedulePlan | None
) -> dict[str, Any]:
    """Return the option fields of a `Change`. `plan` is the new schedule, if there is one.

    Raises InvalidRequest or Conflict, naming the field.
    """
    changed: dict[str, Any] = {}
    if body.requires is not msgspec.UNSET:
        changed["requires"] = as_set(body.requires)
    if body.tags is not msgspec.UNSET:
        changed["tags"] = as_set(body.tags)
    if body.expires_after_ms is not msgspec.UNSET:
        changed["expires_after_ms"] = body.expires_after_ms or 0
    if body.deadline_ms is not msgspec.UNSET:
        changed["deadline_ms"] = body.deadline_ms or 0
    if body.expires_at is None:
        changed["expires_ms"] = 0
    elif body.expires_at is not msgspec.UNSET:
        if job.recurrence is not None:
            raise Conflict.at("expires_at", _ONE_RUN)
        first_ms = job.planned_ms if plan is None else plan.first_ms
        changed["expires_ms"] = _parse_expiry(body.expires_at, first_ms, "")
    if job.options.debounce is not None:
        for name, field in (("expires_ms", "expires_at"), ("expires_after_ms", "expires_after_ms")):
            if changed.get(name):
                raise Conflict.at(field, NO_EXPIRY)
    timetable = job.timetable if plan is None else plan.timetable
    _check_jitter(timetable, changed.get("expires_after_ms", job.options.expires_after_ms), "")
    return changed


def as_set(tags: Collection[str]) -> tuple[str, ...]:
    """Return the tags sorted and without duplicates."""
    # `Options` are compared and hashed as they are stored, so equal sets must be equal tuples.
    return tuple(sorted(set(tags))) if tags else ()


def weight_of_options(options: definitions.Options | None) -> int:
    """Return an upper estimate of the options' size in the log, in bytes."""
    if options is None:
        return 0
    texts = [options.concurrency_key, options.task, options.pin]
    texts.extend(options.requires + options.tags)
    if options.app:
        texts.append(options.app)
    if options.debounce is not None:
        texts += [options.debounce.key, *options.debounce.per]
    if options.batch is not None:
        texts += [options.batch.key, str(options.batch.wait_ms)]
    weight = 0
    for use in options.limits:
        texts += [use.limit, use.key]
        weight += 9  # its cost, as the largest integer
    for text in texts:
        weight += 4 * len(text) + 2  # a character takes up to 4 bytes in UTF-8
    reaction = options.on_end
    return weight if reaction is None else weight + len(msgspec.msgpack.encode(reaction))


def _parse_expiry(expires_at: str | int, first_ms: int, prefix: str) -> int:
    expires_ms = parse_timestamp(expires_at, "expires_at", prefix)
    # Without `first_ms` the due time depends on log time, so only the state can compare it.
    if first_ms and expires_ms <= first_ms:
        raise InvalidRequest.at(
            f"{prefix}expires_at",
            f"must be later than the job's due time, {render_timestamp(first_ms)}",
        )
    return max(expires_ms, 1)  # 0 means "never" in the log


def _check_jitter(timetable: definitions.Timetable | None, after_ms: int, prefix: str) -> None:
    if timetable is not None and 0 < after_ms <= timetable.jitter_ms:
        raise InvalidRequest.at(
            f"{prefix}expires_after_ms",
            f"must exceed the schedule's jitter_ms, {timetable.jitter_ms},"
            " because a run may be due that long after its nominal time",
        )


# --- debouncing ----------------------------------------------------------------------------------

NO_EXPIRY = "not allowed for a debounced job, because it would drop the submits that the job covers"


def parse_debounce(
    spec: messages.NewJob, payload: Any, called: str, tenant: str, prefix: str
) -> definitions.Debounce:
    """Convert the setting of a job that has one. `called` is the task that the payload calls.

    Raises InvalidRequest, with `prefix` before the field name.
    """
    debounce = spec.debounce
    task = called or spec.task
    field = f"{prefix}debounce"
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
    if not (debounce.key or paths or spec.concurrency_key) and arguments:
        # Nothing says which submits replace each other, so only equal ones do.
        values = {"": arguments}
    # The digest identifies the submits that are merged. With the task in it, two tasks that choose
    # the same key stay apart.
    digest = fingerprint(task, debounce.key, values)
    if tenant:  # a merge would drop the submit of one of two tenants
        digest = fingerprint(digest, tenant)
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
