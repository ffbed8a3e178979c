"""A worker changes no schedule, whichever release stored the fingerprint."""

import pytest
from msgspec.structs import replace

from compatibility.digests.schedules_app import TASKS, cancelled
from support.auth_nodes import AuthNodes
from support.raft_harness import virtual
from timeball.client import Worker
from timeball.client.tasks.periodic import PeriodicTasks
from timeball.client.testing import VirtualCluster
from timeball.cluster.api.writes.declarations import code_reconciler

FINGERPRINTS = {
    "0.4.0-0.14.0": "bee5e06a572bb4f2 b3de6734210def3a 43175b11f9012d26 9cbb63289ccac2c0",
    "0.15.0-0.16.0": "666781db0536a7c1 83a05f0fbfcc5fd4 566f6e1193e3943b 5442d5507b49c636",
}
"""What the workers of these releases send for `TASKS`."""
AS_LEFT = ["ended", "unchanged", "unchanged", "ended"]


@pytest.fixture
async def cluster():
    async with VirtualCluster() as cluster:
        yield cluster


@pytest.fixture
def unlisted(monkeypatch):
    """A dry run lists no fingerprints, as for a key that may only submit."""
    monkeypatch.setattr(
        code_reconciler.CodeReconciler, "with_fingerprints", lambda _, result, _queue: result
    )


async def declare_as(release, client, others=()):
    request = replace(PeriodicTasks(TASKS).request, others=others)
    pairs = zip(request.jobs, FINGERPRINTS[release].split(), strict=True)
    jobs = tuple(replace(job, fingerprint=fingerprint) for job, fingerprint in pairs)
    return [each.status for each in await client.declare_schedules(replace(request, jobs=jobs))]


async def operate(cluster, client):
    """Cancel, edit, pause and finish a schedule each. Return all jobs."""
    ids = {view.name: view.job_id async for view in client.schedules()}
    await client.cancel(ids["default.cancelled"])
    await client.update_job(ids["default.edited"], priority=9)
    await client.pause_job(ids["default.paused"])
    worker = Worker(client)
    worker.serve("default", succeed)
    async with worker:
        await cluster.advance(seconds=3)
    return await jobs_of(client)


async def succeed(_context): ...


async def jobs_of(client):
    return [(job.job_id, job.state, job.version, job.priority) async for job in client.jobs()]


@pytest.mark.parametrize("release", FINGERPRINTS)
async def test_worker_changes_no_schedule_that_an_earlier_release_has_declared(cluster, release):
    client = cluster.client()
    await declare_as(release, client)
    before = await operate(cluster, client)
    async with Worker(client, tasks=TASKS):
        await cluster.advance(seconds=20)
        assert await jobs_of(client) == before
        assert await declare_as(release, client) == AS_LEFT
    await cluster.advance(minutes=3)
    assert await declare_as(release, client) == AS_LEFT


@pytest.mark.parametrize("release", FINGERPRINTS)
async def test_submit_of_a_periodic_task_keeps_the_stored_fingerprint(cluster, unlisted, release):
    client = cluster.client()
    await declare_as(release, client)
    await operate(cluster, client)
    await cancelled.submit(client)
    assert (await declare_as(release, client))[0] == "unchanged"


@virtual
async def test_dry_run_lists_fingerprints_only_to_workers_of_the_queue():
    async def declare(role, queue, dry_run=True):
        job = {"queue": queue, "schedule": {"type": "cron", "expression": "@daily"}}
        jobs = [{"name": "mail.a", "module": "shop", "fingerprint": "1", "job": job}]
        body = {"jobs": jobs, "dry_run": dry_run}
        reply = await nodes.ask(keys[role], "POST", "/v1/schedules/declare", body)
        return reply.body["results"][0].get("fingerprints")

    nodes = await AuthNodes().start()
    keys = {role: await nodes.create_key(role, role) for role in ("submit", "work")}
    await declare("submit", "mail", dry_run=False)
    assert await declare("work", "mail") == ["1"]
    assert await declare("work", "other") is None
    assert await declare("submit", "mail") is None
