"""What a job passes on to the work that it starts: its tenant, priority and partition key.

The new job lists such fields as `derived`. They do not identify its request, so an idempotency key
or the replay of a durable task still recognises it when they change.
"""

import hashlib
from collections.abc import Mapping
from typing import Any

from msgspec.structs import replace

from timeball.client.api.running_job import RunningJob, calling_job
from timeball.client.messages import UNSTATED, NewJob, Recurring, inheritable


def passed_on(running: RunningJob) -> dict[str, Any]:
    """Return an execution's values, without defaults. A batch has those that its jobs share."""
    jobs = (running,) if running in running.batch else running.batch
    values = {}
    for name, default in UNSTATED.items():
        value = getattr(jobs[0].delivery, name)
        if value not in ("", default) and all(getattr(x.delivery, name) == value for x in jobs):
            values[name] = value
    return values


def inherited_values() -> dict[str, Any]:
    """Return what the running job, if there is one, passes on."""
    if (running := calling_job()) is None:
        return {}
    values = passed_on(running)
    key = values.get("partition_key")
    if key and (masker := running.masker()) is not None and masker.is_repeated_in(key):
        # The new job may lack the sensitive argument, and its key would then not be masked.
        values["partition_key"] = hashlib.sha256(key.encode()).hexdigest()
    return values


def with_inherited(options: Mapping[str, Any]) -> Mapping[str, Any]:
    """Add the running job's values to the options of a new one, where these state none."""
    if not (values := inherited_values()):
        return options
    # A schedule runs long after this job, so it inherits neither the priority nor the key.
    if isinstance(options.get("schedule"), Recurring):
        values = {k: v for k, v in values.items() if k == "tenant"}
    return with_derived(options, inheritable(values, options))


def with_derived(options: Mapping[str, Any], values: Mapping[str, Any]) -> Mapping[str, Any]:
    """Add values that the caller has not stated."""
    if not values:
        return options
    return {**options, **values, "derived": (*options.get("derived", ()), *values)}


def inheriting[Job: NewJob](job: Job) -> Job:
    """Like `with_inherited`, for a job that no task has made. A default counts as not stated."""
    if calling_job() is None:
        return job
    stated = {k: getattr(job, k) for k, default in UNSTATED.items() if getattr(job, k) != default}
    others = {"schedule": job.schedule, "hold_key": job.hold_key, "derived": job.derived}
    return replace(job, **with_inherited(stated | others))
