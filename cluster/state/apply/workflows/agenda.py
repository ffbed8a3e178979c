"""Works through the agendas of workflows, a bounded amount at the end of each entry.

The budget grows with the entry, so a completion normally releases its children in its own entry.
What does not fit stays in the replicated state, and the leader writes entries until it is done.
Workflows take turns, so a large one does not delay a small one. Nothing here recurses: a step that
ends adds a task.

Each kind of task is a function that takes the items already done and a budget. It puts the task
back at the head of the agenda if the budget ends first, and returns the rest of the budget.

Within a workflow, tasks run strictly in order. A retry's pass over the steps therefore sees no step
close, and needs no lock or version.
"""

# Compiled with mypyc.

from typing import Final

from timeball.cluster.state.apply.workflows import scheduled, steps
from timeball.cluster.state.apply.workflows.lifecycle import end_workflow, trim_workflows
from timeball.cluster.state.model.workflows import (
    ACTIVE,
    CANCEL,
    DROP,
    NOTIFY,
    RESET,
    SKIPPED,
    START,
    Subgraph,
    Workflow,
)
from timeball.cluster.state.schema import workflows
from timeball.cluster.state.schema.operations import ContinueWorkflows
from timeball.cluster.state.store import Store

_JOB_COST: Final = 10
"""The cost of deciding a step or cancelling its job. Visiting an edge or a step costs 1."""
_TURN: Final = 250


def continue_workflows(_store: Store, _operation: ContinueWorkflows) -> None:
    """Do nothing: the operation exists so that there is an entry to `advance` in."""


def advance(store: Store) -> None:
    """Apply retention, then do this entry's share of the work.

    In this order, a workflow is still intact after the entry in which it ended.
    """
    trim_workflows(store)
    if store.workflows.stopping:
        scheduled.cancel_runs(store)
    busy = store.workflows.busy
    if not busy:
        return
    budget: int = workflows.WORK_PER_ENTRY + workflows.WORK_PER_TOUCHED * len(store.touched)
    # Each released step takes a job id, of which an entry has only a fixed number.
    budget = min(budget, _JOB_COST * store.job_ids_left)
    while busy and budget > 0:
        workflow = busy[next(iter(busy))]
        turn = min(budget, _TURN)
        # A cancel or a retry may take many entries, and must stay within its API key's queues.
        store.scope = workflow.scope
        budget -= turn - _take_turn(store, workflow, turn)
        store.scope = ()
        if workflow.agenda:
            busy.move_to_end(workflow.id)
            continue
        del busy[workflow.id]
        if workflow.dropping:
            store.workflows.remove(workflow)
        elif not workflow.subgraphs[0].open_steps:
            end_workflow(store, workflow)
            if workflow.started_by is not None:
                scheduled.end_run(store, workflow)


def _take_turn(store: Store, workflow: Workflow, budget: int) -> int:
    agenda = workflow.agenda
    while agenda and budget > 0:
        kind, number, place, done = agenda[0]
        subgraph = workflow.subgraphs.get(number)
        # A snapshot in progress must copy the agenda before the task leaves it.
        store.workflows.will_change(workflow, subgraph)
        agenda.popleft()
        assert subgraph is not None, "a subgraph is dropped only while it has no other task"
        if kind == NOTIFY:
            budget = _notify(store, subgraph, place, done, budget)
        elif kind == START:
            budget = _start(store, subgraph, done, budget)
        elif kind == CANCEL:
            budget = _cancel(store, subgraph, done, budget)
        elif kind == RESET:
            budget = _reset(store, subgraph, done, budget)
        else:
            budget = _drop(store, subgraph, done, budget)
        budget -= 1
    return budget


def _postpone(subgraph: Subgraph, kind: int, done: int, place: int = 0) -> None:
    subgraph.workflow.agenda.appendleft((kind, subgraph.number, place, done))


