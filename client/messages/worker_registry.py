"""Messages that describe workers and list them."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from timeball.client.messages.base import Answer, NamedQueue, Request
from timeball.client.messages.options import TaskNames
from timeball.client.messages.worker import Instruction

MAX_SERVED_QUEUES = 1_000
"""Maximum number of queues in the description of a worker."""


class ServedQueue(Request, frozen=True, kw_only=True):
    """One queue of a worker. Without `tasks`, the worker takes any job of the queue."""

    queue: NamedQueue
    tasks: TaskNames = ()
    concurrency: Annotated[int, Meta(ge=1, le=1_000_000)] | None = None


class WorkerDescription(Request, frozen=True, kw_only=True):
    """What a worker reports about itself. `version` is that of its Timeball client."""

    queues: Annotated[list[ServedQueue], Meta(min_length=1, max_length=MAX_SERVED_QUEUES)]
    host: Annotated[str, Meta(max_length=255)] = ""
    version: Annotated[str, Meta(max_length=64)] = ""


class WorkerRegistered(Answer, frozen=True):
    """The response to a description. The worker is listed for `expires_after_ms` from now."""

    expires_after_ms: int


class WorkerRemoved(Answer, frozen=True):
    """The response to a worker that signs off. `removed` is false if it was not listed."""

    removed: bool


class RunningExecution(Answer, frozen=True, kw_only=True):
    """An execution that a worker holds. `started_at` is null until the worker reports a start."""

    execution_id: str
    queue: str
    task: str
    attempt: int
    claimed_at: str
    started_at: str | None


class WorkerView(Answer, frozen=True, kw_only=True):
    """A worker that the leader has heard from recently, or that holds a lease.

    `host`, `version` and `concurrency` are known only if the worker describes itself.
    """

    name: str
    host: str
    version: str
    queues: list[str]
    tasks: list[str]
    """The tasks that it names in any of its queues."""
    concurrency: int | None
    running: int
    """The number of executions that it holds, including prefetched ones."""
    executions: list[RunningExecution]
    """The ten of them that it claimed first."""
    last_seen_at: str
    instruction: Instruction | None


class WorkerList(Answer, frozen=True):
    """One page of workers, sorted by name. `cursor` selects the next page."""

    workers: list[WorkerView]
    cursor: str | None
