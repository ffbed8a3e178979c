"""Checks that each ending of a mixed job with `on_end` gets one reaction, and that it runs.

The evidence is the events of each entry, and the jobs that it creates.
"""

from collections import Counter
from typing import TYPE_CHECKING, Any

import msgspec

from support.sim.clients.base import MIXED_QUEUES, REACTIONS
from timeball.client import Ending
from timeball.cluster.state.machine import ApplyResult, StateMachine
from timeball.cluster.state.model.events import EventKind
from timeball.cluster.state.model.records import Execution, ExecutionState
from timeball.cluster.state.model.transitions import TERMINAL

if TYPE_CHECKING:
    from support.sim.checks.mixed import MixedChecker

_MOVES = ("SUCCEEDED", "FAILED", "EXPIRED", "RELEASED", "CANCELLED", "SKIPPED")
Ended = tuple[str, str]
"""The id of an execution, or of the workflow of a step that got no job, and its state."""


class ReactionsChecker:
    """Compares the endings with the reactions whenever the state owes none."""

    def __init__(self, jobs: MixedChecker) -> None:
        self._jobs, self._violated = jobs, jobs.around.violated
        self._balance: Counter[Ended] = Counter()
        """The endings less the reactions."""
        self._unsure: Counter[Ended] = Counter()
        self._had_option: dict[int, bool] = {}
        self._created: set[int] = set()

    def applied(self, state: StateMachine, applied: ApplyResult) -> None:
        touched = [one for one in applied.touched if isinstance(one, Execution)]
        by_name = {(one.job.id, one.nominal_ms): one for one in touched}
        for kind, ended, queue, job, nominal_ms, workflow, _, _, step, why in applied.events:
            if queue not in MIXED_QUEUES:
                continue
            if EventKind(kind).name in _MOVES and ended in TERMINAL:
                self._ended(state, by_name[job, nominal_ms], ExecutionState(ended), why)
            elif kind == EventKind.WORKFLOW_STEP_ENDED and not job:
                graph, place = state.workflows.get(workflow).find(step)
                if graph.graph.steps[place].job.options.on_end:
                    state_name = "cancelled" if why == "workflow_cancelled" else "skipped"
                    self._balance[f"wf-{workflow}", state_name] += 1
        for one in touched:
            self._had_option[one.job.id] = one.job.options.on_end is not None
            if one.job.queue == REACTIONS and one.job.id not in self._created:
                self._created.add(one.job.id)
                self._reacted(msgspec.msgpack.decode(one.job.payload)["ending"])
        if not state.owed_reactions:
            wrong = {k: n for k, n in self._balance.items() if not 0 <= n <= self._unsure[k]}
            if wrong:
                self._violated(f"reactions: the endings less their reactions are {wrong}")
            self._balance.clear()
            self._unsure.clear()

    def _ended(self, state: StateMachine, one: Execution, ended: ExecutionState, why: str) -> None:
        has_option = one.job.options.on_end is not None
        was_edited = self._had_option.get(one.job.id, has_option) != has_option
        if one.job.recurrence is not None and not one.token:
            # A run that its schedule skips gets none (reference/edge-cases/hooks.md), and one that
            # is not due yet is still the schedule's (reference/actions.md).
            is_skipped_by_rule = ended is ExecutionState.SKIPPED and why != "expired"
            if is_skipped_by_rule or one.due_ms > state.log_time_ms:
                return
        name = f"{one.job.id}-{one.nominal_ms}", ended.name.lower()
        self._balance[name] += has_option or was_edited
        self._unsure[name] += was_edited  # perhaps later in the same entry

    def _reacted(self, ending: dict[str, Any]) -> None:
        self._jobs.counts["reactions"] += 1
        self._balance[ending.get("execution_id") or ending["workflow_id"], ending["state"]] -= 1

    def called(self, ending: Ending) -> None:
        """A worker runs a reaction, which has the ended job's argument as its task gets it."""
        run = self._jobs.runs.get(ending.id)
        if run is not None and run.execution.job.recurrence is None:
            expected = run.payload["args"]["program"]["number"]
            self._jobs.returned(ending.id, ending.args["program"].number, expected)

    def are_pending(self, state: StateMachine) -> bool:
        counts = state.queues.get(REACTIONS)
        return bool(state.owed_reactions or (counts and counts.scheduled + counts.leased))
