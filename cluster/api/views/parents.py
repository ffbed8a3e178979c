"""Renders how the parents of a workflow step ended, for its delivery or page by page."""

# Compiled with mypyc.

from typing import Final

from timeball.client import messages
from timeball.cluster.api.encoding.payloads import render_result
from timeball.cluster.http.messages import Format
from timeball.cluster.state.indexes.workflows import shown_error
from timeball.cluster.state.model.workflows import PARENT_FAILED, PARENT_SKIPPED, Subgraph
from timeball.cluster.state.schema.workflows import StepEnd
from timeball.cluster.wire.ids import encode_workflow_id

INLINE_PARENTS: Final = 32
INLINE_BYTES: Final = 8 * 1024
"""A delivery includes the parents only within both limits. Otherwise the worker reads pages."""
_INLINE_BYTES_PER_CLAIM: Final = 1024 * 1024
"""The same for all deliveries of a claim together."""
_STATES: Final = messages.STEP_STATES
_ParentResult: Final = messages.ParentResult
_StepContext: Final = messages.StepContext

type ParentCursor = tuple[int, int, int]
"""Which of a step's parents, then the subgraph number and position of it or of a step below."""


class StepContexts:
    """Renders what a worker needs to know about the steps of one claim."""

    def __init__(self, form: Format, loads_values: bool) -> None:
        self._form: Final = form
        self._loads_values: Final = loads_values
        self._free_bytes = _INLINE_BYTES_PER_CLAIM

    def render(self, subgraph: Subgraph, place: int) -> messages.StepContext:
        parents: list[messages.ParentResult] | None = None
        if subgraph.graph.parent_counts[place] <= INLINE_PARENTS:
            found, rest = parents_page(
                subgraph, place, cursor=None, limit=INLINE_PARENTS, max_bytes=INLINE_BYTES
            )
            size = sum([_size_of(at, position) for at, position in found])
            fits = rest is None and size <= min(INLINE_BYTES, self._free_bytes)
            # A worker that cannot load stored values must not take a reference for the result.
            # Without `parents` it reads pages, and that endpoint refuses it.
            if fits and (self._loads_values or not has_stored_result(found)):
                self._free_bytes -= size
                parents = render_parents(found, self._form)
        workflow = subgraph.workflow
        workflow_id = encode_workflow_id(workflow.id)
        started_by = workflow.started_by
        nominal_ms = None if started_by is None else workflow.scheduled_ms or started_by[1]
        return _StepContext(workflow_id, subgraph.name_of(place), parents, nominal_ms)


def parents_page(
    subgraph: Subgraph, place: int, cursor: ParentCursor | None, limit: int, max_bytes: int
) -> tuple[list[tuple[Subgraph, int]], ParentCursor | None]:
    """Return a page of a released step's parents, and the cursor of the next.

    Each parent is followed by the steps that it added, depth first. A page is never empty unless
    there are no parents. Raises LookupError for a cursor that no page of this step returned.
    """
    after = subgraph.graph.steps[place].after
    if not after:
        # An added step that names no parent has the step that added it as its parent.
        return [] if subgraph.owner is None else [(subgraph.owner, subgraph.owner_place)], None
    which = 0
    at = subgraph
    position = after[0]
    if cursor is not None:
        which = cursor[0]
        at = subgraph.workflow.subgraphs[cursor[1]]
        position = cursor[2]
        # The cursor comes from the client, which may read only the results of this step's parents.
        _require_below(at, position, subgraph, after[which])
    found: list[tuple[Subgraph, int]] = []
    while True:
        max_bytes -= _size_of(at, position)
        if found and (max_bytes < 0 or len(found) == limit):
            return found, (which, at.number, position)
        found.append((at, position))
        added = at.added.get(position)
        if added is not None:
            at = added
            position = 0
            continue
        while at is not subgraph and position + 1 == len(at.states):
            assert at.owner is not None
            position = at.owner_place
            at = at.owner
        if at is not subgraph:
            position += 1
        elif which + 1 < len(after):
            which += 1
            position = after[which]
        else:
            return found, None


def _require_below(at: Subgraph, position: int, subgraph: Subgraph, parent: int) -> None:
    """Raise LookupError unless a step is `parent`, or was added by it, directly or not."""
    if position >= len(at.states):
        raise LookupError(position)
    while at is not subgraph and at.owner is not None:
        position = at.owner_place
        at = at.owner
    if at is not subgraph or position != parent:
        raise LookupError(position)


def _size_of(subgraph: Subgraph, place: int) -> int:
    end = subgraph.ends[place]
    size = len(subgraph.prefix)
    return size if end is None else size + len(end.result) + len(end.error)


def has_stored_result(found: list[tuple[Subgraph, int]]) -> bool:
    """Return whether the result of any of these steps is a reference to the object store."""
    ends = [subgraph.ends[place] for subgraph, place in found]
    # No text and no value from JSON can contain these bytes, so nothing has to be decoded.
    return any(end is not None and messages.ENCODED_REFERENCE in end.result for end in ends)


def render_parents(found: list[tuple[Subgraph, int]], form: Format) -> list[messages.ParentResult]:
    """Render steps as the parents of another."""
    rendered: list[messages.ParentResult] = []
    for subgraph, place in found:
        name = subgraph.name_of(place)
        state = _STATES[subgraph.states[place]]
        end = subgraph.ends[place]
        if end is None:  # a retry has reset it since the step ran
            rendered.append(_ParentResult(name, state))
        else:
            result, types = render_result(end.result, form)
            reason = reason_of(subgraph, end)
            rendered.append(_ParentResult(name, state, result, reason, shown_error(end), types))
    return rendered


def reason_of(subgraph: Subgraph, end: StepEnd) -> str:
    """Return why a step ended, with the full name of the parent if that is the cause."""
    reason = end.reason
    if subgraph.prefix and reason.startswith((PARENT_FAILED, PARENT_SKIPPED)):
        return reason.replace(":", f":{subgraph.prefix}", 1)
    return reason
