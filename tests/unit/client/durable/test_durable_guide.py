"""The guide's examples run as they are written."""

import ast
import re
import sys
from types import ModuleType

import pytest

from support.building import ROOT
from timeball.client import Task, Worker, use_client
from timeball.client.testing import ImmediateCluster, SyncVirtualCluster

DEFINITIONS = (ast.Import, ast.ImportFrom, ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef)
PRINTED = ["charging order 7", *["reminding bob"] * 3, "the hold is over", "booking cancelled"]


@pytest.fixture
def guide(monkeypatch):
    """The guide's definitions, and a function that runs its other statements."""
    page = (ROOT / "docs/guides/durable-tasks.md").read_text("utf-8")
    blocks = re.findall(r"^```python\n(.*?)^```", page, re.DOTALL | re.MULTILINE)
    module, rest = ModuleType("durable_guide"), []
    monkeypatch.setitem(sys.modules, module.__name__, module)
    for statement in ast.parse("".join(blocks)).body:
        if isinstance(statement, DEFINITIONS):
            exec(ast.unparse(statement), vars(module))
        else:
            rest.append(ast.unparse(statement))
    module.tasks = [value for value in vars(module).values() if isinstance(value, Task)]
    module.run_rest = lambda: exec("\n".join(rest), vars(module))
    return module


@pytest.mark.slow
def test_the_examples_run_in_a_virtual_cluster(guide, capsys):
    with (
        SyncVirtualCluster(patience_s=60) as cluster,
        use_client(cluster.client()),
        cluster.working(lambda client: Worker(client, tasks=guide.tasks)),
    ):
        guide.client = cluster.client()
        guide.run_rest()
    assert capsys.readouterr().out.splitlines() == PRINTED


@pytest.mark.slow
def test_the_examples_run_in_an_immediate_cluster(guide, capsys):
    with ImmediateCluster(guide.tasks) as cluster:
        guide.client = cluster.client()
        guide.run_rest()
    assert capsys.readouterr().out.splitlines() == PRINTED


def test_the_test_of_the_guide_passes(guide):
    guide.test_an_order_waits_for_approval()
