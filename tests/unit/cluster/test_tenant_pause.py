"""A tenant's pause, across failovers and backups, and for workers that prefetch."""

import asyncio
import io

from support.auth_nodes import AuthNodes
from support.raft_harness import virtual
from timeball.client import NewJob, Worker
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
