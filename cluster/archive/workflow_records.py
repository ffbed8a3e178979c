"""An ended workflow as the archive stores it: a summary, then its steps in parts.

Payloads are left out, because the row of each step's execution has them. The structs are part of
archive schema 1: add fields only at the end.
"""

# Compiled with mypyc.

from __future__ import annotations

from typing import Any, Final

from timeball.cluster.archive.rebuild import SUMMARY_FIELDS
from timeball.cluster.state.model.workflows import Workflow

_PART_BYTES: Final = 64 * 1024
_STEP_BYTES: Final = 128
_EDGE_BYTES: Final = 4
"""Estimates. A part has at most 512 steps, so one is decoded without stalling the event loop."""


def step_parts(workflow: Workflow) -> list[tuple[list[Any], int]]:
    """Return the steps as lists of `StepRecord` fields, each list with its estimated size."""
    parts: list[tuple[list[Any], int]] = []
    steps: list[Any] = []
    size = 0
    for subgraph in workflow.subgraphs.values():
        owner = subgraph.owner
        head: Any = (subgraph.number, -1 if owner is None else owner.number, subgraph.owner_place)
        for place, step in enumerate(subgraph.graph.steps):
            job, end, after = step.job, subgraph.ends[place], step.after
            task = "" if job.options is None else job.options.task
            state = subgraph.states[place]
            steps.append((step.name, job.queue, task, after, step.when, state, end, head))
            head = None
            size += _STEP_BYTES + _EDGE_BYTES * len(after) + (0 if end is None else len(end.result))
            if size >= _PART_BYTES:
                parts.append((steps, size))
                steps, size = [], 0
    if steps:
        parts.append((steps, size))
    return parts


def summary_fields(workflow: Workflow, parts: int) -> list[Any]:
    """Return the fields of a `SummaryRecord`."""
    return SUMMARY_FIELDS.stored(workflow, sorted(workflow.queues), parts)
