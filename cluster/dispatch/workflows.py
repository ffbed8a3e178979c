"""Proposes what workflows need from the leader: starts of scheduled runs, and further entries."""

import asyncio
from collections.abc import Callable, Sequence

from timeball.cluster.dispatch.interfaces import Context
from timeball.cluster.dispatch.proposal_batcher import ProposalBatcher
from timeball.cluster.state.model.records import Execution, ExecutionState
from timeball.cluster.state.schema.operations import ContinueWorkflows, StartWorkflowRuns

_BYTES_PER_WEIGHT = 256


class WorkflowDriver:
    """Keeps entries coming while workflows, cancelled parents or endings have work left.

    It proposes one `ContinueWorkflows` at a time, for one leader term.
    """

    def __init__(self, context: Context) -> None:
        self._context = context
        self._proposed = False
        self._closed = False

    def check(self) -> None:
        """Propose an entry if there is work and none is on its way."""
        state = self._context.state
        # The state does a bounded part of this work at the end of each entry. On an idle cluster,
        # no further entry would come.
        if state.workflows.busy or state.durable.abandoned or state.owed_reactions:
            self.request_entry()

    def request_entry(self) -> None:
        """Propose an entry, unless one is on its way."""
        if not (self._proposed or self._closed):
            self._proposed = True
            self._context.commit.propose(ContinueWorkflows()).add_done_callback(self._on_result)

    def close(self) -> None:
        """Stop at the end of the term."""
        self._closed = True

    def _on_result(self, result: asyncio.Future[object]) -> None:
        if result.exception() is None:
            self._check_again()
        elif not self._closed:
            self._context.instruments.proposal_failed("workflows", 1)
            # `_proposed` stays set until then, so that other entries cause no earlier retry.
            self._context.timers.call_later(self._context.settings.retry_ms, self._check_again)

    def _check_again(self) -> None:
        self._proposed = False
        self.check()


class RunStarter:
    """Starts a workflow for each due occurrence of a job that has steps.

    That takes the place of a worker's claim. The state machine ignores a repeated start.
    """

    def __init__(
        self, context: Context, *, reschedule: Callable[[Sequence[Execution]], None]
    ) -> None:
        """`reschedule` receives the occurrences that are still scheduled after their entry."""
        self._reschedule = reschedule
        self._proposed: set[Execution] = set()
        self._starts: ProposalBatcher[Execution] = ProposalBatcher(
            "workflows", context,
            build=lambda executions: StartWorkflowRuns(
                [(execution.job.id, execution.nominal_ms) for execution in executions]
            ),
            wanted=self._is_wanted, settled=self._settled, weigh=_weight,
        )  # fmt: skip

    def due(self, execution: Execution) -> None:
        """Start an occurrence that is due and that no rule holds back."""
        # The scheduler calls this each time that it places the occurrence.
        if execution not in self._proposed:
            self._proposed.add(execution)
            self._starts.put(execution)

    def close(self) -> None:
        """Stop at the end of the term."""
        self._starts.close()
        self._proposed.clear()

    def _is_wanted(self, execution: Execution) -> bool:
        """The batcher forgets an item that is not wanted, and retries one that is."""
        if execution.state is not ExecutionState.SCHEDULED:
            self._proposed.discard(execution)
        return execution in self._proposed

    def _settled(self, executions: Sequence[Execution], _results: Sequence[object]) -> None:
        self._proposed.difference_update(executions)
        # The scheduler keeps no place for a proposed occurrence, so nothing else would try it
        # again.
        if left := [one for one in executions if one.state is ExecutionState.SCHEDULED]:
            self._reschedule(left)


def _weight(execution: Execution) -> int:
    """Cover the ids of a graph and a workflow, and the work of building the graph."""
    workflow = execution.job.options.workflow
    assert workflow is not None
    return 2 + workflow.step_count + len(workflow.steps) // _BYTES_PER_WEIGHT
