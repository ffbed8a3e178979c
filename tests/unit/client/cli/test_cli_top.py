"""What `timeball top` shows, at any terminal size."""

import asyncio
from itertools import product

import pytest
from msgspec.structs import replace

from timeball.client import Cron, Every, Retry, Worker, task
from timeball.client.cli.columns import display_width
from timeball.client.cli.top.overview import read_overview
from timeball.client.cli.top.screen import render
from timeball.client.errors import PermissionDenied
from timeball.client.messages import FindingList
from timeball.client.testing import VirtualCluster

HOSTILE = "日本語\x1b]0;title\x07\n\u202e"


@pytest.fixture
async def overview():
    @task(queue="mail", schedule=Every(interval_ms=10_000), retry=Retry(max_attempts=1))
    async def send():
        raise type(HOSTILE, (Exception,), {})

    async with VirtualCluster() as cluster:
        client = cluster.client()
        for _ in range(12):
            await client.create(queue="abandoned")
        async with Worker(client, tasks=[send], name="日本語" * 20):
            await cluster.advance(seconds=45)
            for number in range(30):
                nightly = Cron("0 3 * * *")
                await client.put_job(f"job-{number}", queue=f"q{number}", schedule=nightly)
            return await read_overview(client)


def text_of(*arguments):
    return "\n".join(line.text for line in render(*arguments))


def test_top_shows_problems_first_and_sorts_queues_by_load(overview):
    text = text_of(overview, 120, 30)
    lines = [" ".join(line.split()) for line in text.splitlines()]
    assert lines[2:3] == [
        "! Queue abandoned is stuck. No worker is claiming. 12 waiting, the oldest for 45.0 s."
        " Start a worker for this queue.",
    ]
    assert lines[3].startswith("! Schedule mail.send is failing. Its last 4 runs failed: 日本語")
    assert lines[4].startswith(r"! 4 dead letters in the last hour. send: 日本語\x1b]0;title")
    heading = lines.index("QUEUE DUE RUNNING DEAD OLDEST WAITING STATE")
    assert lines[heading + 1] == "abandoned 12 0 0 45s 12 stuck"
    assert any(line.startswith("failures") and line.count("█") == 4 for line in lines)
    assert "mail.send in 5s dead Every 10 seconds" in lines
    assert "more" in lines[-1]


def test_top_fits_the_terminal_and_has_no_control_characters(overview):
    for width, height in product([1, 12, 30, 45, 80, 250], [1, 3, 8, 24, 200]):
        lines = render(overview, width, height, HOSTILE)
        assert 0 < len(lines) <= height
        assert all(line.text.isprintable() and display_width(line.text) <= width for line in lines)


def test_top_drops_columns_rather_than_digits_in_a_narrow_terminal(overview):
    lines = [" ".join(line.split()) for line in text_of(overview, 30, None).splitlines()]
    assert lines[lines.index("QUEUE DUE RUNNING DEAD") + 1] == "abandoned 12 0 0"


def test_first_line_of_top_says_whether_the_cluster_is_healthy(overview):
    calm = replace(overview, attention=FindingList([], 0))
    assert render(calm, 80, 24)[2].text == "Nothing needs attention."
    leaderless = replace(overview, attention=None, cluster=replace(overview.cluster, leader=None))
    assert render(leaderless, 80, 24)[2].text.startswith("! there is no leader")


async def test_top_names_a_section_that_it_cannot_load(monkeypatch):
    async def denied(**_):
        raise PermissionDenied("this key lacks the role read")

    async with VirtualCluster() as cluster:
        client = cluster.client()
        monkeypatch.setattr(client, "dead_groups", denied)
        text = text_of(await read_overview(client), 80, 24)
    assert "Cannot read dead letters: this key lacks the role read" in text
    assert "No job is waiting or running" in text


async def overview_of_jobs(client):
    """Leave out the finding that a test cluster requires no API key."""
    overview = await read_overview(client)
    findings = [x for x in overview.attention.findings if x.subject != "cluster"]
    return replace(overview, attention=FindingList(findings, len(findings)))


async def test_top_says_that_a_node_which_has_just_started_cannot_check_a_queue_yet():
    async with VirtualCluster() as cluster:
        client = cluster.client()
        await client.create(queue="mail")
        await cluster.advance(minutes=1)
        cluster._node.group.on_failed(0)  # which begins a new term as the leader
        await cluster.advance(seconds=2)
        overview = await overview_of_jobs(client)
        await cluster.advance(seconds=31)
        later = await overview_of_jobs(client)
    assert "stuck" in text_of(overview, 200, None)
    assert render(overview, 200, None)[2].text.startswith("! Queue mail is not checked yet")
    assert [(x.severity, x.stuck_in) for x in overview.attention.findings] == [("info", ())]
    assert [x.title for x in later.attention.findings] == ["Queue mail is stuck"]


async def test_top_does_not_call_it_calm_above_a_queue_that_has_just_become_stuck():
    async with VirtualCluster() as cluster:
        await cluster.client().create(queue="mail")
        await cluster.advance(seconds=5)
        overview = await overview_of_jobs(cluster.client())
    assert overview.attention.findings == []
    assert render(overview, 200, None)[2].text.startswith("Queue mail may be stuck")


async def test_a_new_leader_says_nothing_of_a_backlog_whose_worker_is_back():
    @task(queue="mail")
    async def send():
        await asyncio.sleep(1)

    async with VirtualCluster() as cluster:
        client = cluster.client()
        await send.submit_many(client, [()] * 100)
        async with Worker(client, tasks=[send], concurrency=1):
            await cluster.advance(seconds=40)
            cluster._node.group.on_failed(0)  # which begins a new term as the leader
            await cluster.advance(seconds=5)
            findings = (await overview_of_jobs(client)).attention.findings
    assert [x.title for x in findings] == ["Queue mail is behind"]
