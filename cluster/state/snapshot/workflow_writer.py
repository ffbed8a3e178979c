"""Produces the records of the workflow section of a snapshot."""

# Compiled with mypyc.

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from timeball.cluster.state.indexes.workflows import WorkflowsView
from timeball.cluster.state.model.workflows import Subgraph
from timeball.cluster.state.snapshot.workflow_format import (
    WORKFLOW_FIELDS,
    BusyRecord,
    DefinitionRecord,
    DraftRecord,
    EndedRecord,
    GraphRecord,
    StepRecord,
    SubgraphRecord,
    TaskRecord,
    TotalsRecord,
)

_DEFINITION: Final = DefinitionRecord.__struct_config__.tag


def workflow_records(view: WorkflowsView) -> Iterator[object]:
    """Yield every record. Entries may be applied between any two."""
    if any(view.totals):
        yield TotalsRecord(view.totals)
    draft_lengths = {graph_id: length for graph_id, _, length in view.drafts}
    for graph in view.graphs:
        yield GraphRecord(graph.id)
        for step in graph.steps[: draft_lengths.get(graph.id)]:
            yield (_DEFINITION, step.stored())
    for graph_id, since_ms, _ in view.drafts:
        yield DraftRecord(graph_id, since_ms)
    for current in view.workflows:
        workflow = view.read_workflow(current)
        yield WORKFLOW_FIELDS.stored(workflow)
        for subgraph in workflow.subgraphs.values():
            yield from _subgraph_records(view.read_subgraph(subgraph))
        for task in workflow.agenda:
            yield TaskRecord(task)
    for workflow_id in view.busy:
        yield BusyRecord(workflow_id)
    for workflow_id in view.ended:
        yield EndedRecord(workflow_id)


def _subgraph_records(subgraph: Subgraph) -> Iterator[object]:
    yield SubgraphRecord(
        subgraph.number,
        subgraph.graph.id,
        -1 if subgraph.owner is None else subgraph.owner.number,
        subgraph.owner_place,
        subgraph.failed,
        subgraph.result_bytes,
    )
    for place in range(len(subgraph.states)):
        yield StepRecord(
            subgraph.states[place],
            subgraph.open[place],
            subgraph.unmet[place],
            subgraph.causes[place],
            subgraph.jobs[place],
            subgraph.ends[place],
        )
