"""The command line shows a durable execution, sends it messages, ends its sleep and replays it."""

import json
import re
import time

import pytest
from click.testing import CliRunner

from support.api_keys import WORKER, key_for
from timeball.client import Failure, NewJob
from timeball.client.cli import main
from timeball.client.messages import (
    CheckpointWrite,
    NewStep,
    ReplyError,
    StreamAppend,
    StreamItem,
    Success,
    Suspension,
)
from timeball.client.values.value_types import encode_message


@pytest.fixture
def urls(shared_cluster):
    return ",".join(shared_cluster.urls)


@pytest.fixture
def cli(urls):
    def cli(*words, exit_code=0):
        result = CliRunner().invoke(main, words, env=key_for(words).variables(urls))
        assert result.exit_code == exit_code, result.output
        return result.output

    return cli


def test_cli_inspects_and_drives_a_durable_execution(urls, cli):
    with WORKER.sync_client(urls) as client:

        def claim():
            [held] = client.claim(worker="w", queue="cli-durable", wait_ms=20_000).executions
            return held.execution_id, held.token

        run = client.create(queue="cli-durable", idempotency_key="cli-durable").execution_id
        hold = claim()
        client.write_checkpoints(
            [
                CheckpointWrite(*hold, "charge\x1b[2J", value={"id": "ch_1"}),
                CheckpointWrite(*hold, "pause", "sleep", delay_ms=86_400_000),
            ]
        )
        client.suspend([Suspension(*hold, ["pause"])])
        send = ("execution", "send", "--by-key", "cli-durable", "ok", "--message-id", "m")
        assert cli(*send, "--value", '{"by": "ann"}') == f"sent to {run}\n"
        assert cli(*send) == f"already sent to {run}\n"

        get = ("execution", "get", run, "--consistency", "strong")
        shown = cli(*get)
        assert re.search(
            r"(?m)^state +suspended\nwhy it waits +It waits for sleep 'pause', until 2", shown
        )
        assert re.search(r'(?m)^charge\\x1b\[2J +value +done .* {"id":"ch_1"}$', shown)
        assert re.search(r'(?m)^ok +m .* {"by":"ann"}$', shown)
        assert json.loads(cli(*get, "--json"))["stored"]["messages"][0]["value"] == {"by": "ann"}
        job = cli("job", "get", run.partition("-")[0], "--consistency", "strong")
        assert re.search(r"(?m)^executions +suspended\W+1$", job)
        listed = cli("execution", "list", "--state", "suspended", "--consistency", "strong")
        assert re.search(rf"(?m)^{run} .* suspended .* sleep 'pause', until", listed)
        found = cli("execution", "search", "state:suspended", "--consistency", "strong")
        assert re.search(rf"(?m)^{run} .* suspended .* sleep 'pause', until", found)

        cli("execution", "end-sleep", run)
        client.fail([Failure(*claim(), non_retryable=True)])
        assert "has ended (dead)" in cli("execution", "send", run, "ok", exit_code=1)
        copy = cli("execution", "continue", run, "--from-checkpoint", "pause").split()[-1]
        shown = cli("execution", "get", copy, "--consistency", "strong")
        assert re.findall(r"(?m)^(\$continued|charge|pause)\W", shown) == ["charge"]
        assert re.search(rf"(?m)^continues +{run}$", shown)
        cli("dead", "replay", "--all", "--from-checkpoint", "pause", exit_code=2)
        replay = ("dead", "replay", "--from-checkpoint")
        assert "another job has continued it" in cli(*replay, "pause", run, exit_code=1)
        hold = claim()
        client.write_checkpoints([CheckpointWrite(*hold, "ship", value=1)])
        client.fail([Failure(*hold, non_retryable=True)])
        cli(*replay, "ship", copy)
        shown = cli("execution", "get", copy, "--consistency", "strong")
        assert re.findall(r"(?m)^(charge|ship)\W", shown) == ["charge"]


