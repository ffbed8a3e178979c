"""A queue's settings and counts, and why work waits: for workers, for a limit or for memory."""

from __future__ import annotations

from itertools import islice
from typing import cast

import msgspec

from timeball.client import messages
from timeball.client.errors import InvalidRequest
from timeball.client.messages import QueueDetails, WaitReason
from timeball.cluster.services.node import Services
from timeball.cluster.state.indexes.memory import NEW_WORK_PCT, WARNING_PCT, MemoryAccount
from timeball.cluster.state.model.counts import QueueCounts
from timeball.cluster.state.schema import feature_levels
from timeball.cluster.state.schema.declarations import QueueDeclaration
from timeball.cluster.state.schema.settings import DEFAULT_QUEUE_SETTINGS, QueueSettings, RateLimit

_TASKS_SHOWN = 100

_NOTICEABLE_MS = 1_000
"""After a shorter wait, an execution may just be on its way to a worker."""


def settings_of(services: Services, name: str) -> tuple[QueueSettings, int]:
    """Return a queue's settings and their version, which is 0 for the defaults."""
    configured = services.state.configured.get(name)
    if configured is None:
        return DEFAULT_QUEUE_SETTINGS, 0
    return configured.settings, configured.version


def queue_details(services: Services, name: str) -> QueueDetails:
    """Render a queue with its current settings."""
    return queue_view(services, name, *settings_of(services, name))


def queue_view(
    services: Services, name: str, settings: QueueSettings, version: int
) -> QueueDetails:
    """Render a queue with the given settings."""
    dispatcher = services.dispatcher
    counts = services.state.queues.get(name) or QueueCounts(name)
    serving = services.serving()
    held_back_by = cast("list[messages.HeldBackBy]", dispatcher.held_back_by(name))
    waiting = dispatcher.waiting_for_worker(name).items()
    declared = services.state.declarations.queues.get(name) or QueueDeclaration(name)
    view = QueueDetails(
        name=name,
        state=cast("messages.QueueState", settings.state),
        max_concurrency=settings.max_concurrency or None,
        max_concurrency_per_key=settings.max_concurrency_per_key or None,
        rate_limit=rate_view(settings.rate_limit),
        archive_keep_ms=settings.archive_keep_ms or None,
        archive_max_bytes=settings.archive_max_bytes or None,
        max_pending=settings.max_pending or None,
        max_bytes=settings.max_bytes or None,
        used_bytes=services.state.memory.of_queue(name, counts).size,
        version=version,
        scheduled=counts.scheduled,
        suspended=counts.suspended,
        leased=counts.leased,
        dead=counts.dead,
        ready=dispatcher.ready_depth(name) if serving else None,
        oldest_due_ms=dispatcher.oldest_due_ms(name) if serving else None,
        waiting_claims=dispatcher.waiting_claims(name) if serving else None,
        held_back_by=held_back_by if serving else None,
        waiting_for_worker=dict(islice(waiting, _TASKS_SHOWN)) if serving else None,
        waiting_for_room=dispatcher.waiting_for_room(name),
        declined=dispatcher.declined(name),
        draining_versions=dispatcher.draining_in(name),
        waiting_for_limits=dispatcher.waiting_for_limits(name),
        usable_slots=dispatcher.usable_slots(name) if serving else None,
        declared_by=declared.app if declared.has_limits else None,
        overridden=declared.overridden_in(settings),
        applied_index=services.applied_index,
    )
    return msgspec.structs.replace(view, wait_reason=wait_reason(view, services.now_ms()))


def stored_rate(limit: messages.RateLimit, level: int) -> RateLimit:
    """Return a rate limit as the state stores it at a feature level."""
    default_burst = 0 if level >= feature_levels.RATE_WINDOWS else limit.executions
    return RateLimit(limit.executions, limit.per_ms, limit.burst or default_burst)


def queue_rate(limit: messages.RateLimit, level: int) -> RateLimit:
    """Like `stored_rate`, for a queue, which allows less than a named limit."""
    for field in ("executions", "burst"):
        if (getattr(limit, field) or 0) > messages.MAX_QUEUE_RATE:
            detail = f"expected at most {messages.MAX_QUEUE_RATE} for a queue"
            raise InvalidRequest.at(f"rate_limit.{field}", detail)
    return stored_rate(limit, level)


def rate_view(rate: RateLimit | None) -> messages.RateLimit | None:
    """Render a rate limit in the form that requests use."""
    if rate is None:
        return None
    burst = rate.burst or None
    return messages.RateLimit(executions=rate.executions, per_ms=rate.per_ms, burst=burst)


def wait_reason(queue: QueueDetails, now_ms: int) -> WaitReason | None:
    """Return None if nothing waits, or if only the leader knows."""
    if not queue.ready:
        return None
    if queue.waiting_for_room and queue.state != "paused":
        return WaitReason(describe_shortage(queue), stuck=False)
    if queue.held_back_by:
        return WaitReason(_describe_limit(queue, queue.held_back_by[0]), stuck=False)
    has_free_worker = queue.waiting_claims and not (queue.waiting_for_worker or queue.declined)
    if queue.waiting_for_limits >= (1 if has_free_worker else queue.ready):
        text = f"Named limits stop {queue.waiting_for_limits:,} of its due jobs"
        return WaitReason(text, stuck=False)
    if queue.oldest_due_ms is None or now_ms - queue.oldest_due_ms < _NOTICEABLE_MS:
        return None
    if queue.waiting_for_worker:
        tasks = ", ".join(islice(queue.waiting_for_worker, 3))
        if queue.draining_versions:
            tasks += f" (those of {', '.join(queue.draining_versions)} are draining)"
        return WaitReason(f"No worker has the task {tasks}", stuck=True)
    if queue.declined:
        count, message = sum(queue.declined.values()), next(iter(queue.declined))
        jobs = "1 job" if count == 1 else f"{count:,} jobs"
        return WaitReason(f"No worker understands the arguments of {jobs} ({message})", stuck=True)
    if queue.waiting_claims:
        text = "The idle workers do not match, or an earlier run must end first"
        return WaitReason(text, stuck=False)
    if queue.leased:
        return WaitReason("All workers are busy", stuck=False)
    return WaitReason("No worker is claiming", stuck=True)


def describe_shortage(queue: QueueDetails) -> str:
    """Name the limit that a queue with executions that wait for room has reached."""
    limit, remedy = "its share of the memory budget", "give the nodes more memory"
    if queue.max_bytes and 2 * (queue.used_bytes or 0) >= queue.max_bytes:
        limit, remedy = f"its quota of {queue.max_bytes:,} bytes", "raise the quota"
    return (
        f"Its work fills {limit}, so {queue.waiting_for_room:,} executions wait for others to end."
        f" To speed that up, {remedy} or cancel executions"
    )


def _describe_limit(queue: QueueDetails, limit: str) -> str:
    if limit == "max_concurrency":
        return f"At its limit of {queue.max_concurrency} running"
    if limit == "max_concurrency_per_key":
        return f"At its limit of {queue.max_concurrency_per_key} running per key"
    return "The queue is paused" if limit == "paused" else "At its rate limit"


def memory_warning(memory: MemoryAccount) -> str | None:
    """Return a warning if the state takes much of its budget."""
    used_pct = memory.used * 100 // memory.limit
    if used_pct < WARNING_PCT:
        return None
    node = f" (node {memory.budget.node} has the least)" if memory.budget.node else ""
    return (
        f"the state takes {used_pct} % of its memory budget, and new work gets 429 from"
        f" {NEW_WORK_PCT} % at the latest: let jobs finish, cancel them, or add memory{node}"
    )
