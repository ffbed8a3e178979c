"""What GET /v1/attention lists."""

import asyncio

import pytest
from msgspec.structs import replace

from support.auth_nodes import AuthNodes
from support.raft_harness import virtual
from timeball.client import Cron, Every, Failure, NewJob, Retry, Unavailable, messages
from timeball.client.testing import VirtualCluster
from timeball.cluster.api.endpoints import attention as rules
from timeball.cluster.api.pipeline.forwarder import Forwarder


@pytest.fixture
async def cluster():
    async with VirtualCluster() as cluster:
        yield cluster


async def findings_about(client, subject):
    findings = (await client.findings()).findings
    return [(one.severity, one.title, one.detail) for one in findings if one.subject == subject]


async def test_a_queue_is_listed_with_its_reason_after_30_seconds(cluster):
    client = cluster.client()
    await client.create_many([NewJob(queue) for queue in ("alone", "busy", "limited") * 2])
    await client.create(queue="tasks", payload={"task": "send", "args": {}}, task="send")
    await client.update_queue("limited", max_concurrency=1)
    await client.pause_queue("paused")
    for queue in ("busy", "limited"):
        await client.claim(worker=queue, queue=queue, max_executions=1, lease_ms=600_000)
    await cluster.advance(seconds=29)
    assert await findings_about(client, "queues") == [("info", "Queue paused is paused", "")]
    await cluster.advance(seconds=2)
    found = [(a, b, c.partition(", the")[0]) for a, b, c in await findings_about(client, "queues")]
    assert found == [
        ("critical", "Queue alone is stuck", "No worker is claiming. 2 waiting"),
        ("critical", "Queue tasks is stuck", "No worker has the task send. 1 waiting"),
        ("warning", "Queue busy is behind", "All workers are busy. 1 waiting"),
        ("warning", "Queue limited is behind", "At its limit of 1 running. 1 waiting"),
        ("info", "Queue paused is paused", ""),
    ]


async def test_a_failed_schedule_and_its_dead_letter_are_listed_until_they_are_old(cluster):
    client = cluster.client()
    job = await client.put_job(
        "sync", schedule=Every(interval_ms=10_000), retry=Retry(max_attempts=1)
    )
    (lease,) = (await client.claim(worker="w", wait_ms=20_000)).executions
    await client.fail([Failure(lease.execution_id, lease.token, "OSError")])
    (failed,) = [one for one in (await client.findings()).findings if one.subject == "schedules"]
    assert (failed.title, failed.id) == ("Schedule sync is failing", job.job_id)
    dead = ("warning", "1 dead letter in the last hour", "default: OSError (1)")
    assert await findings_about(client, "dead") == [dead]

    await client.pause_job(job.job_id)
    await cluster.advance(seconds=3_601)
    assert await findings_about(client, "schedules") + await findings_about(client, "dead") == []


async def test_the_list_is_bounded(cluster):
    client = cluster.client()
    before = (await client.findings()).total
    await client.create_many([NewJob(f"q{number}") for number in range(120)])
    await cluster.advance(seconds=31)
    listed = await client.findings()
    assert (len(listed.findings), listed.total) == (100, before + 120)
    assert {one.severity for one in listed.findings} == {"critical"}
    await client.create_many([NewJob(schedule=Cron("0 3 1 1 *"))] * 150)
    await cluster.advance(seconds=31)
    assert (await client.findings()).total == before + 120 + 1  # they have one cause


@virtual
async def test_a_new_leader_lists_findings_as_soon_as_it_serves(monkeypatch):
    async def ask_in_memory(_forwarder, url, request):
        for node in nodes.nodes.values():
            if node.me.http_url == url:
                return await node.application.handle(request)
        raise Unavailable(f"{url}: no response")

    monkeypatch.setattr(Forwarder, "ask", ask_in_memory)
    nodes = await AuthNodes("abc").start()
    await nodes.create()
    await nodes.client().put_job("sync", schedule=Every(interval_ms=10_000))
    nodes.kill(old := (await nodes.serving()).me.name)
    for pause_s in (0, 0.01, 1, 10, 60):
        await asyncio.sleep(pause_s)
        titles = [one["title"] for one in (await nodes.admin("GET", "/v1/attention"))["findings"]]
        assert f"Node {old} is unreachable" in titles
    assert "Queue q is stuck" in titles


@virtual
async def test_a_limited_key_learns_of_a_lost_quorum_from_the_responding_node():
    nodes = await AuthNodes("abc").start()
    key = await nodes.create_key("tenant", "read", queues=["q"])
    await nodes.create()
    leader = await nodes.serving()
    first, second = nodes.others(leader)

    async def titles(query=""):
        reply = await nodes.ask(key, "GET", f"/v1/attention{query}", node=leader.me.name)
        return [one["title"] for one in reply.body["findings"]]

    assert await titles() == []
    nodes.kill(first)
    await asyncio.sleep(5)
    assert await titles() == [f"Node {first} is cut off from node {leader.me.name}"]
    nodes.kill(second)
    await asyncio.sleep(3)
    assert (await titles("?subject=cluster"))[0] == "The cluster has no leader"
    assert (await titles())[-1] == "Cannot check the backlog of the queues"


@pytest.mark.parametrize(
    ("as_seen_by_leader", "own_view", "expected"),
    [
        ({}, {}, []),
        ({"connected": False}, {}, ["Node b is cut off from node a"]),
        ({"standing": "joining"}, {}, ["Node b is not a voter yet"]),
        ({"match_index": 4_000}, {}, []),
        ({"match_index": 3_999}, {}, ["Node b is behind"]),
        ({}, {"obstacle": "its log is damaged"}, ["Node b has a problem"]),
        ({}, {"disk_state": "low"}, ["Node b is low on disk space"]),
        ({}, {"disk_state": "full"}, ["The disk of node b is full"]),
        ({}, {"memory_warning": "61 %"}, ["The cluster is low on memory"]),
        ({}, {"clock_warning": "2 s ahead"}, ["The clocks disagree"]),
        ({}, {"version": "0.0.1"}, ["The nodes run different versions"]),
        (
            {},
            {"archive": messages.ArchiveView(state="degraded")},
            ["The archive of node b is degraded"],
        ),
    ],
)
def test_a_problem_of_another_node_is_listed(as_seen_by_leader, own_view, expected):
    a = messages.NodeView("a", "", "leader", True, 9_000, None, "voter")
    b = replace(a, name="b", role="follower", **as_seen_by_leader)
    leader = messages.ClusterView(
        **{"cluster": "c", "node": "a", "version": "1", "role": "leader", "serving": True},
        **{"leader": "a", "term": 1, "commit_index": 9_000, "applied_index": 9_000},
        **{"log_time_ms": 0, "nodes": [a, b], "queues": [], "totals": {}},
    )
    views = leader, replace(leader, node="b", role="follower", **own_view)
    statuses = [messages.NodeStatus(name=view.node, http_url="", view=view) for view in views]
    found = rules.check_cluster(messages.NodeStatusList("b", statuses))
    assert [one.title for one in found] == expected
