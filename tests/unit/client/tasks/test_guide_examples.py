"""The Python examples of the guides for application programmers run as they are written."""

import ast
import re
import sys
from collections import Counter
from contextlib import closing
from datetime import timedelta
from types import ModuleType, SimpleNamespace

import pytest

import timeball
from support.building import ROOT
from timeball.client import Worker
from timeball.testing import ImmediateCluster, SyncVirtualCluster

DEFINITIONS = (ast.Import, ast.ImportFrom, ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef)
PRINTED = {
    "tasks": [],
    "jobs": ["importing tea", "importing cake"],
    "queues": [],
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


def test_transaction_of_the_guide_debits_once(load, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (module := load("transactions")).run()
    with closing(module.connect()) as connection, ImmediateCluster(check_replays=True):
        connection.execute("CREATE TABLE accounts AS SELECT 1 AS id, 500 AS balance")
        assert [module.withdraw.enqueue(1).result() for _ in range(2)] == [400, 300]


@pytest.mark.timeball(start="2026-03-02T01:00Z")
def test_schedules_of_the_guide_fire(load, timeball_sync_cluster, capsys):
    cluster, module = timeball_sync_cluster, load("schedules")
    with cluster.working(
        lambda client: Worker(client, tasks=module.app, lease_ms=120_000, wait_ms=60_000)
    ):
        module.run()
        cluster.advance(hours=7)
    assert capsys.readouterr().out.splitlines() == ["report for Monday", "digest for eu"]


def test_only_the_advanced_guide_teaches_the_client_and_the_worker():
    names = [*PRINTED, "workers", "schedules", "testing-your-jobs", "hooks", "outbox", "django"]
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


def test_no_job_dies_of_the_recipe_for_a_429():
    page = (ROOT / "docs/guides/limits.md").read_text("utf-8")
    (recipe,) = [x for x in re.findall(r"```python\n(.*?)```", page, re.DOTALL) if "== 429" in x]
    app, requests = timeball.App("shop"), Counter()

    async def get(_url):
        requests[second := cluster.now_ms // 1_000] += 1
        status = 429 if requests[second] > 4 else 200
        return SimpleNamespace(status_code=status, headers={"Retry-After": "1"})

    names = {name: getattr(timeball, name) for name in timeball.__all__}
    names |= {"app": app, "tenant": app.limit("tenant", max_concurrency=40), "__name__": "guide"}
    exec(recipe, names)
    names |= {"timedelta": timedelta, "http": SimpleNamespace(get=get)}
    with (
        SyncVirtualCluster() as cluster,
        cluster.working(lambda x: Worker(x, tasks=app, concurrency=40)),
    ):
        jobs = names["sync"].enqueue_many([("acme",)] * 40)
        cluster.run_until_idle()
        assert {job.state() for job in jobs} == {"succeeded"}
