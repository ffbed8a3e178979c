"""The list of workers across queue-limited keys and leader changes, and metrics by task."""

from support.auth_nodes import AuthNodes
from support.raft_harness import virtual
from timeball.cluster.monitoring.activity import LABELLED_TASKS


@virtual
async def test_limited_api_key_sees_and_changes_only_its_own_queues_of_a_worker():
    nodes = await AuthNodes().start()
    key = await nodes.create_key("tenant", "read", "work", queues=["mine"])
    theirs = {"queue": "theirs", "tasks": ["secret"], "concurrency": 3}
    await nodes.admin("PUT", "/v1/workers/w", {"host": "h", "queues": [theirs, {"queue": "mine"}]})
    await nodes.admin("POST", "/v1/jobs", {"queue": "theirs"})
    await nodes.admin("POST", "/v1/claims", {"queue": "theirs", "worker": "w", "tasks": ["secret"]})
    (seen,) = (await nodes.ask(key, "GET", "/v1/workers")).body["workers"]
    assert (seen["queues"], seen["tasks"], seen["running"]) == (["mine"], [], 0)
    assert (await nodes.ask(key, "GET", "/v1/workers/w/executions")).body["executions"] == []
    assert (await nodes.ask(key, "DELETE", "/v1/workers/w")).body == {"removed": True}
    (left,) = (await nodes.admin("GET", "/v1/workers"))["workers"]
    assert (left["host"], left["queues"], left["tasks"]) == ("h", ["theirs"], ["secret"])


@virtual
async def test_new_leader_lists_lease_holders_at_once_and_other_workers_when_they_claim():
    nodes = await AuthNodes("abc").start()
    await nodes.admin("POST", "/v1/jobs", {"task": "t"})
    for name in ("busy", "idle"):
        await nodes.admin("POST", "/v1/claims", {"worker": name, "tasks": ["t"]})
    nodes.kill((await nodes.serving()).me.name)
    (busy,) = (await nodes.admin("GET", "/v1/workers"))["workers"]
    assert (busy["name"], busy["running"], busy["executions"][0]["task"]) == ("busy", 1, "t")
    assert (await nodes.admin("POST", "/v1/workers/busy/quiet"))["warnings"] == []
    await nodes.admin("POST", "/v1/claims", {"worker": "idle", "tasks": ["t"]})
    _, idle = (await nodes.admin("GET", "/v1/workers"))["workers"]
    assert (idle["name"], idle["tasks"]) == ("idle", ["t"])


@virtual
async def test_metrics_by_task_are_bounded_and_escaped():
    nodes = await AuthNodes().start()
    names = ['a"\n', *map(str, range(LABELLED_TASKS + 4))]
    jobs = [{"task": name, "partition_key": "p"} for name in (*names, "unserved")]
    await nodes.admin("POST", "/v1/jobs/batch", {"jobs": jobs})
    claim = {"worker": "w", "max_executions": 1_000, "tasks": names}
    leased = (await nodes.admin("POST", "/v1/claims", claim))["executions"]
    items = [{"execution_id": one["execution_id"], "token": one["token"]} for one in leased]
    await nodes.admin("POST", "/v1/executions/fail", {"items": items})
    lines = (await nodes.admin("GET", "/metrics")).decode().splitlines()
    start = 'timeball_task_attempts_total{outcome="failed",'
    failed = [line.removeprefix(start) for line in lines if line.startswith(start)]
    assert len(failed) == LABELLED_TASKS + 1
    assert failed[0] == r'queue="default",task="a\"\n"} 1'
    assert failed[-1] == 'queue="(other)",task="(other)"} 5'
    assert 'timeball_unserved_executions{queue="default"} 1.0' in lines
