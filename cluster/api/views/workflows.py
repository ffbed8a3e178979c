"""Converts workflows and their steps to API responses."""

# Compiled with mypyc.

from collections.abc import Iterator
from itertools import islice
from typing import Any, Final, get_args

from timeball.client import messages
from timeball.client.messages import clip
from timeball.cluster.api.encoding.payloads import render_result
from timeball.cluster.api.views.durable import wait_state
from timeball.cluster.api.views.parents import reason_of
from timeball.cluster.http.messages import Format
from timeball.cluster.state.indexes.workflows import shown_error
from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.model.records import Execution, ExecutionState
from timeball.cluster.state.model.workflows import (
    ACTIVE,
    RUNNING,
    WAITING,
    Subgraph,
    Workflow,
    WorkflowState,
)
from timeball.cluster.wire.ids import encode_execution_id, encode_workflow_id
from timeball.cluster.wire.timestamps import render_optional, render_timestamp

WORKFLOW_STATES: Final[dict[str, WorkflowState]] = {
    state.name.lower(): state for state in WorkflowState
}
_STATES: Final = messages.STEP_STATES
_WHENS: Final[tuple[messages.When, ...]] = get_args(messages.When)
_WAITING_SHOWN: Final = 100
_PARKED_COUNTED: Final = 1_000
_ERROR_CHARS: Final = 200
_PAGE_BYTES: Final = 1024 * 1024
_NAME_BYTES: Final = 32
"""What a page is charged for each name in `after`, besides its prefix."""
_GRAPH_STEPS: Final = 5_000
_GRAPH_EDGES: Final = 50_000
_DIGITS: Final = bytes.maketrans(bytes(range(10)), b"0123456789")

type Step = tuple[Subgraph, int]
type Running = dict[Workflow, list[Step]]


def running_steps(state: StateMachine) -> Running:
    """Return the steps that a worker holds. Tracking them in the state would slow every lease."""
    running: Running = {}
    steps_by_job = state.workflows.steps_by_job
    if state.workflows.running:
        for execution in state.leased.values():
            step = steps_by_job.get(execution.job.id)
            if step is not None:
                running.setdefault(step[0].workflow, []).append(step)
    return running


def running_steps_of(state: StateMachine, workflow: Workflow) -> list[Step]:
    """Return the steps of one workflow that a worker holds."""
    if workflow.step_count < len(state.leased):  # search the smaller collection
        active = _steps_from(workflow, (0, 0), ACTIVE)
        return [step for step in active if step_state(state, step[0], step[1]) == RUNNING]
    return running_steps(state).get(workflow, []) if workflow.counts[ACTIVE] else []


def stopped_steps(state: StateMachine, subgraph: Subgraph, start: int, count: int) -> list[Step]:
    """Return those of `count` steps, from position `start` on, that have a `wait_state`."""
    states = subgraph.states
    return [
        (subgraph, place)
        for place in range(start, min(start + count, len(states)))
        if states[place] == ACTIVE and wait_state(_execution_of(state, subgraph, place))
    ]


def parked_steps(state: StateMachine) -> dict[Workflow, int]:
    """Count the parked steps of each workflow, among the first parked runs of each queue."""
    counts: dict[Workflow, int] = {}
    steps_by_job = state.workflows.steps_by_job
    if state.workflows.running:
        for runs in state.durable.parked.values():
            for execution in islice(runs, _PARKED_COUNTED):
                step = steps_by_job.get(execution.job.id)
                if step is not None and wait_state(execution) == "parked":
                    counts[step[0].workflow] = counts.get(step[0].workflow, 0) + 1
    return counts


def summary_fields(workflow: Workflow, running: int = 0, parked: int = 0) -> dict[str, Any]:
    """Return the fields of a `WorkflowSummary`. `running` of the active steps are leased."""
    # The state counts scheduled and leased steps together, as `ACTIVE`.
    counts = workflow.counts.copy()
    counts[ACTIVE] -= running
    counts[RUNNING] = running
    origin = workflow.started_by
    return {
        "workflow_id": encode_workflow_id(workflow.id),
        "name": workflow.name,
        "state": workflow.state.name.lower(),
        "cancel_requested": workflow.cancel != 0,
        "created_at": render_timestamp(workflow.created_ms),
        "finished_at": render_optional(workflow.finished_ms),
        "retries": workflow.retries,
        "queues": sorted(workflow.queues),
        "step_counts": {_STATES[state]: count for state, count in enumerate(counts) if count},
        "parked_steps": parked,
        "started_by": None if origin is None else encode_execution_id(str(origin[0]), origin[1]),
    }


def steps_page(
    state: StateMachine, workflow: Workflow, start: tuple[int, int], limit: int, wanted: int | None
) -> tuple[list[Step], tuple[int, int] | None]:
    """Return steps from `start` (a subgraph's number and a position), and where to continue.

    `wanted` keeps only the steps in that state.
    """
    found: list[Step] = []
    room = _PAGE_BYTES
    for subgraph, place in _steps_from(workflow, start, ACTIVE if wanted == RUNNING else wanted):
        if wanted in (ACTIVE, RUNNING) and step_state(state, subgraph, place) != wanted:
            continue
        if len(found) == limit or room <= 0:
            return found, (subgraph.number, place)
        found.append((subgraph, place))
        end = subgraph.ends[place]
        room -= (1 + subgraph.graph.parent_counts[place]) * (_NAME_BYTES + len(subgraph.prefix))
        room -= 0 if end is None else len(end.result) + len(end.error)
    return found, None


