"""Converts a job's optional settings from a request to the log's `Options`."""

# Compiled with mypyc.

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import msgspec

from timeball.client import messages
from timeball.client.errors import InvalidRequest
from timeball.cluster.api.errors import conflict_at
from timeball.cluster.api.parsing.debounce import NO_EXPIRY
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
    _check_jitter(plan.timetable, after_ms, prefix)
    return definitions.Options(
        spec.concurrency_key,
        as_set(spec.requires),
        as_set(spec.tags),
        expires_ms,
        after_ms,
        cleanup_timeout_ms=spec.cleanup_timeout_ms or 0,
        hold_key=spec.hold_key,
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
    if body.expires_at is None:
        changed["expires_ms"] = 0
    elif body.expires_at is not msgspec.UNSET:
        if job.recurrence is not None:
            raise conflict_at("expires_at", _ONE_RUN)
        first_ms = job.planned_ms if plan is None else plan.first_ms
        changed["expires_ms"] = _parse_expiry(body.expires_at, first_ms, "")
    if job.options.debounce is not None:
        for name, field in (("expires_ms", "expires_at"), ("expires_after_ms", "expires_after_ms")):
            if changed.get(name):
                raise conflict_at(field, NO_EXPIRY)
    timetable = job.timetable if plan is None else plan.timetable
    _check_jitter(timetable, changed.get("expires_after_ms", job.options.expires_after_ms), "")
    return changed


def as_set(tags: Iterable[str]) -> tuple[str, ...]:
    """Return the tags sorted and without duplicates."""
    return tuple(sorted(set(tags)))


def weight_of_options(options: definitions.Options | None) -> int:
    """Return an upper estimate of the options' size in the log, in bytes."""
    if options is None:
        return 0
    texts = (options.concurrency_key, options.task, *options.requires, *options.tags)
    if options.debounce is not None:
        texts = (*texts, options.debounce.key, *options.debounce.per)
    return sum(4 * len(text) + 2 for text in texts)


def _parse_expiry(expires_at: str | int, first_ms: int, prefix: str) -> int:
    expires_ms = parse_timestamp(expires_at, "expires_at", prefix)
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
