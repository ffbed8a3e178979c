"""A search of the audit log finds the requests on a schedule's name, or on a limit's key."""

from datetime import timedelta

import pytest

from support.auth_nodes import AuthNodes
from support.raft_harness import virtual
from timeball.client import App, Every
from timeball.client.testing import VirtualCluster

DAILY = Every(timedelta(days=1))


async def actions(client, target):
    return [entry.action async for entry in client.audit_log(target=target)][::-1]


@virtual
async def test_name_finds_every_entry_of_each_schedule_that_has_had_it():
    client = (await AuthNodes().start()).client()
    other = await client.put_job("other", schedule=DAILY)
    await client.pause_job(other.job_id)
    first = await client.put_job("sync", schedule=DAILY)
    await client.skip_next(first.job_id)
    await client.pause_job(first.job_id)
    await client.cancel(first.job_id)
    of_first = await actions(client, first.job_id)
    assert len(of_first) == 3, "an id finds only the requests that gave it"
    assert await actions(client, "sync") == ["putJob", *of_first]
    second = await client.put_job("sync", schedule=DAILY)
    await client.pause_job(second.job_id)
    assert await actions(client, "sync") == ["putJob", *of_first, "putJob", "pauseJob"]


@pytest.mark.parametrize("name", ["ann", "ann@example.com"])
async def test_name_that_put_schedule_gave_finds_its_entries(name):
    @App("shop").task(name="bill")
    async def bill() -> None: ...

    async with VirtualCluster() as cluster:
        for each in "bob", name:
            await cluster.client().pause_job((await bill.aput_schedule(each, DAILY)).job_id)
        assert await actions(cluster.client(), name) == ["putJob", "pauseJob"]
        await bill.adelete_schedule(name)
        assert len(await actions(cluster.client(), name)) == 3


@virtual
async def test_key_of_a_limit_finds_its_entries_for_those_who_see_the_limit():
    nodes = await AuthNodes().start()
    client = nodes.client()
    keys = ["acme", "acme 2", 'key="acme"', "müller"]
    await client.set_limit("api", max_concurrency=5)
    for key in keys:
        await client.pause_limit("api", key=key)
        await client.hold_limit("api", timedelta(minutes=1), key=key)
    for key in keys:
        assert await actions(client, key) == ["updateLimit", "holdLimit"]
    limited = await nodes.create_key("shop", "read", queues=("shop",))
    assert await actions(nodes.client(limited), "acme") == []


@virtual
async def test_name_of_another_queues_schedule_finds_nothing():
    nodes = await AuthNodes().start()
    key = await nodes.create_key("shop", "read", queues=("shop",))
    job = await nodes.client().put_job("sync", queue="mail", schedule=DAILY)
    await nodes.client().pause_job(job.job_id)
    assert await actions(nodes.client(key), "sync") == []
