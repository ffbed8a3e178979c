"""A tenant's pause, across failovers and backups, and for workers that prefetch."""

import asyncio
import io
from datetime import timedelta

import pytest

from support.auth_nodes import AuthNodes
from support.raft_harness import virtual
from timeball.client import App, NewJob, Worker, current_execution
from timeball.client.testing import VirtualCluster
from timeball.cluster.backup.restore import fence_old_cluster, load_backup


@virtual
async def test_pause_of_an_operator_survives_failovers_and_restarts():
    nodes = await AuthNodes("abc").start()
    operator = await nodes.create_key("on-call", "operate")
    assert (await nodes.ask(operator, "POST", "/v1/tenants/acme/pause")).status == 200
    claim = {"worker": "w", "wait_ms": 1_000, "max_executions": 9}
    for count in range(1, 4):
        for tenant in ("acme", "other"):
            await nodes.admin("POST", "/v1/jobs", {"tenant": tenant})
        await nodes.admin("POST", "/v1/cluster/snapshot")
        await asyncio.sleep(1)
        nodes.kill(leader := (await nodes.serving()).me.name)
        await asyncio.sleep(3)
        claimed = (await nodes.admin("POST", "/v1/claims", claim))["executions"]
        assert {one["tenant"] for one in claimed} == {"other"}
        (acme,) = (await nodes.admin("GET", "/v1/tenants?tenant=acme"))["tenants"]
        assert (acme["waiting"], acme["running"], bool(acme["paused_at"])) == (count, 0, True)
        await nodes.start(leader)
    await nodes.ask(operator, "POST", "/v1/tenants/acme/resume")
    claimed = (await nodes.admin("POST", "/v1/claims", claim))["executions"]
    assert [one["tenant"] for one in claimed].count("acme") == 3


async def test_backup_restores_the_pause():
    async with VirtualCluster() as cluster:
        await cluster.client().pause_tenant(42)
        await cluster.client().backup(file := io.BytesIO())
    _, state = load_backup(io.BytesIO(file.getvalue()))
    fence_old_cluster(state, 1)
    assert list(state.paused_tenants) == ["42"]


async def test_worker_gives_back_the_jobs_that_it_has_prefetched():
    started = []

    async def handler(context):
        started.append(context.tenant)
        await asyncio.sleep(60)

    async with VirtualCluster() as cluster:
        client = cluster.client()
        await client.create_many([NewJob(tenant="acme")] * 4)
        async with Worker(client, queue="default", handler=handler, concurrency=1, prefetch=3):
            await cluster.advance(seconds=1)
            assert (await client.tenants())[0].running == 4
            await client.pause_tenant("acme")
            await cluster.run_until_idle()
        assert (started, (await client.tenants())[0].waiting) == (["acme"], 3)


@pytest.mark.parametrize("paused", ["tenant", "queue", "limit"])
async def test_loop_of_short_sleeps_stops_in_a_pause_and_other_loops_go_on(paused):
    app = App("crm", tenant="org")
    seats = app.limit("seats", max_concurrency=9)
    rounds = {"acme": [], "other": []}

    async def poll(org: str) -> None:
        run = current_execution()
        for number in range(40):
            await run.checkpoint("poll", rounds[org].append, number)
            await run.sleep("rest", timedelta(seconds=0.5))

    own = app.task(name="own", queue="own", limits=[seats] if paused == "limit" else [])(poll)
    other = app.task(name="other", queue="own" if paused != "queue" else "default")(poll)
    async with VirtualCluster(patience_s=60) as cluster, app.running():
        client = cluster.client()
        pause, resume, name = {
            "tenant": (client.pause_tenant, client.resume_tenant, "acme"),
            "queue": (client.pause_queue, client.resume_queue, "own"),
            "limit": (client.pause_limit, client.resume_limit, "seats"),
        }[paused]
        job = await own.aenqueue("acme")
        await other.aenqueue("other")
        await cluster.advance(seconds=2)
        await pause(name)
        before = len(rounds["acme"])
        await cluster.advance(seconds=30)
        assert len(rounds["acme"]) <= before + 1
        assert rounds["other"] == [*range(40)]
        await resume(name)
        await job.result()
    assert rounds["acme"] == [*range(40)]
