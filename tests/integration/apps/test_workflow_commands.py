"""`timeball workflow` against a real cluster."""

import json

import pytest
from click.testing import CliRunner

from support.api_keys import WORKER, key_for
from timeball.client import Failure, Success
from timeball.client.cli import main

QUEUE = "workflow-commands"
STEPS = {"a": {"queue": QUEUE}, "b": {"queue": QUEUE, "after": ["a"]}}


@pytest.fixture
def run(shared_cluster):
    def run(*words, stdin=None, code=0):
        options = ["--consistency=strong"] if words[0] in ("get", "list") else []
        variables = key_for(["workflow", *words]).variables(shared_cluster.urls)
        result = CliRunner().invoke(main, ["workflow", *words, *options], stdin, env=variables)
        assert result.exit_code == code, result.output
        return result.output

    return run


def test_workflow_commands_create_inspect_retry_and_cancel_a_workflow(
    run, shared_cluster, tmp_path
):
    file = tmp_path / "flow.json"
    file.write_text(json.dumps({"name": "nightly\x1b[2J", "steps": STEPS}), "utf-8-sig")
    created = json.loads(run("create", str(file), "--idempotency-key=cli", "--json"))
    workflow = created["workflow_id"]
    assert "duplicate" in run("create", str(file), "--idempotency-key=cli")
    assert "for a" in run("get", workflow, "--state=waiting")
    assert "more steps" in run("get", workflow, "--limit=1")
    assert "still running" in run("wait", workflow, "--timeout=0", code=1)
    with WORKER.sync_client(shared_cluster.urls) as client:

        def claim():
            [delivery] = client.claim(worker="w", queue=QUEUE, wait_ms=30_000).executions
            return delivery.execution_id, delivery.token

        client.complete([Success(*claim(), result=[42])])
        client.fail([Failure(*claim(), "OSError", "no disk", non_retryable=True)])
        assert "OSError: no disk" in run("wait", workflow, code=1)
        listed = run("list", "--state=failed", f"--queue={QUEUE}")
        assert workflow in listed
        assert "\x1b" not in listed + run("get", workflow)
        words = ["dead", "replay", f"--queue={QUEUE}", "--yes"]
        replay = CliRunner().invoke(main, words, env=key_for(words).variables(shared_cluster.urls))
        assert f"timeball workflow retry {workflow}" in replay.stderr
        assert "changed" in run("retry", workflow)
        client.complete([Success(*claim())])
    assert "succeeded 2" in run("wait", workflow)
    assert "[42]" in run("get", workflow, "--step=a")
    other = run("create", "-", stdin=json.dumps({"steps": STEPS})).split()[-1]
    run("cancel", other, "--force")
    assert "was cancelled" in run("wait", other, code=1)


@pytest.mark.parametrize(
    ("text", "code", "says"),
    [
        ('{"steps": {"a": {}, "a": {}}}', 2, "the key 'a' occurs twice"),
        ('{"steps": {"a": {}, "b": {"afer": []}}}', 2, "steps.b.afer"),
        ('{"steps": {"a": {},}}', 2, "trailing comma"),
        ('{"steps": {"a": {"after": ["b"]}, "b": {"after": ["a"]}}}', 1, "cycle"),
    ],
)
def test_invalid_workflow_file_is_reported_with_the_cause(run, text, code, says):
    assert says in run("create", "-", stdin=text, code=code)
