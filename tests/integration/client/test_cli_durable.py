"""The command line shows a durable execution, sends it messages, ends its sleep and replays it."""

import json
import re

from click.testing import CliRunner

from timeball.client import Failure, SyncClient
from timeball.client.cli import main
from timeball.client.messages import CheckpointWrite, Suspension


def test_cli_inspects_and_drives_a_durable_execution(shared_cluster):
    urls = ",".join(shared_cluster.urls)

    def cli(*words, exit_code=0):
        result = CliRunner().invoke(main, words, env={"TIMEBALL_URLS": urls})
        assert result.exit_code == exit_code, result.output
        return result.output

    with SyncClient(urls) as client:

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
        assert re.search(r"(?m)^state +suspended\nwaiting for +sleep 'pause' until 2", shown)
        assert re.search(r'(?m)^charge\\x1b\[2J +value +done .* {"id":"ch_1"}$', shown)
        assert re.search(r'(?m)^ok +m .* {"by":"ann"}$', shown)
        assert json.loads(cli(*get, "--json"))["stored"]["messages"][0]["value"] == {"by": "ann"}
        listed = cli("execution", "list", "--state", "suspended", "--consistency", "strong")
        assert re.search(rf"(?m)^{run} .* suspended .* sleep 'pause' until", listed)
        found = cli("execution", "search", "state:suspended", "--consistency", "strong")
        assert re.search(rf"(?m)^{run} .* suspended .* sleep 'pause' until", found)

        cli("execution", "end-sleep", run)
        client.fail([Failure(*claim(), non_retryable=True)])
        assert "has ended (dead)" in cli("execution", "send", run, "ok", exit_code=1)
        cli("dead", "replay", "--all", "--from-checkpoint", "pause", exit_code=2)
        cli("dead", "replay", run, "--from-checkpoint", "pause")
        assert not re.search(r"(?m)^pause ", cli(*get))
