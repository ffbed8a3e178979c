"""The Python examples of the guides for application programmers run as they are written."""

import ast
import re
import sys
from types import ModuleType

import pytest

from support.building import ROOT
from timeball.testing import SyncVirtualCluster

DEFINITIONS = (ast.Import, ast.ImportFrom, ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef)
PRINTED = {
    "tasks": [],
    "jobs": ["importing tea", "importing cake"],
}
LOW_LEVEL = re.compile(r"\b(?:Sync)?Client\b|\bWorker\(|`Worker`|\.submit\b|[a-z]_ms\b")


@pytest.fixture
def load(monkeypatch):
    """Load a guide's app and definitions as a module, whose `run` runs its other statements."""

    def load(guide):
        page = (ROOT / f"docs/guides/{guide}.md").read_text("utf-8")
        blocks = re.findall(r"^```python\n(.*?)^```", page, re.DOTALL | re.MULTILINE)
        module, rest = ModuleType("guide"), []
        monkeypatch.setitem(sys.modules, module.__name__, module)
        for statement in ast.parse("".join(blocks)).body:
            source = ast.unparse(statement)
            if isinstance(statement, DEFINITIONS) or re.match(r"app\b|\w+\.declare_", source):
                exec(source, vars(module))
            else:
                rest.append(source)
        module.run = lambda: exec("\n".join(rest), vars(module))
        return module

    return load


@pytest.mark.parametrize("guide", PRINTED)
def test_examples_run_on_a_worker(guide, load, capsys):
    module = load(guide)
    with SyncVirtualCluster(tasks=module.app, patience_s=60, check_replays=True):
        module.run()
    assert sorted(capsys.readouterr().out.splitlines()) == sorted(PRINTED[guide])


def test_only_the_advanced_guide_teaches_the_client_and_the_worker():
    names = [
        *PRINTED,
        "workers",
        "queues",
        "schedules",
        "testing-your-jobs",
        "hooks",
        "outbox",
        "django",
    ]
    names += ["combining-jobs", "durable-tasks", "messages", "requests", "child-jobs", "clean-up"]
    names += ["concurrent-steps", "workflows"]
    pages = [
        ROOT / "README.md",
        ROOT / "docs/tutorial.md",
        *(ROOT / f"docs/guides/{name}.md" for name in names),
        *ROOT.glob("docs/guides/coming-from-*.md"),
        *ROOT.glob("examples/**/*.py"),
    ]
    found = {str(page): LOW_LEVEL.findall(page.read_text("utf-8")) for page in pages}
    assert {page: words for page, words in found.items() if words} == {}
