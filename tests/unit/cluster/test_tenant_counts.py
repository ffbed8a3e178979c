"""The list of tenants against a count of the jobs themselves, and what it costs."""

import random
from collections import Counter
from contextlib import suppress
from datetime import datetime
from urllib.parse import quote

import pytest

from support.auth_nodes import AuthNodes
from support.raft_harness import virtual
from timeball.client import After, Conflict, Failure, NewJob, Retry
from timeball.client.testing import VirtualCluster
from timeball.cluster.api.endpoints import tenants
from timeball.cluster.state.model.records import Execution

TENANTS = [None, *(f"t{number}" for number in range(7))]


async def counted_one_by_one(cluster, client):
    counts = Counter()
    async for one in client.search_executions(state="unfinished"):
        if one.tenant and one.state in ("leased", "running"):
            counts[one.tenant, "running"] += 1
        elif one.tenant:
            counts[one.tenant, "waiting"] += 1
            counts[one.tenant, "due"] += datetime.fromisoformat(one.due_at) <= cluster.now
    return +counts


async def listed(client):
    views = await client.tenants()
    kinds = ("waiting", "due", "running")
    return +Counter({(x.tenant, kind): getattr(x, kind) for x in views for kind in kinds})


@pytest.mark.parametrize("packs", [False, True])
async def test_counts_follow_random_changes(request, packs):
    if packs:
        request.getfixturevalue("forced_packing")
    rng = random.Random(packs)
    retry = Retry(initial_ms=20_000)
    jobs = []
    seen = Counter()
    async with VirtualCluster() as cluster:
        client = cluster.client()
        for _ in range(60):
            queue = rng.choice("ab")
            later = After(delay_ms=rng.randrange(60_000))
            match rng.randrange(7) if jobs else 0:
                case 0 | 1:
                    job = NewJob(
                        queue=queue, tenant=rng.choice(TENANTS), schedule=later, retry=retry
                    )
                    jobs += await client.create_many([job] * rng.choice([1, 20]))
                case 2:
                    claim = {"max_executions": 9, "wait_ms": 0, "lease_ms": 30_000}
                    held = (await client.claim(worker="w", queue=queue, **claim)).executions
                    if held:
                        await client.fail([Failure(x.execution_id, x.token) for x in held[::2]])
                case 3:
                    with suppress(Conflict):
                        await client.update_job(rng.choice(jobs).job_id, schedule=later)
                case 4:
                    await client.cancel(rng.choice(jobs).job_id)
                case 5:
                    other = "a" if queue == "b" else "b"
                    action = await client.start_bulk("move", queue=queue, to_queue=other)
                    await client.wait_for_bulk(action.bulk_id)
                case 6:
                    action = await client.start_bulk("run_now", tenant=rng.choice(TENANTS[1:]))
                    await client.wait_for_bulk(action.bulk_id)
            await cluster.advance(seconds=rng.choice([0, 0.3, 4]))
            counts = await listed(client)
            assert counts == await counted_one_by_one(cluster, client)
            seen.update(kind for _, kind in counts)
    assert min(seen[kind] for kind in ("waiting", "due", "running")) > 10


async def test_list_reads_no_job_but_those_that_have_come_due_since_the_last(monkeypatch):
    read = []
    in_slices = tenants._in_slices

    def watched(call, items):
        read.extend(item for item in items if isinstance(item, Execution))
        return in_slices(call, items)

    monkeypatch.setattr(tenants, "_in_slices", watched)
    async with VirtualCluster() as cluster:
        client = cluster.client()
        for tenant in ("ann", None):
            for count, delay_ms in [(100, 0), (100, 3_600_000), (5, 10_000)]:
                job = NewJob(tenant=tenant, schedule=After(delay_ms=delay_ms))
                await client.create_many([job] * count)
        await cluster.advance(seconds=20)
        for _ in range(3):
            assert await listed(client) == {("ann", "waiting"): 205, ("ann", "due"): 105}
    assert len(read) == 5


async def test_pause_of_a_tenant_without_jobs_names_the_spellings_that_have_some(caplog):
    async with VirtualCluster() as cluster:
        client = cluster.client()
        await client.create(tenant="Acme", schedule=After(delay_ms=60_000))
        assert (await client.pause_tenant("Acme")).warnings == ()
        assert (await client.pause_tenant("ACME")).status == "changed"
        assert (await client.resume_tenant("ACME")).warnings == ()
    [warning] = [text for text in caplog.messages if "ACME" in text]
    assert warning.startswith("tenant 'ACME' has no waiting or running jobs")
    assert warning.endswith("you may mean 'Acme'")


@virtual
async def test_limited_key_learns_no_tenant_of_another_queue():
    nodes = await AuthNodes("a").start()
    key = await nodes.create_key("mail", "read", queues=["mail"])
    await nodes.admin("POST", "/v1/jobs", {"queue": "mail", "tenant": "ann"})
    for tenant in ("ann", "Bob"):
        await nodes.admin("POST", "/v1/jobs", {"queue": "billing", "tenant": tenant})
    steps = {"charge": {"queue": "billing"}}
    yearly = {"type": "cron", "expression": "0 0 1 1 *"}
    schedule = {"queue": "mail", "tenant": "cy", "schedule": yearly, "steps": steps}
    await nodes.admin("PUT", "/v1/jobs/by-name/close", schedule)
    assert len((await nodes.admin("GET", "/v1/tenants"))["tenants"]) == 3
    [ann] = (await nodes.ask(key, "GET", "/v1/tenants")).body["tenants"]
    assert (ann["tenant"], ann["waiting"]) == ("ann", 1)
    assert "Bob" not in str((await nodes.ask(key, "GET", "/v1/tenants?tenant=bob")).body)


@virtual
async def test_longest_names_fit_in_paths():
    nodes = await AuthNodes("abc").start()
    name = "\N{GRINNING FACE}" * 255
    await nodes.admin("POST", "/v1/jobs", {"tenant": name})
    await nodes.admin("POST", "/v1/claims", {"worker": name[:128]})
    await nodes.admin("POST", f"/v1/tenants/{quote(name)}/pause")
    [paused] = (await nodes.admin("GET", f"/v1/tenants?tenant={quote(name)}"))["tenants"]
    assert paused["paused_at"]
    await nodes.admin("POST", f"/v1/workers/{quote(name[:128])}/quiet")
    declared = {"name": name[:200], "queue": "q", "fingerprint": "1", "definition": {}}
    await nodes.admin("POST", "/v1/tasks", {"tasks": [declared]})
    await nodes.admin("POST", f"/v1/tasks/{quote(name[:200])}/jobs", {})
