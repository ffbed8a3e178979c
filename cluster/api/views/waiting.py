"""Explains why a queue's due executions are not running."""

from __future__ import annotations

from itertools import islice

from timeball.client.messages import QueueDetails, WaitReason

_NOTICEABLE_MS = 1_000
"""After a shorter wait, an execution may just be on its way to a worker."""


def wait_reason(queue: QueueDetails, now_ms: int) -> WaitReason | None:
    """Return None if nothing waits, or if only the leader knows."""
    if not queue.ready:
        return None
    if queue.waiting_for_room and queue.state != "paused":
        return WaitReason(describe_shortage(queue), stuck=False)
    if queue.held_back_by:
        return WaitReason(_describe_limit(queue, queue.held_back_by[0]), stuck=False)
    if queue.oldest_due_ms is None or now_ms - queue.oldest_due_ms < _NOTICEABLE_MS:
        return None
    if queue.waiting_for_worker:
        tasks = ", ".join(islice(queue.waiting_for_worker, 3))
        return WaitReason(f"No worker has the task {tasks}", stuck=True)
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
