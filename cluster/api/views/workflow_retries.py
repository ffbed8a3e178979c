"""Predicts what the retry of a workflow runs, as `state.apply.workflows.agenda` reopens it."""

from typing import Final

from timeball.client import messages
from timeball.cluster.history.letter_records import resuming_steps
from timeball.cluster.services.scope import ScopedCall
from timeball.cluster.state.model.workflows import SUCCEEDED, Subgraph, Workflow, WorkflowState

_NAMES_SHOWN: Final = 50
_KINDS: Final = ("repeated", "restarted", "retried", "unstarted")


async def retry_preview(call: ScopedCall, workflow: Workflow) -> messages.RetryPreview:
    """Sort the steps that a retry would reopen by what it means for them."""
    retries = workflow.retries
    resuming = await resuming_steps(call, workflow)
    names: dict[str, list[str]] = {kind: [] for kind in _KINDS}
    # Each comes with whether the step that added it runs again, and so adds all its steps again.
    subgraphs = [(workflow.subgraphs[0], False)] if workflow.subgraphs else []
    while subgraphs:
        subgraph, is_replaced = subgraphs.pop()
        reopened: set[int] = set()
        for place, step in enumerate(subgraph.graph.steps):
            await call.services.time_slice.begin()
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
                kind = _kind(subgraph, place, set() if has_new_input else resuming)
                names[kind].append(subgraph.name_of(place))
    steps = {kind: messages.StepNames(len(of), of[:_NAMES_SHOWN]) for kind, of in names.items()}
    return messages.RetryPreview(retries=retries, **steps)


def _kind(subgraph: Subgraph, place: int, resuming: set[int]) -> str:
    if subgraph.states[place] == SUCCEEDED:
        return "repeated"
    end = subgraph.ends[place]
    if end is None or not end.job:
        return "unstarted"
    return "retried" if end.job in resuming else "restarted"
