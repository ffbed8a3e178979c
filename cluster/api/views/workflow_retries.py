"""Predicts what the retry of a workflow runs, as `state.apply.workflows.agenda` reopens it."""

from typing import Final

from timeball.client import messages
from timeball.cluster.services.node import Services
from timeball.cluster.state.apply.durable import overdue
from timeball.cluster.state.model.records import Execution
from timeball.cluster.state.model.workflows import (
    DEAD,
    SUCCEEDED,
    Subgraph,
    Workflow,
    WorkflowState,
)

_NAMES_SHOWN: Final = 50
_KINDS: Final = ("repeated", "restarted", "retried", "unstarted")


async def retry_preview(services: Services, workflow: Workflow) -> messages.RetryPreview:
    """Sort the steps that a retry would reopen by what it means for them."""
    retries = workflow.retries
    names: dict[str, list[str]] = {kind: [] for kind in _KINDS}
    # Each comes with whether the step that added it runs again, and so adds all its steps again.
    subgraphs = [(workflow.subgraphs[0], False)] if workflow.subgraphs else []
    while subgraphs:
        subgraph, is_replaced = subgraphs.pop()
        reopened: set[int] = set()
        for place, step in enumerate(subgraph.graph.steps):
            await services.time_slice.begin()
            if workflow.state is WorkflowState.RUNNING or workflow.retries != retries:
                break  # steps are open, so there is nothing to retry
            has_new_input = is_replaced or not reopened.isdisjoint(step.after)
            if not (has_new_input or subgraph.has_failed(place)):
                continue
            reopened.add(place)
            added = subgraph.added.get(place)
            if added is not None:
                subgraphs.append((added, has_new_input))
            if has_new_input or added is None:  # else only the steps that it added have failed
                kind = _kind(services, subgraph, place, has_new_input)
                names[kind].append(subgraph.name_of(place))
    steps = {kind: messages.StepNames(len(of), of[:_NAMES_SHOWN]) for kind, of in names.items()}
    return messages.RetryPreview(retries=retries, **steps)


def _kind(services: Services, subgraph: Subgraph, place: int, has_new_input: bool) -> str:
    if subgraph.states[place] == SUCCEEDED:
        return "repeated"
    if not subgraph.jobs[place]:
        return "unstarted"
    if has_new_input:
        return "restarted"
    if subgraph.states[place] == DEAD:
        return "retried"
    state = services.state
    job = state.job(subgraph.jobs[place])
    ended = None if job is None else job.executions
    if subgraph.is_overdue(place) and isinstance(ended, Execution):
        resumes = overdue.can_resume(state.level, state.log_time_ms, ended)
        return "retried" if resumes else "restarted"
    return "restarted"
