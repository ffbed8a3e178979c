"""The guide's examples run as they are written."""

import ast
import re

from support.building import ROOT
from timeball.client import Task, Worker, use_client


def test_examples_of_the_workflows_guide_run(timeball_sync_cluster, capsys):
    cluster = timeball_sync_cluster
    page = (ROOT / "docs/guides/workflows.md").read_text("utf-8")
    blocks = re.findall(r"^```python\n(.*?)^```", page, re.DOTALL | re.MULTILINE)
    client = cluster.client()
    names = {"client": client, "__name__": __name__}
    for block in blocks:  # first the tasks, which the worker needs
        for statement in ast.parse(block).body:
            if isinstance(statement, ast.ImportFrom | ast.FunctionDef):
                exec(ast.unparse(statement), names)
    tasks = [value for value in names.values() if isinstance(value, Task)]
    with (
        use_client(client),
        cluster.working(
            lambda client: Worker(client, tasks=tasks, lease_ms=120_000, wait_ms=60_000)
        ),
    ):
        for block in blocks:
            exec(block, names)
        cluster.advance(hours=4)
    [scheduled] = client.workflows(job=client.job_by_name("count-words").job_id)
    assert names["nightly"].result(client, scheduled.workflow_id) == 9
    printed = capsys.readouterr().out.splitlines()
    assert sorted(printed) == sorted(
        ["counted", "counting failed", "cleaning up", "cleaning up", "welcome, ann@example.com"]
    )
