"""The model stays tied to the code and the manual. `make model` runs its searches."""

import ast
import re
from pathlib import Path

import pytest

from model.check import MODEL, RULES, Result, parse_report
from model.searches import SEARCHES

ROOT = Path(__file__).resolve().parents[2]
SUMMARY = "State-vector 132 byte, depth reached 36, errors: 0\n  2249026 states, stored\n"


def functions_of_raft():
    for path in (ROOT / "cluster/raft").rglob("*.py"):
        for node in ast.parse(path.read_text("utf-8")).body:
            if isinstance(node, ast.FunctionDef):
                yield node.name
            if isinstance(node, ast.ClassDef):
                methods = [one for one in node.body if isinstance(one, ast.FunctionDef)]
                yield from (f"{node.name}.{method.name}" for method in methods)


def test_every_function_that_the_model_names_exists():
    named = set(re.findall(r"`(.+?)`", MODEL.read_text()))
    assert len(named) > 20
    assert named - set(functions_of_raft()) == set()


def test_every_rule_of_the_model_is_removed_in_a_search():
    assert {rule for search in SEARCHES.values() for rule in search.rules} == set(RULES)


def test_the_manual_states_the_bounds_of_every_search():
    page = (ROOT / "docs/internals/consensus.md").read_text("utf-8")
    for name, search in SEARCHES.items():
        bounds = search.bounds
        numbers = (bounds.nodes, bounds.terms, bounds.entries, bounds.wipes, bounds.changes)
        assert f"| `{name}` | {' | '.join(map(str, numbers))} |" in page


@pytest.mark.parametrize(
    "problem",
    [
        "pan: reached -DMEMLIM bound\nWarning: Search not completed\n",
        "error: max search depth too small\n",
        "pan:1: assertion violated - invalid array index\nWarning: Search not completed\n",
    ],
)
def test_search_that_is_cut_short_neither_passes_nor_counts_as_a_counterexample(problem):
    assert parse_report(SUMMARY) == Result(states=2249026, assertion=None)
    with pytest.raises(SystemExit, match="not exhaustive"):
        parse_report(problem + SUMMARY)