def test_cli_does_not_call_resumptions_attempts(urls, cli):
    with WORKER.sync_client(urls) as client:
        run = client.create(queue="cli-resumed").execution_id
        for delay_ms in (1, 1, 86_400_000):
            [held] = client.claim(worker="w", queue="cli-resumed", wait_ms=20_000).executions
            client.suspend([Suspension(run, held.token, delay_ms=delay_ms)])
    strong = ("--consistency", "strong")
    logs = cli("execution", "logs", run, "--attempt", "1", *strong)
    assert re.findall(r"(?m)^(.*) on w", logs) == ["attempt 1", "resumption 1", "resumption 2"]
    shown = cli("execution", "get", run, *strong)
    assert re.search(r"(?m)^attempts +1 of 5, 2 resumptions$", shown)
    assert re.findall(r"(?m)^(\S.*?) +w ", shown) == ["attempt 1", "resumption 1", "resumption 2"]
    for command in ("list", "search"):
        listed = cli(
            "execution", command, "--queue", "cli-resumed", "--state", "suspended", *strong
        )
        assert " 1/5 " in listed
    cancel = ("job", "cancel", "--queue", "cli-resumed", "--state", "suspended", "--yes")
    assert "1 matched, 1 cancelled" in cli(*cancel)


def test_cli_cancels_the_children_of_a_dead_parent_and_skips_their_cleanup(urls, cli):
    with WORKER.sync_client(urls) as client:

        def claim():
            [held] = client.claim(worker="w", queue="cli-orphans", wait_ms=20_000).executions
            return held.execution_id, held.token

        parent = client.create(queue="cli-orphans")
        hold, job = claim(), NewJob(queue="cli-orphans", cleanup_timeout_ms=3_600_000)
        client.write_checkpoints([CheckpointWrite(*hold, "child", "call", job=job)])
        client.fail([Failure(*hold, non_retryable=True, warnings=("look\x1b[2J",))])
        child = claim()
        client.write_checkpoints([CheckpointWrite(*child, "approval", "receive")])
        client.suspend([Suspension(*child, ["approval"], progress=40)])
    strong = ("--consistency", "strong")
    assert "look\\x1b[2J" in cli("execution", "get", parent.execution_id, *strong)
    assert "40%" in cli("execution", "get", child[0], *strong)
    command = ("job", "cancel", parent.job_id)
    assert f"timeball {' '.join(command)} --children" in cli(*command, exit_code=1)
    assert "children cancelled: 1" in cli(*command, "--children")
    assert "cleans up until" in cli("execution", "get", child[0], *strong)
    child_job = child[0].partition("-")[0]
    assert "--force skips that" in cli("job", "cancel", child_job)
    assert "is cancelled" in cli("job", "cancel", child_job, "--force")


def test_cli_suggests_a_search_and_calls_a_queue_without_workers_stuck(urls, cli):
    with WORKER.sync_client(urls) as client:
        client.create(queue="cli-stuck", payload={"parcel": 1042})
    assert "Did you mean: parcel=1042" in cli("execution", "search", "parcel", "1042")
    ends_s = time.monotonic() + 60
    while "No worker is claiming" not in (shown := cli("queue", "show", "cli-stuck")):
        assert time.monotonic() < ends_s, shown
        time.sleep(0.2)
    assert re.search(r"(?m)^state +stuck$", shown)
    assert re.search(r"(?m)^cli-stuck +stuck ", cli("queue", "list"))


def test_cli_does_not_count_a_suspended_step_as_scheduled(urls, cli):
    with WORKER.sync_client(urls) as client:
        steps = {name: NewStep(queue="cli-steps") for name in "ab"}
        workflow = client.create_workflow(steps).workflow_id
        claim = {"worker": "w", "queue": "cli-steps", "max_executions": 1, "wait_ms": 20_000}
        [held] = client.claim(**claim).executions
        client.suspend([Suspension(held.execution_id, held.token, delay_ms=86_400_000)])
    shown = cli("workflow", "get", workflow, "--consistency", "strong")
    assert sorted(re.findall(r"(scheduled|suspended) 1\b", shown)) == ["scheduled", "suspended"]
    assert "scheduled or suspended 2" in cli(
        "workflow", "list", "--queue", "cli-steps", "--consistency", "strong"
    )


