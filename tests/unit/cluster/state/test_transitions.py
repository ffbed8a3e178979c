"""The transition table, the function that enforces it and the diagram drawn from it."""

import itertools
import re
import subprocess
import sys
from pathlib import Path

import pytest

from sitegen.state_diagram import render_mermaid
from timeball.cluster import state
from timeball.cluster.state.model.records import Execution, ExecutionState, Job, Runs
from timeball.cluster.state.model.transitions import (
    TERMINAL,
    TRANSITIONS,
    IllegalTransitionError,
    TransitionEvent,
    move,
)
from timeball.cluster.state.schema.definitions import RetryPolicy

ROOT = Path(__file__).parents[4]


JOB = Job(1, "q", b"", 1, RetryPolicy(), 5, "", 0, "", Runs())


@pytest.mark.parametrize("source", ExecutionState)
@pytest.mark.parametrize("event", TransitionEvent)
@pytest.mark.parametrize("target", ExecutionState)
def test_execution_allows_only_the_transitions_in_the_table(source, event, target):
    execution = Execution(JOB, 0, 0, 1, source)
    if any((row.source, row.event, row.target) == (source, event, target) for row in TRANSITIONS):
        move(execution, event, target)
        assert execution.state is target
    else:
        with pytest.raises(IllegalTransitionError):
            move(execution, event, target)
        assert execution.state is source


def test_only_a_replay_leaves_a_terminal_state():
    leaving = {row[:3] for row in TRANSITIONS if row.source in TERMINAL}
    assert leaving == {
        (ExecutionState.DEAD, TransitionEvent.REPLAY, ExecutionState.SCHEDULED),
        (ExecutionState.DEAD, TransitionEvent.REPLAY, ExecutionState.CANCELLED),
        (ExecutionState.DEAD, TransitionEvent.REPLAY, ExecutionState.SKIPPED),
        (ExecutionState.CANCELLED, TransitionEvent.REPLAY, ExecutionState.DEAD),
        (ExecutionState.SKIPPED, TransitionEvent.REPLAY, ExecutionState.DEAD),
    }


def test_only_a_claim_leads_to_a_lease():
    assert {row.event for row in TRANSITIONS if row.target is ExecutionState.LEASED} == {
        TransitionEvent.CLAIM
    }


def test_transitions_with_the_same_source_and_event_have_distinct_guards():
    by_cause = itertools.groupby(TRANSITIONS, key=lambda row: (row.source, row.event))
    for _, rows in by_cause:
        guards = [row.guard for row in rows]
        assert len(set(guards)) == len(guards)


def test_state_diagram_in_the_docs_matches_the_transition_table():
    page = (ROOT / "docs" / "reference/state-diagram.md").read_text()
    diagram = re.findall(r"```mermaid\n(.*?)```", page, re.DOTALL)[0]
    assert diagram == render_mermaid(), "run python docs/sitegen/state_diagram.py"


def test_documented_command_prints_the_state_diagram():
    page = (ROOT / "docs" / "reference/state-diagram.md").read_text()
    (script,) = re.findall(r"^    python (\S+)$", page, re.MULTILINE)
    drawn = subprocess.run(
        [sys.executable, "-P", ROOT / script], capture_output=True, text=True, check=False
    )
    assert (drawn.returncode, drawn.stderr) == (0, "")
    assert drawn.stdout == render_mermaid()


def test_only_the_transitions_module_sets_execution_state():
    modules = Path(state.__file__).parent.rglob("*.py")
    setters = {
        module.name for module in modules if re.search(r"execution\.state = ", module.read_text())
    }
    assert setters == {"transitions.py"}
