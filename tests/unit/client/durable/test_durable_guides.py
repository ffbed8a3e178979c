"""The scripts of the guides to long-running work also run inline, and have each effect once."""

import sys
from types import ModuleType

import pytest

from support import samples
from support.building import ROOT
from timeball.testing import ImmediateCluster


@pytest.mark.parametrize(
    ("guide", "script", "effects"),
    [
        ("durable-tasks", "buy.py", ["charging order 7"]),
        ("durable-tasks", "collect.py", ["charging order 7", "charging order 8"]),
        ("durable-tasks", "ship.py", []),
        ("messages", "sign.py", []),
        ("messages", "count.py", []),
        ("child-jobs", "buy_many.py", []),
        ("child-jobs", "follow.py", []),
        ("clean-up", "book.py", ["cancelling flight 1"]),
        ("concurrent-steps", "refunds.py", []),
        ("concurrent-steps", "reject.py", []),
        ("workflows", "parallel.py", ["counted"]),
        ("workflows", "failure.py", ["cleaning up", "counting failed"]),
    ],
)
def test_script_runs_inline_with_each_effect_once(guide, script, effects, monkeypatch, capsys):
    page = ROOT / f"docs/guides/{guide}.md"
    files = samples.files_of(page)
    shown = {name: text for action, name, text in samples.steps(page) if action == "python"}
    tasks, printed_by_tasks = ModuleType("tasks"), []
    tasks.print = printed_by_tasks.append
    monkeypatch.setitem(sys.modules, "tasks", tasks)
    exec(files["tasks.py"], vars(tasks))

    with ImmediateCluster(tasks.app, raise_errors=False, check_replays=True):
        exec(files[script], {})

    assert capsys.readouterr().out == shown[script]
    assert sorted(printed_by_tasks) == effects