def test_cli_prints_a_stream_without_its_control_characters(urls, cli):
    with WORKER.sync_client(urls) as client:
        run = client.create(queue="cli-stream").execution_id
        [held] = client.claim(worker="w", queue="cli-stream", wait_ms=20_000).executions
        items = [StreamItem("out", value) for value in ("a\x1b[2J", "\tb\n", {"n": 1})]
        items += [StreamItem("mixed", encode_message(value)) for value in ("text", b"\xff", None)]
        items += [StreamItem("halves", encode_message(value)) for value in ("a\ud83d", "b")]
        append = StreamAppend(1, items)
        client.write_checkpoints([CheckpointWrite(run, held.token, "$streams", append=append)])
        client.complete([Success(run, held.token)])
    follow = ("execution", "stream", run, "out", "--follow")
    assert re.fullmatch(r'a[^\x1b]+2J\tb\n\{"n": ?1\}\n', cli(*follow))
    rest = json.loads(cli(*follow, "--after", "2-2", "--json"))
    assert (rest["position"], rest["value"]) == ("3-3", {"n": 1})
    assert cli("execution", "stream", run, "mixed") == 'text\n"/w=="\nnull\n'
    assert cli("execution", "stream", run, "halves") == "a\ufffdb"
    assert "mixed, length 3" in cli("execution", "get", run, "--consistency", "strong")
    assert cli(*follow, "--after", "now") == ""
    assert json.loads(cli(*follow, "--after", "now", "--json"))["position"] == "3-3-3"


def test_cli_submits_a_job_with_a_deadline_and_pauses_it(cli):
    created = json.loads(
        cli("job", "create", "--queue", "cli-paused", "--deadline", "1h", "--json")
    )
    job, run = created["job_id"], created["execution_id"]
    assert "is paused" in cli("execution", "pause", run, "--reason", "audit")
    shown = cli("execution", "get", run, "--consistency", "strong")
    assert re.search(r"state:? +paused.*audit.*deadline", shown, re.S), shown
    cli("job", "resume", job)
    assert "was not paused" in cli("execution", "resume", job)
    cli("job", "update", job, "--deadline", "2h")
    assert re.search("deadline:? +2h", cli("job", "get", job, "--consistency", "strong"))
    cli("job", "cancel", job)
    assert "has ended" in cli("execution", "pause", run, exit_code=1)


def test_cli_starts_a_job_with_a_message_and_prints_replies(urls, cli):
    to_key = ("--by-key", "cli-asked", "withdraw", "--value", "5", "--message-id")
    start = ("--or-start", '{"queue": "cli-asked"}')
    assert cli("execution", "send", *to_key, "a", *start).endswith(", which is new\n")
    assert cli("execution", "send", *to_key, "a", *start).startswith("already sent")
    late = cli("execution", "ask", *to_key, "b", "--wait", "0s", exit_code=1)
    assert "ask again with --message-id 'b'" in late
    with WORKER.sync_client(urls) as client:
        [held] = client.claim(worker="w", queue="cli-asked", wait_ms=20_000).executions
        hold = held.execution_id, held.token
        client.write_checkpoints(
            [
                CheckpointWrite(*hold, "yes", value={"left": 2}, reply_to="a"),
                CheckpointWrite(*hold, "no", reply_to="b", error=ReplyError("Empty", "no money")),
            ]
        )
    assert cli("execution", "ask", *to_key, "a") == '{"left":2}\n'
    assert "Empty: no money" in cli("execution", "ask", *to_key, "b", exit_code=1)
