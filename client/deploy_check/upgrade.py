"""Finds the steps of docs/upgrading.md that a program and its cluster show while 0.25 runs.

These are the changes that no import refuses. Whether one hurts depends on what the code does, so
none is an error. Recent jobs stand for what the callers will go on sending.
"""

from collections.abc import AsyncIterator, Iterator
from contextlib import suppress
from typing import Any, Final, NamedTuple

from timeball.client.api.client import Client
from timeball.client.errors import NotFound
from timeball.client.messages import MAX_BATCH, JobView
from timeball.client.tasks.queues import queue_declarations
from timeball.client.worker.hosting.discovery import Discovered

_PREVIOUS: Final = "0.25."
_ENDED_JOBS: Final = 20
"""How many of each task are read. Each takes a request, because a search shows no keys."""

_ONE_PER_KEY: Final = (
    "jobs with the same concurrency_key run one at a time, and a batch gets one of each key; to "
    "allow more, declare app.queue({queue!r}, max_concurrency_per_key=N) before you upgrade the "
    "nodes, or use partition_key for a key that only takes turns"
)
_DEAD_HOLDS_KEY: Final = (
    "a dead letter with hold_key=True stops the later jobs of its key until it is replayed or "
    "purged; to let them go on, deploy hold_key='until_dead' once the nodes are upgraded"
)


class _KeyUse(NamedTuple):
    """How a task or a job uses concurrency keys."""

    subject: str
    queue: str
    has_key: bool
    holds_if_dead: bool


async def upgrade_steps(client: Client, found: Discovered, *, forced: bool) -> dict[str, list[str]]:
    """Return the tasks that each step concerns. Unless `forced`, none once 0.25 has gone."""
    releases = {(await client.cluster()).version}
    releases |= {each.version async for each in client.workers()}
    if not (forced or any(each.startswith(_PREVIOUS) for each in releases)):
        return {}
    limited = {each.name async for each in client.queues() if each.max_concurrency_per_key}
    for declared in queue_declarations(found.tasks, found.modules, only_used=False).queues:
        if declared.limits.max_concurrency_per_key:
            limited.add(declared.queue)
    uses = set(_uses_in_code(found))
    uses |= {_use_of(job) async for job in _recent_jobs(client, found)}
    steps: dict[str, set[str]] = {}
    for use in sorted(uses):
        if use.has_key and use.queue not in limited:
            steps.setdefault(_ONE_PER_KEY.format(queue=use.queue), set()).add(use.subject)
        if use.holds_if_dead:
            steps.setdefault(_DEAD_HOLDS_KEY, set()).add(use.subject)
    return {text: sorted(subjects) for text, subjects in steps.items()}


def _uses_in_code(found: Discovered) -> Iterator[_KeyUse]:
    for task in found.tasks:
        hold_key = task.declared_options.get("hold_key")
        # A task that holds its key usually gets that key from its callers.
        has_key = bool(hold_key or task.declared_options.get("concurrency_key"))
        yield _KeyUse(task.name, task.queue, has_key, hold_key is True)


def _use_of(job: JobView) -> _KeyUse:
    has_key = bool(job.concurrency_key)
    holds_if_dead = has_key and bool(job.hold_key) and not job.holds_until_dead
    return _KeyUse(job.task or f"jobs of queue {job.queue}", job.queue, has_key, holds_if_dead)


async def _recent_jobs(client: Client, found: Discovered) -> AsyncIterator[JobView]:
    """Yield the schedules, and the newest jobs of each task and of each of their queues."""
    names = {task.name for task in found.tasks}
    async for view in client.schedules(page_size=MAX_BATCH):
        if view.job.task in names:
            yield view.job
    for queue in sorted({task.queue for task in found.tasks}):
        async for job in _newest(client, queue=queue):
            if not job.task:
                yield job
    for name in sorted(names):
        async for job in _newest(client, task=name):
            yield job
        ended = await client.search_page(state="finished", task=name, limit=_ENDED_JOBS)
        for job_id in {each.job_id for each in ended.executions}:
            with suppress(NotFound):
                yield await client.job(job_id)


async def _newest(client: Client, **filters: Any) -> AsyncIterator[JobView]:
    """Read one page, because a queue may have millions of jobs."""
    count = 0
    with suppress(NotFound):  # the queue has never been used
        async for job in client.jobs(page_size=MAX_BATCH, **filters):
            yield job
            count += 1
            if count == MAX_BATCH:
                return
