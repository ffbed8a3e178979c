"""An erase by tenant, and of a value that tasks call by different names."""

from datetime import timedelta
from uuid import UUID

import pytest

from support.personal_data import HOURLY
from timeball.client import App, Worker, Workflow, current_execution
from timeball.client.testing import VirtualCluster

ORG = UUID("5f0c7c1e-8a53-4d0b-9d55-3f2f6a1b7c90")


@pytest.fixture
async def cluster():
    async with VirtualCluster() as cluster:
        yield cluster


async def finished(client, args, **options):
    job = await client.create(payload={"task": "t", "args": args}, **options)
    await client.cancel(job.job_id)
    return job.execution_id


async def erase(client, **filters):
    done = await client.erase_jobs(**filters)
    return done.erased, sorted(one.id for one in done.uncertain)


@pytest.mark.parametrize("value", [str(ORG), "acme", "ann@example.com", 4_815_162])
async def test_value_under_another_name_is_named(cluster, value):
    client = cluster.client()
    own = await finished(client, {"org_id": value})
    others = [
        await finished(client, {"company_id": value, "address": "ann@example.org"}),
        await finished(client, {"rows": [{"owner": value}]}),
        await finished(client, {}, partition_key=str(value)),
    ]
    await finished(client, {"company_id": "other", "large": "x" * 70_000}, queue="acme")
    assert await erase(client, args={"org_id": value}) == ([own], others)


@pytest.mark.parametrize("value", [7, 19_999, True, "de"])
async def test_common_value_in_another_argument_is_not_named(cluster, value):
    client = cluster.client()
    own = await finished(client, {"org_id": value})
    await finished(client, {"page": value})
    assert await erase(client, args={"org_id": value}) == ([own], [])


async def test_declared_tenant_relates_the_argument_to_jobs_without_it(cluster):
    client, app = cluster.client(), App("crm", tenant="org_id")

    @app.task
    async def load(org_id: int) -> None: ...

    async with Worker(client, tasks=app):
        await cluster.advance(timedelta(seconds=1))
    earlier = await finished(client, {"org_id": 7})
    inherited = await finished(client, {"company_id": 7}, tenant=7)
    await finished(client, {"org_id": 7, "page": 7}, tenant=8, queue="moved")
    await finished(client, {"page": 7})
    found = await client.erase_jobs(args={"org_id": 7}, queue="default", dry_run=True)
    assert (found.erased, [one.id for one in found.uncertain]) == ([earlier], [inherited])
    assert await erase(client, tenant=7) == ([inherited], [earlier])


async def test_erase_by_tenant_takes_all_its_work_and_names_a_running_schedule(cluster):
    client, app = cluster.client(), App("crm", tenant="org_id")

    @app.task
    async def greet(address: str) -> str:
        return address

    @app.task
    async def welcome(org_id: str, address: str) -> None:
        await current_execution().call("child", greet, address)
        current_execution().follow_up(greet.step(address))

    async with Worker(client, tasks=app):
        for org, address in (("ada", "Ada1815"), ("bob", "Bob1900")):
            await welcome.aenqueue(org, address)
            await Workflow(welcome.step(org, address)).aenqueue()
            await welcome.aput_schedule(f"hourly-{org}", HOURLY, org, address)
        await cluster.advance(timedelta(minutes=70))
    others = await client.erase_jobs(tenant="bob", dry_run=True)
    first = await client.erase_jobs(tenant="ada")
    assert [(one.kind, one.state) for one in first.unfinished] == [("schedule", "active")]
    await welcome.adelete_schedule("hourly-ada")
    last = await client.erase_jobs(tenant="ada")
    assert (last.unfinished, last.uncertain, last.warnings) == ([], [], [])
    stored = [repr(job) async for job in client.jobs()]
    assert not any("Ada1815" in job for job in stored)
    assert any("Bob1900" in job for job in stored)
    assert await client.erase_jobs(tenant="bob", dry_run=True) == others
