"""The running job, for the logs and exceptions that must reach its durable run."""

from typing import Protocol, cast

from timeball.client.api.running_job import RunningJob, calling_job
from timeball.client.durable.base.interface import Durable


class DurableJob(RunningJob, Protocol):
    """What these use of an `ExecutionContext`."""

    durable: Durable | None

    def start_durable(self) -> Durable: ...


def durable_job() -> DurableJob:
    """Return the calling job. Only code that runs for one may ask."""
    return cast(DurableJob, calling_job())