def _steps_from(workflow: Workflow, start: tuple[int, int], stored: int | None) -> Iterator[Step]:
    for subgraph in workflow.subgraphs.values():
        if subgraph.number >= start[0]:
            states = subgraph.states
            for place in range(start[1] if subgraph.number == start[0] else 0, len(states)):
                if stored is None or states[place] == stored:
                    yield subgraph, place


def _execution_of(state: StateMachine, subgraph: Subgraph, place: int) -> Execution:
    job = state.job(subgraph.jobs[place])
    assert job is not None, "retention never removes an unfinished job"
    assert isinstance(job.executions, Execution)
    return job.executions


def step_state(state: StateMachine, subgraph: Subgraph, place: int) -> int:
    """Return a step's state, which is `RUNNING` if a worker holds it."""
    stored = subgraph.states[place]
    if stored != ACTIVE:
        return stored
    scheduled = _execution_of(state, subgraph, place).state is ExecutionState.SCHEDULED
    return ACTIVE if scheduled else RUNNING


def step_view(
    state: StateMachine, subgraph: Subgraph, place: int, form: Format
) -> messages.StepView:
    """Render one step. `state` is read only for an active one."""
    step = subgraph.graph.steps[place]
    current = step_state(state, subgraph, place)
    after = [subgraph.name_of(parent) for parent in step.after]
    if not after and subgraph.owner is not None:
        # Its parent is the step that added it, whose name is the prefix without the separator.
        after = [subgraph.prefix[:-1]]
    fields: dict[str, Any] = {}
    job_id = nominal_ms = 0
    end = subgraph.ends[place]
    if end is not None:
        job_id = end.job
        nominal_ms = end.nominal_ms
        fields["reason"] = reason_of(subgraph, end)
        fields["error"] = shown_error(end)
        fields["started_at"] = render_optional(end.started_ms)
        fields["finished_at"] = render_timestamp(end.finished_ms)
        # This is MessagePack's nil, so a step without a result omits the field.
        if end.result != b"\xc0":
            fields["result"], fields["result_types"] = render_result(end.result, form)
    elif current == WAITING:
        waited = [after[at] for at, parent in enumerate(step.after) if subgraph.open[parent]]
        fields["waiting_for"] = tuple(waited[:_WAITING_SHOWN])
    else:
        execution = _execution_of(state, subgraph, place)
        job_id = execution.job.id
        nominal_ms = execution.nominal_ms
        waiting = None if current == RUNNING else wait_state(execution)
        if execution.attempts:
            attempt = execution.latest
            fields["started_at"] = render_timestamp(attempt.started_ms or attempt.claimed_ms)
        if waiting is not None:
            fields["reason"] = waiting
        elif execution.attempts and current != RUNNING:
            error = execution.latest.error
            if error is not None:
                text = ": ".join([part for part in (error.error_type, error.message) if part])
                fields["error"] = clip(text, _ERROR_CHARS)
    if job_id:
        fields["job_id"] = str(job_id)
        fields["execution_id"] = encode_execution_id(str(job_id), nominal_ms)
    return messages.StepView(
        state=_STATES[current],
        queue=step.job.queue,
        task="" if step.job.options is None else step.job.options.task,
        when=_WHENS[step.when],
        after=tuple(after),
        **fields,
    )


def graph_fields(
    state: StateMachine, workflow: Workflow, running: list[Step], stopped: list[Step], start: int
) -> dict[str, Any]:
    """Return the fields that a `WorkflowGraph` adds to the summary."""
    offsets: dict[Subgraph, int] = {}
    states = bytearray()
    for subgraph in workflow.subgraphs.values():
        offsets[subgraph] = len(states)
        states += subgraph.states
    for subgraph, place in running:
        states[offsets[subgraph] + place] = RUNNING
    by_wait: dict[str, list[int]] = {"suspended": [], "paused": [], "parked": []}
    for subgraph, place in stopped:
        # They were found in earlier loop iterations, so some may have moved on.
        if subgraph in offsets and states[offsets[subgraph] + place] == ACTIVE:
            execution = _execution_of(state, subgraph, place)
            waiting = wait_state(execution)
            if execution.suspended:
                by_wait["suspended"].append(offsets[subgraph] + place)
            if waiting in ("paused", "parked"):
                by_wait[str(waiting)].append(offsets[subgraph] + place)
    names: list[str] = []
    after: list[list[int]] = []
    added_by: list[int | None] = []
    edges = 0
    size = 0
    for subgraph, place in _steps_from(workflow, _locate(offsets, start), None):
        if len(names) == _GRAPH_STEPS or edges >= _GRAPH_EDGES or size >= _PAGE_BYTES:
            break
        offset = offsets[subgraph]
        owner = subgraph.owner
        adder = None if owner is None else offsets[owner] + subgraph.owner_place
        parents = [offset + parent for parent in subgraph.graph.steps[place].after]
        names.append(subgraph.name_of(place))
        after.append([adder] if adder is not None and not parents else parents)
        added_by.append(adder)
        edges = edges + len(parents)
        size = size + len(names[-1])
    return {
        # New subgraphs are appended, so only a removal shifts positions. This counts removals, and
        # a client reads the shape again when it changes.
        "layout": workflow.subgraphs_made - len(workflow.subgraphs),
        "states": bytes(states).translate(_DIGITS).decode(),
        "start": start,
        "names": names,
        "after": after,
        "added_by": added_by,
        **by_wait,
    }


def _locate(offsets: dict[Subgraph, int], position: int) -> tuple[int, int]:
    """Return the subgraph's number and the position in it, for a position in the workflow."""
    number = first = 0
    for subgraph, offset in offsets.items():
        if offset > position:
            break
        number = subgraph.number
        first = offset
    return number, position - first
