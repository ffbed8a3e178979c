"""The endpoint that completes the names of tasks and queues."""

from __future__ import annotations

import heapq
from collections.abc import Collection
from itertools import islice
from typing import Annotated, Final

from msgspec import Meta

from timeball.client import messages
from timeball.cluster.api.archive.filters import parse_text, text_filter
from timeball.cluster.api.archive.lookups import history_status, scope_of
from timeball.cluster.api.auth import permissions
from timeball.cluster.api.call import Call
from timeball.cluster.api.handler import HandlerResult
from timeball.cluster.api.parameters import QUEUE
from timeball.cluster.api.query import parse_number, parse_queue_filter
from timeball.cluster.api.spec import Endpoints, Parameter, Reply
from timeball.cluster.archive.interface import ArchiveUnavailable

endpoints = Endpoints("history")

_MAX_NAMES: Final = 100
_DEFAULT_NAMES: Final = 10
_MAX_SCANNED: Final = 20_000
"""Queues, and tasks, that one request examines in memory."""
_TEXT: Final = text_filter(
    "text", 0, messages.MAX_TASK_NAME, "Part of a name, in any case. Default: every name."
)


@endpoints.declare(
    "GET",
    "/v1/history/names",
    id="completeNames",
    summary="Complete the name of a task or queue",
    permission=permissions.READ,
    parameters=(
        _TEXT,
        QUEUE,
        Parameter(
            "limit",
            Annotated[int, Meta(ge=1, le=_MAX_NAMES)],
            "Maximum number of tasks, and of queues.",
            default=_DEFAULT_NAMES,
        ),
    ),
    replies={200: Reply(messages.Names, "The names that contain the text.")},
)
async def complete_names(call: Call) -> HandlerResult:
    """Merge the names in memory with those in the statistics of the latest days."""
    text = (parse_text(call.query, _TEXT) or "").lower()
    queue = parse_queue_filter(call.query)
    limit = parse_number(call.query, "limit", range(1, _MAX_NAMES + 1), _DEFAULT_NAMES)
    call.require_access(queue)
    await call.wait_until_fresh()
    tasks, queues, whole = await _in_memory(call, text, queue)
    problem = ""
    try:
        archived = await call.services.archive.names(text, queue, scope_of(call))
    except ArchiveUnavailable as error:
        problem = str(error)
    else:
        tasks.update(archived.tasks)
        queues.update(archived.queues)
    return HandlerResult(
        messages.Names(
            tasks=_best(tasks, text, limit),
            queues=_best(queues, text, limit),
            truncated=not whole or max(len(tasks), len(queues)) > limit,
            history=history_status(call, problem),
            applied_index=call.services.applied_index,
        )
    )


async def _in_memory(call: Call, text: str, queue: str | None) -> tuple[set[str], set[str], bool]:
    """Return the matching tasks and queues, and whether all were examined."""
    state, time_slice = call.services.state, call.services.time_slice
    names = [queue] if queue else call.queue_names("", _MAX_SCANNED, state.queue_names)
    tasks: set[str] = set()
    queues: set[str] = set()
    room = _MAX_SCANNED
    await time_slice.begin()
    for name in names:
        counts = state.queues.get(name)
        if text in name.lower() and (counts is not None or queue is None):
            queues.add(name)
        if counts is not None:
            tasks.update([task for task in islice(counts.tasks, room) if text in task.lower()])
            room = max(0, room - len(counts.tasks))
        if time_slice.clock() >= time_slice.ends_s:
            await time_slice.yield_now()
    return tasks, queues, room > 0 and len(names) < _MAX_SCANNED


def _best(names: Collection[str], text: str, limit: int) -> list[str]:
    """Sort the names that start with the text before the others."""
    return heapq.nsmallest(limit, names, lambda name: (not name.lower().startswith(text), name))
