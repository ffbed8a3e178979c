"""Builds the list of workers from the leader's registry and the current leases."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import cast

import msgspec

from timeball.client import messages
from timeball.cluster.api.encoding.ids import encode_execution_id
from timeball.cluster.api.encoding.timestamps import render_optional, render_timestamp
from timeball.cluster.dispatch.worker_registry import Presence
from timeball.cluster.search.arguments import summarize
from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.model.records import Attempt, Execution, payload_of
from timeball.cluster.state.queries import QueuePredicate

EXECUTIONS_SHOWN = 10
_LEASES_PER_STEP = 1_000
_NO_INSTRUCTION = ("", 0)

Held = tuple[Execution, Attempt]


async def leases_by_worker(
    state: StateMachine, visible: QueuePredicate | None
) -> dict[str, list[Held]]:
    """Return the leases that the caller may see, oldest first. Yields to the loop in between."""
    leased = list(state.leased.values())
    found: dict[str, list[Held]] = {}
    for start in range(0, len(leased), _LEASES_PER_STEP):
        if start:
            await asyncio.sleep(0)
        for execution in leased[start : start + _LEASES_PER_STEP]:
            attempt = execution.latest
            if execution.job.options.workflow is not None:
                continue
            if not attempt.finished_ms and (visible is None or visible(execution.job.queue)):
                found.setdefault(attempt.worker, []).append((execution, attempt))
    return found


def worker_view(
    state: StateMachine,
    name: str,
    entries: Sequence[Presence],
    held: Sequence[Held],
    now_ms: int,
    clock_ms: int,
) -> messages.WorkerView:
    """Render a worker that has entries or leases. `clock_ms` is the time of the entries' clock."""
    if entries:
        seen_ms = now_ms - (clock_ms - max(one.seen_ms for one in entries))
    else:
        seen_ms = min(held[-1][1].claimed_ms, now_ms)
    instruction, _ = state.instructions.get(name, _NO_INSTRUCTION)
    queues = {one.queue for one in entries} | {execution.job.queue for execution, _ in held}
    return messages.WorkerView(
        name=name,
        host=next((one.host for one in entries if one.host), ""),
        version=next((one.version for one in entries if one.version), ""),
        queues=sorted(queues),
        tasks=sorted({task for one in entries for task in one.tasks or ()}),
        concurrency=sum(one.concurrency for one in entries) or None,
        running=len(held),
        executions=[_running_view(*one) for one in held[:EXECUTIONS_SHOWN]],
        last_seen_at=render_timestamp(seen_ms),
        instruction=cast("messages.Instruction | None", instruction or None),
        stuck=sum(attempt.error is not None for _, attempt in held),
    )


def _running_view(execution: Execution, attempt: Attempt) -> messages.RunningExecution:
    job = execution.job
    return messages.RunningExecution(
        execution_id=encode_execution_id(str(job.id), execution.nominal_ms),
        queue=job.queue,
        task=job.options.task,
        attempt=attempt.number,
        claimed_at=render_timestamp(attempt.claimed_ms),
        started_at=render_optional(attempt.started_ms),
        stuck=attempt.error is not None,
        progress=msgspec.msgpack.decode(attempt.progress) if attempt.progress else None,
        summary=summarize(payload_of(execution)),
    )
