"""The history commands against a real node, and the history bench at a small size."""

import asyncio
import csv
import io
import json
import subprocess
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner

from support.api_keys import READER, TESTER, key_for
from support.real_clusters import RealCluster
from timeball.client import Cron, Failure, NewJob, Success
from timeball.client.cli import main

pytestmark = pytest.mark.asyncio(loop_scope="session")
TIMEBALL = Path(sys.executable).with_name("timeball")
MESSAGE = '=HYPERLINK("x")\x1b[2J'


async def fill(url):
    """Run 1,200 jobs, of which the first 30 fail."""
    async with TESTER.client(url) as client:
        await client.create_many(
            [NewJob(queue="mail", task="send", payload=n) for n in range(1200)]
        )
        done = 0
        while done < 1200:
            claimed = await client.claim(worker="w", queue="mail", max_executions=100, wait_ms=9000)
            holds = [(one.payload, (one.execution_id, one.token)) for one in claimed.executions]
            failures = [Failure(*hold, "Smtp", MESSAGE, None, True) for n, hold in holds if n < 30]
            await client.fail(failures)
            await client.complete([Success(*hold, n) for n, hold in holds if n >= 30])
            done += len(holds)


def use_the_commands(url):
    def run(words, typed=None):
        result = CliRunner().invoke(
            main, words.split(), input=typed, env=key_for(words).variables(url)
        )
        assert result.exit_code == 0, result.output
        return result

    found = run("execution search --task send --state dead --since 1d --limit 99")
    assert (found.stdout.count("Smtp: =HYPERLINK"), found.stderr) == (30, "")
    assert "\x1b" not in found.stdout + run("dead list").stdout + run("dead groups").stdout
    assert run("execution search --until 1h").stdout == "no results\n"
    assert len(run("execution search 1042").stdout.splitlines()) == 2
    assert run("execution search --arg order=1042").stdout == "no results\n"
    first = run("execution search --text hyperlink --limit 20")
    assert "The search is not complete: it searched the executions that finished" in first.stderr
    rest = run(f"execution search error:hyperlink --cursor {first.stderr.split()[-1]}")
    assert (first.stdout.count("Smtp"), rest.stdout.count("Smtp"), rest.stderr) == (20, 10, "")
    lines = run("execution export").stdout.splitlines()
    assert sorted(json.loads(line)["payload"] for line in lines) == list(range(1200))
    exported = run("execution export --format csv --error-type Smtp").stdout
    assert [row["message"] for row in csv.DictReader(io.StringIO(exported))] == [f"'{MESSAGE}"] * 30
    assert run("stats --since 1d").stdout.splitlines()[2].split()[:3] == ["mail", "1170", "30"]
    assert "in steps of 1h" in run("stats --by task --step 1h").stdout
    assert run("dead groups").stdout.splitlines()[1].split()[:4] == ["30", "mail", "send", "Smtp"]
    replayed = run("dead replay --task send --error-type Smtp --since 1h", typed="y\n")
    assert "Replay all 30 dead letters" in replayed.stderr
    assert replayed.stdout.endswith("30 replayed\n")
    with TESTER.sync_client(url) as client:
        assert len(list(client.search_executions(state="unfinished"))) == 30
        assert client.dead_groups().total == 0


def count_many_queues(url):
    def note():
        return CliRunner().invoke(main, ["stats"], env=READER.variables(url)).stderr

    assert "--limit" not in note()
    with TESTER.sync_client(url) as client:
        for job in client.create_many([NewJob(queue=f"tenant-{n}") for n in range(50)]):
            client.cancel(job.job_id)
    assert "There may be more than these 50" in note()


def show_sensitive_arguments(url):
    def run(words, typed=None):
        return CliRunner().invoke(
            main, words.split(), input=typed, env=key_for(words).variables(url)
        )

    card = "4242-4242"
    call = {"task": "pay", "args": {"order": 7, "card": card}, "sensitive": ["card"]}
    with TESTER.sync_client(url) as client:
        job = client.create(queue="pay", payload={**call, "headers": {"tenant": "acme"}})
        client.put_job("nightly", queue="pay", schedule=Cron("0 3 * * *"), payload=call)
    for words in ("job list", "execution list", "execution search --state any", "schedule list"):
        assert "order=7, card=***" in run(f"{words} --queue pay").stdout
        assert card not in run(f"{words} --queue pay --json").stdout
    details = f"execution get {job.execution_id}"
    assert '{"tenant":"acme"}' in run(details).stdout
    for words in (details, f"{details} --json", f"job get {job.job_id}", "schedule export"):
        hidden = run(words).stdout
        assert '"***"' in hidden
        assert card not in hidden
        assert card in run(f"{words} --show-sensitive").stdout
    exported = run("schedule export")
    assert "cannot be applied" in exported.stderr
    assert "mask of a sensitive argument" in run("schedule apply -", exported.stdout).stderr
    whole = run("schedule export --show-sensitive").stdout
    assert "1 unchanged" in run("schedule apply -", whole).stdout


def export_to_a_reader_that_leaves(url):
    command = [TIMEBALL, "execution", "export"]
    env = READER.environment(url)
    with subprocess.Popen(
        command, env=env, stdout=subprocess.PIPE, stderr=subprocess.PIPE
    ) as export:
        assert json.loads(export.stdout.readline())["queue"] == "mail"
        export.stdout.close()
        assert (export.stderr.read(), export.wait(60)) == (b"", 0)


async def test_history_commands_search_export_count_and_replay_archived_executions(tmp_path):
    limits = {"keep_finished": 10, "keep_dead": 10}
    async with RealCluster.in_directory(tmp_path, names=["a"], limits=limits) as cluster:
        await fill(cluster.urls[0])
        await asyncio.to_thread(use_the_commands, cluster.urls[0])
        await asyncio.to_thread(export_to_a_reader_that_leaves, cluster.urls[0])
        await asyncio.to_thread(show_sensitive_arguments, cluster.urls[0])
        await asyncio.to_thread(count_many_queues, cluster.urls[0])


async def test_every_node_has_the_whole_history_after_two_failovers_and_a_wiped_disk():
    command = [TIMEBALL, "bench", "history", "--jobs", "2000", "--sample", "100"]
    done = await asyncio.to_thread(subprocess.run, command, capture_output=True, timeout=400)
    assert done.returncode == 0, done
    report = json.loads(done.stdout)
    assert len(report["faults"]) == 3
    assert [(n["correct"], n["counted"]) for n in report["nodes"].values()] == [(100, 2000)] * 3
