"""Compares a parsed definition with an existing job."""

from __future__ import annotations

import msgspec

from timeball.cluster.state.model.records import Job
from timeball.cluster.state.schema import operations
from timeball.cluster.state.schema.defaults import DEFAULT_POLICY, NO_OPTIONS


def changed_fields(job: Job, new: operations.NewJob) -> list[str]:
    """Return the API names of the fields in which a definition differs from a job's."""
    pairs: dict[str, tuple[object, object]] = {
        "queue": (job.queue, new.queue),
        "schedule": (job.timetable, new.timetable),
        "payload": (job.payload, new.payload),
        "priority": (job.priority, new.priority),
        "partition_key": (job.partition_key, new.partition_key),
        "retry": (job.retry, new.retry or DEFAULT_POLICY),
        "timeout_ms": (job.timeout_ms, new.timeout_ms),
    }
    options = msgspec.structs.asdict(new.options or NO_OPTIONS)
    pairs["steps"] = (job.options.workflow, options.pop("workflow"))
    pairs |= {name: (getattr(job.options, name), value) for name, value in options.items()}
    return [name for name, (before, after) in pairs.items() if before != after]
