"""Bulk actions on real nodes: the commands, and the bench at a small size."""

import asyncio
import json

from click.testing import CliRunner

from support.api_keys import DEVELOPER, key_for
from support.real_clusters import RealCluster
from timeball.bench.bulk import LATE_JOBS, Trial
from timeball.bench.harness.runner import Runner
from timeball.client import NewJob
from timeball.client.cli import main
from timeball.client.messages import After


async def test_bulk_cancel_is_exact_when_the_leader_is_killed_half_way(tmp_path):
    report = await Trial(2_000, Runner(tmp_path, lambda _: None)).run()
    assert (report.previewed, report.changed, report.cancelled) == (2_000,) * 3
    assert report.archived == [2_000] * 2
    assert (report.late_left, report.idle_lost) == (LATE_JOBS, 0)


def use_the_commands(url):
    def run(words, typed=None, code=0):
        result = CliRunner().invoke(
            main, words.split(), input=typed, env=key_for(words).variables(url)
        )
        assert result.exit_code == code, result.output
        return result.output

    with DEVELOPER.sync_client(url) as client:
        later = After(delay_ms=3_600_000)
        jobs = [NewJob(queue="mail", task=task, schedule=later) for task in "aab"]
        job_id = client.create_many(jobs)[0].job_id
        assert "exactly one of JOB_ID" in run("job cancel --yes", code=2)
        assert "cannot be combined" in run(f"job cancel {job_id} --dry-run", code=2)
        assert "with a filter" in run("job run-now --yes", code=2)
        assert "3 matched, 3 would be cancelled" in run("job cancel --queue mail --dry-run")
        assert "Cancel 3 executions?" in run("job cancel --queue mail", "n\n", code=1)
        assert "0 matched" in run("job retry --queue mail --since 1h")
        assert client.bulk_actions() == []
        assert "2 matched, 2 moved" in run("job move --task a --to slow", "y\n")
        assert "2 matched, 2 made due" in run("job run-now --queue slow --yes")
        assert "2 matched, 2 cancelled" in run("queue empty slow --yes")
        assert "1 matched, 1 cancelled" in run("job cancel --queue mail --yes")
        bulk_id = json.loads(run("bulk list --json"))[-1]["bulk_id"]
        assert "move to slow" in run("bulk list")
        for command in ("get", "wait", "stop"):
            assert "2 matched, 2 moved" in run(f"bulk {command} {bulk_id}")


async def test_bulk_commands_show_the_matches_and_ask_before_they_act(tmp_path):
    async with RealCluster.in_directory(tmp_path, names=["a"]) as cluster:
        await asyncio.to_thread(use_the_commands, cluster.urls[0])