def _start(store: Store, subgraph: Subgraph, done: int, budget: int) -> int:
    roots = subgraph.graph.roots
    for at in range(done, len(roots)):
        if budget <= 0:
            _postpone(subgraph, START, at)
            break
        steps.decide(store, subgraph, roots[at])
        budget -= _JOB_COST
    return budget


def _notify(store: Store, subgraph: Subgraph, place: int, done: int, budget: int) -> int:
    children = subgraph.graph.children[place]
    unmet = subgraph.unmet
    causes = subgraph.causes
    failed = subgraph.has_failed(place)
    skipped = subgraph.states[place] == SKIPPED
    for at in range(done, len(children)):
        if budget <= 0:
            _postpone(subgraph, NOTIFY, at, place)
            return budget
        child = children[at]
        # A cause is a parent's position plus 1: positive if it failed, negative if it was skipped.
        # A failure replaces a skip, because steps for failures must still run.
        if failed and causes[child] <= 0:
            causes[child] = place + 1
        elif skipped and not causes[child]:
            causes[child] = -place - 1
        unmet[child] -= 1
        budget -= 1
        if not unmet[child]:
            steps.decide(store, subgraph, child)
            budget -= _JOB_COST
    subgraph.open[place] = 0
    subgraph.open_steps -= 1
    subgraph.failed = subgraph.failed or failed
    owner = subgraph.owner
    # The step that added this subgraph stays open until now, so that its children wait for it.
    if not subgraph.open_steps and owner is not None:
        subgraph.workflow.agenda.append((NOTIFY, owner.number, subgraph.owner_place, 0))
    return budget


def _cancel(store: Store, subgraph: Subgraph, done: int, budget: int) -> int:
    """Cancel the active steps. A waiting step is cancelled when its parents have ended."""
    for place in range(done, len(subgraph.states)):
        if budget <= 0:
            _postpone(subgraph, CANCEL, place)
            break
        budget -= 1
        if subgraph.states[place] == ACTIVE:
            steps.cancel_step(store, subgraph, place)
            budget -= _JOB_COST
        elif place in subgraph.added:
            # Each call goes to the head of the agenda, so the added steps come before the rest.
            _postpone(subgraph, CANCEL, place + 1)
            _postpone(subgraph.added[place], CANCEL, 0)
            break
    return budget


def _reset(store: Store, subgraph: Subgraph, done: int, budget: int) -> int:
    """Reopen the failed steps and their descendants, parents first.

    No step closes during the pass, because that is a task further back in the agenda.
    """
    subgraph.failed = False
    for place in range(done, len(subgraph.states)):
        if budget <= 0:
            _postpone(subgraph, RESET, place)
            break
        budget -= 1 + subgraph.graph.parent_counts[place]
        unmet = steps.open_parents(subgraph, place)
        added = subgraph.added.get(place)
        if unmet and added is not None:  # it will run again, and add its steps again
            _postpone(subgraph, RESET, place)
            _postpone(added, DROP, 0)
            break
        if unmet or subgraph.has_failed(place):
            subgraph.open[place] = 1
            subgraph.open_steps += 1
            if added is not None:  # it succeeded itself, and waits for its steps again
                _postpone(subgraph, RESET, place + 1)
                _postpone(added, RESET, 0)
                break
            steps.reset_step(store, subgraph, place, unmet)
            budget -= _JOB_COST
    return budget


def _drop(store: Store, subgraph: Subgraph, done: int, budget: int) -> int:
    """Remove a subgraph whose steps have all ended, after the subgraphs that they added."""
    for place in range(done, len(subgraph.states)):
        added = subgraph.added.get(place)
        if budget <= 0 or added is not None:
            _postpone(subgraph, DROP, place)
            if added is not None:
                _postpone(added, DROP, 0)
            return budget
        steps.drop_step(store, subgraph, place)
        budget -= 2
    store.workflows.will_change(subgraph.workflow, subgraph.owner)
    store.workflows.detach(subgraph)
    return budget - len(subgraph.states)
