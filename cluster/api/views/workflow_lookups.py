"""Finds and lists workflows that may have left memory."""

from itertools import islice

from timeball.client import messages
from timeball.cluster.api.calls.call import ApiCall
from timeball.cluster.api.errors.rejections import no_such_workflow
from timeball.cluster.api.views.workflows import Step
from timeball.cluster.archive.interface import ArchiveUnavailable
from timeball.cluster.archive.queries import WorkflowFilter
from timeball.cluster.archive.storage import outlines
from timeball.cluster.history.lookups import (
    history_status,
    may_be_archived,
    may_see_workflow,
    not_found,
    required,
)
from timeball.cluster.state.model.workflows import Workflow
from timeball.cluster.state.queries import MAX_SCANNED
from timeball.cluster.wire.ids import decode_workflow_id

_PAGE_BYTES = 1024 * 1024


async def find_workflow(call: ApiCall, *, with_steps: bool = True) -> Workflow:
    """Return the workflow whose id is in the path. Raises NotFound, also if it is hidden."""
    services = call.services
    text = call.request.parameters["workflow_id"]
    workflow_id = decode_workflow_id(text)
    workflow = services.state.workflows.get(workflow_id)
    if workflow is None and may_be_archived(call, workflow_id):
        # Rebuilding the steps is expensive, so access is checked on the summary first.
        workflow = await required(services.archive.workflow(workflow_id, with_steps=False))
        if with_steps and workflow is not None and may_see_workflow(call, workflow):
            workflow = await required(services.archive.workflow(workflow_id, with_steps=True))
    if workflow is None or not may_see_workflow(call, workflow):
        raise not_found(call, no_such_workflow(text))
    return workflow


async def with_results(
    call: ApiCall, steps: list[Step], rest: tuple[int, int] | None
) -> tuple[list[Step], tuple[int, int] | None]:
    """Read the results of a page of archived steps. Returns those that fit, and the next step."""
    ends = {(subgraph, at): end for subgraph, at in steps if (end := subgraph.ends[at]) is not None}
    if not any(outlines.reference(end.result) for end in ends.values()):
        return steps, rest
    whole = await required(call.services.archive.whole_ends([*ends.values()], _PAGE_BYTES))
    if len(whole) < len(ends):
        cut = steps.index([*ends][len(whole)])
        rest = (steps[cut][0].number, steps[cut][1])
        steps = steps[:cut]
    # Requests share a rebuilt workflow, so the results go into copies.
    copies = {subgraph: subgraph.copy() for subgraph in {subgraph for subgraph, _ in steps}}
    for (subgraph, at), one in zip(ends, whole, strict=False):
        copies[subgraph].ends[at] = one
    return [(copies[subgraph], at) for subgraph, at in steps], rest


async def workflows_page(
    call: ApiCall, wanted: WorkflowFilter, below: int | None, limit: int
) -> tuple[list[Workflow], int | None, messages.HistoryStatus]:
    """List workflows by descending id. Returns the page, and the id at which the next begins."""
    services = call.services
    # Memory comes first: a workflow that leaves it meanwhile is then in both, not in neither.
    found, memory_end = _from_memory(call, wanted, below, limit)
    archive_end = None
    problem = ""
    # The archive has only workflows that have ended.
    if wanted.state != "running":
        try:
            archived, archive_end = await services.archive.workflows(wanted, below, limit)
        except ArchiveUnavailable as error:
            problem = str(error)
        else:
            in_memory = services.state.workflows
            # Memory decides for those that it has: a retry may have made the archived end obsolete.
            gone = {one.id: one for one in archived if in_memory.get(one.id) is None}
            found |= {one.id: one for one in gone.values() if may_see_workflow(call, one)}
    # Both scans are bounded. Below the higher of their ends, the page could miss workflows.
    end = max(memory_end or 0, archive_end or 0)
    ids = sorted((one for one in found if one >= end), reverse=True)
    if len(ids) > limit:
        end = ids[limit - 1]
        ids = ids[:limit]
    return [found[one] for one in ids], end or None, history_status(call, problem)


def _from_memory(
    call: ApiCall, wanted: WorkflowFilter, below: int | None, limit: int
) -> tuple[dict[int, Workflow], int | None]:
    candidates = call.services.state.workflows.newest_first(below)
    found: dict[int, Workflow] = {}
    last = 0
    for workflow in islice(candidates, MAX_SCANNED):
        last = workflow.id
        if (
            (wanted.state is None or workflow.state.name.lower() == wanted.state)
            and (wanted.name is None or workflow.name == wanted.name)
            and (wanted.queue is None or wanted.queue in workflow.queues)
            and (wanted.job is None or (workflow.started_by or (0, 0))[0] == wanted.job)
            and not workflow.dropping
            and may_see_workflow(call, workflow)
        ):
            # Retention may take an ended one apart during the request.
            found[workflow.id] = workflow.copy() if workflow.finished_ms else workflow
            if len(found) == limit:
                break
    return found, None if next(candidates, None) is None else last
