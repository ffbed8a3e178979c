"""The command line shows outcomes, runs and queue counts, whichever node responds."""

import re

from click.testing import CliRunner

from support.api_keys import WORKER, key_for
from timeball.client import Cron, Failure
from timeball.client.cli import main


def test_cli_shows_outcome_runs_and_queue_counts_from_every_node(shared_cluster):
    urls = list(shared_cluster.urls)
    with WORKER.sync_client(urls) as client:
        died = client.create(queue="cli-died")
        [held] = client.claim(worker="w", queue="cli-died", wait_ms=20_000).executions
        client.fail([Failure(held.execution_id, held.token, non_retryable=True)])
        never = client.create(queue="cli-died", schedule=Cron("0 0 29 2 *"))
        client.create(queue="cli-ready")

    for url in urls:

        def shown(*words, url=url):
            result = CliRunner().invoke(
                main, [*words, "--consistency", "strong"], env=key_for(words).variables(url)
            )
            assert result.exit_code == 0, result.output
            return result.stdout

        assert re.search(r"(?m)^state +dead$", shown("job", "get", died.job_id))
        assert re.search(r"cli-died +- +- +dead ", shown("job", "list", "--queue", "cli-died"))
        assert re.search(r"(?m)^runs so far +0$", shown("job", "get", never.job_id))
        assert re.search(
            r"cli-ready +(active|stuck) +1 +1 +0 +0 +0 ", shown("queue", "list", "--limit", "9999")
        )
        assert re.search(r"(?m)^due +1$", shown("queue", "show", "cli-ready"))
        # The last column appears if any queue of the shared cluster has a suspended execution.
        assert re.search(r"(?m)^cli-ready +1 +1 +0 +0( +0)?$", shown("cluster"))
