"""The endpoint that counts dead letters by queue, task and error type."""

from __future__ import annotations

from msgspec.structs import replace

from timeball.client import messages
from timeball.cluster.api.archive.dead_pages import archive_filter, archive_has, some_left_memory
from timeball.cluster.api.archive.filters import DEAD_FILTERS, parse_dead_filter
from timeball.cluster.api.archive.lookups import history_status
from timeball.cluster.api.archive.memory import in_chunks
from timeball.cluster.api.auth import permissions
from timeball.cluster.api.call import Call
from timeball.cluster.api.encoding.ids import encode_execution_id
from timeball.cluster.api.encoding.timestamps import render_timestamp
from timeball.cluster.api.handler import HandlerResult
from timeball.cluster.api.pagination import parse_limit
from timeball.cluster.api.parameters import LIMIT
from timeball.cluster.api.query import query_warnings
from timeball.cluster.api.spec import Endpoints, Reply
from timeball.cluster.archive.interface import ArchiveUnavailable
from timeball.cluster.archive.queries import DeadGroup, DeadGroups
from timeball.cluster.state.model.records import Execution, ExecutionState
from timeball.cluster.state.queries import DeadFilter
from timeball.cluster.state.schema import feature_levels
from timeball.cluster.state.schema.definitions import AttemptError

endpoints = Endpoints("dead letters")

_Key = tuple[str, str, str]
_TRUNCATED = "only the newest dead letters were counted: filter by queue, task or error type alone"


@endpoints.declare(
    "GET",
    "/v1/dead/groups",
    id="groupDead",
    summary="Count dead letters by queue, task and error type",
    permission=permissions.READ,
    parameters=(*DEAD_FILTERS, LIMIT),
    replies={200: Reply(messages.DeadGroups, "The largest groups, and the total count.")},
)
async def group_dead(call: Call) -> HandlerResult:
    limit = parse_limit(call.query)
    wanted = parse_dead_filter(call)
    call.require_access(wanted.queue)
    await call.wait_until_fresh()
    found, status = await _count(call, wanted, limit)
    if found.truncated:
        status = messages.HistoryStatus(state="incomplete", detail=_TRUNCATED)
    return HandlerResult(
        messages.DeadGroups(
            groups=[_group_view(group) for group in found.groups[:limit]],
            total=found.total,
            history=status,
            applied_index=call.services.applied_index,
            warnings=query_warnings(call.query),
        )
    )


async def _count(
    call: Call, wanted: DeadFilter, limit: int
) -> tuple[DeadGroups, messages.HistoryStatus]:
    """Count in the archive, and also in memory if the archive may lack some of its letters."""
    state, archive = call.services.state, call.services.archive
    archived, problem = DeadGroups([], 0), ""
    if state.level >= feature_levels.ARCHIVED_DEAD_LETTERS:
        try:
            archived = await archive.dead_groups(archive_filter(call, wanted), limit)
            oldest = next(iter(state.dead), None)
            if archive.status().has_all_dead_letters and (
                oldest is None or await archive_has(call, oldest)
            ):
                return archived, history_status(call)
        except ArchiveUnavailable as error:
            problem = str(error)
    groups = await _count_in_memory(call, wanted)
    if not some_left_memory(state):
        return _sorted(groups, 0, truncated=False), messages.HistoryStatus(state="complete")
    # Both hold the newest letters of a group, so the larger count includes the smaller.
    for group in archived.groups:
        key = group.queue, group.task, group.error_type
        if key not in groups or groups[key].count < group.count:
            groups[key] = group
    merged = _sorted(groups, archived.total, truncated=archived.truncated)
    return merged, history_status(call, problem)


def _sorted(groups: dict[_Key, DeadGroup], at_least: int, *, truncated: bool) -> DeadGroups:
    largest_first = sorted(groups.values(), key=lambda one: (-one.count, -one.last_ms))
    total = sum(group.count for group in largest_first)
    return DeadGroups(largest_first, max(total, at_least), truncated)


async def _count_in_memory(call: Call, wanted: DeadFilter) -> dict[_Key, DeadGroup]:
    groups: dict[_Key, DeadGroup] = {}
    async for chunk in in_chunks(call, list(call.services.state.dead)):
        for execution in chunk:
            if execution.state is ExecutionState.DEAD and wanted.admits(execution):
                group = group_of(execution)
                key = group.queue, group.task, group.error_type
                if older := groups.get(key):
                    group = replace(group, count=older.count + 1, first_ms=older.first_ms)
                groups[key] = group
    return groups


def group_of(execution: Execution) -> DeadGroup:
    """Return the group of one dead letter."""
    job, died_ms = execution.job, execution.finished_ms
    error = execution.latest.error or AttemptError()
    return DeadGroup(
        queue=job.queue,
        task=job.options.task,
        error_type=error.error_type,
        count=1,
        first_ms=died_ms,
        last_ms=died_ms,
        latest_job=job.id,
        latest_nominal_ms=execution.nominal_ms,
        latest_message=error.message,
    )


def _group_view(group: DeadGroup) -> messages.DeadGroup:
    return messages.DeadGroup(
        queue=group.queue,
        task=group.task,
        error_type=group.error_type,
        count=group.count,
        first_died_at=render_timestamp(group.first_ms),
        last_died_at=render_timestamp(group.last_ms),
        latest_execution_id=encode_execution_id(str(group.latest_job), group.latest_nominal_ms),
        latest_message=group.latest_message,
    )
