"""Finds jobs and executions that may have left memory.

A record is archived when it finishes, and a read of the archive sees every entry applied before it.
So a record that is missing from memory is in the archive. Memory is checked again after the read,
because a replay moves a dead letter the other way.
"""

from collections.abc import Awaitable, Sequence

from timeball.client import messages
from timeball.client.errors import NotFound, Unavailable
from timeball.cluster.archive.interface import Archived, ArchiveUnavailable
from timeball.cluster.runtime.advice import advice
from timeball.cluster.services.scope import ScopedCall
from timeball.cluster.state.model.records import Execution, Job
from timeball.cluster.state.model.workflows import Workflow
from timeball.cluster.state.schema.operations import NUMBERED_PER_ENTRY
from timeball.cluster.wire.ids import job_id_in


def history_status(call: ScopedCall, problem: str = "", from_ms: int = 0) -> messages.HistoryStatus:
    """Describe the archive for a response that reaches back to `from_ms`.

    `problem` is why this request could not read the archive.
    """
    status = call.services.archive.status()
    if problem and status.state != "off":
        return messages.HistoryStatus(state="degraded", detail=problem)
    # A range that no node has matters only if the request reaches it, and retention would still
    # keep it. The 1 excludes 0, which means that nothing was lost.
    if status.state == "complete" and status.complete_since_ms >= max(
        from_ms, status.kept_since_ms, 1
    ):
        return messages.HistoryStatus(state="incomplete", detail=status.detail)
    return messages.HistoryStatus(state=status.state, detail=status.detail)


_MAX_MOVES = 10
"""How many moves of a schedule a request follows back."""


async def required[T](read: Awaitable[T]) -> T:
    """Await a read that memory cannot replace. If it fails, the client tries another node."""
    try:
        return await read
    except ArchiveUnavailable as error:
        raise Unavailable(f"{error}; {advice().other_node}") from error


def not_found(call: ScopedCall, error: NotFound) -> NotFound | Unavailable:
    """Return the error for a record that is in neither place, given the archive's condition."""
    if call.services.state.is_unloaded:  # since the request began to wait
        return Unavailable(f"this node is installing a snapshot; {advice().other_node}")
    status = call.services.archive.status()
    # A peer may have the record. `Unavailable` sends the client there, and a 404 would be final.
    if status.state == "incomplete" or status.partial:
        return Unavailable(f"{status.detail}; {advice().other_node}")
    if status.state == "degraded" or status.complete_since_ms:
        return NotFound(f"{error.detail}; also, {status.detail}", errors=error.errors)
    return error


def may_be_archived(call: ScopedCall, job_id: int) -> bool:
    """Return whether an entry that this node has applied could have created the job."""
    # An id is made of its entry's index and its position, so a higher one needs no read.
    return 0 < job_id < (call.services.state.applied_index + 1) * NUMBERED_PER_ENTRY


def executions_in(call: ScopedCall, items: Sequence[Archived]) -> list[Execution]:
    """Return archived executions, and remember their workflow steps for `render_execution`."""
    steps = {one.execution.job.id: one.step for one in items if one.step is not None}
    if steps:
        call.archived_steps = (call.archived_steps or {}) | steps
    return [one.execution for one in items]


async def find_execution(call: ScopedCall, job_id: int, nominal_ms: int) -> Execution | None:
    """Return an execution from memory or the archive, unless it is hidden from the caller."""
    services = call.services
    execution = services.state.execution(job_id, nominal_ms)
    if execution is None and may_be_archived(call, job_id):
        archived = await required(services.archive.execution(job_id, nominal_ms))
        execution = services.state.execution(job_id, nominal_ms)
        if execution is None and archived is not None:
            execution = executions_in(call, [archived])[0]
    return execution if execution is not None and call.may_see(execution.job) else None


async def find_job(call: ScopedCall, job_id: int) -> Job | None:
    """Return a job from memory or the archive, unless it is hidden from the caller."""
    state = call.services.state
    job = state.job(job_id)
    if job is None and may_be_archived(call, job_id):
        archived = await required(call.services.archive.job(job_id))
        job = state.job(job_id) or archived
    return job if job is not None and call.may_see(job) else None


async def earlier_jobs(call: ScopedCall, job: Job, time_ms: int) -> list[Job]:
    """Return the jobs from which a schedule has moved since a time, newest first."""
    found: list[Job] = []
    while job.recurrence is not None and time_ms <= job.created_ms and len(found) < _MAX_MOVES:
        earlier = await find_job(call, job.recurrence.moved_from)
        if earlier is None:
            break
        found.append(earlier)
        job = earlier
    return found


async def find_schedule(call: ScopedCall, given: str) -> Job | None:
    """Return the recurring job with this id, or the job of the run with it; else None."""
    try:
        job_id = job_id_in(given)
    except ValueError:
        return None
    job = await find_job(call, job_id)
    return None if job is None or job.timetable is None else job


async def with_archived(
    call: ScopedCall, job: Job, before_ms: int | None, limit: int
) -> tuple[list[Execution], int | None]:
    """Return a job's executions from both places, by descending nominal time below `before_ms`.

    Up to `limit` come from the archive. If it has more, the second value is the nominal time below
    which the list is incomplete. Raises ArchiveUnavailable.
    """
    state = call.services.state
    found = {one.nominal_ms: one for one in state.executions_of(job)}
    horizon_ms = None
    # A one-time job has one execution, so the archive could add nothing to it.
    if job.recurrence is not None or not found:
        page = await call.services.archive.executions_of(job.id, before_ms, limit)
        found |= {one.nominal_ms: one for one in executions_in(call, page.items)}
        found |= {one.nominal_ms: one for one in state.executions_of(state.job(job.id) or job)}
        horizon_ms = page.next_after
    times = sorted((ms for ms in found if before_ms is None or ms < before_ms), reverse=True)
    return [found[nominal_ms] for nominal_ms in times], horizon_ms


def may_see_workflow(call: ScopedCall, workflow: Workflow) -> bool:
    """Return whether the caller's key covers every queue of a workflow."""
    # A workflow's view shows the steps of all its queues.
    return call.scope is None or all(map(call.scope.allows, workflow.queues))
