"""An erase of a stored value, which a node or a later leader has not seen for itself."""

import asyncio

from support.sim import store
from support.sim.clients.real_client import real_client, urls_of
from support.sim.script import ScriptedCluster
from timeball.client import Success

LARGE = "x" * 100_000


def play(script):
    """Call the script with the cluster, its leader and a follower."""

    async def begin(cluster):
        store.CURRENT.set(cluster.run.stored.store)
        await asyncio.sleep(5)  # the feature level rises
        leader = await cluster.leader()
        await script(cluster, leader, next(x for x in cluster.run.places.values() if x != leader))

    cluster = ScriptedCluster()
    with cluster.run.stored.store.patches():
        cluster.play(begin)


def client_of(cluster, *places):
    around, process = cluster.run._around, cluster.client.process
    return real_client(around, urls_of(places), "client", process, cluster.client.rng)


async def erase_value(admin):
    await admin.cancel(erased := (await admin.create(payload=LARGE)).job_id)
    assert (await admin.erase_jobs(erased)).stored_values == 1


def test_a_client_of_a_follower_that_is_cut_off_submits_an_erased_value():
    async def script(cluster, leader, follower):
        client, admin = client_of(cluster, follower, leader), client_of(cluster, leader)
        client._policy.nodes.answered(*urls_of([follower]))
        await client.create(payload="small")  # it learns to write to the leader directly
        for other in sorted(cluster.run.places.keys() - {follower.name}):
            cluster.run.network.cut(follower.name, other)
            cluster.run.network.cut(other, follower.name)
        await asyncio.sleep(3)
        await erase_value(admin)

        created = await client.create(payload=LARGE)
        assert await admin.load((await admin.job(created.job_id)).payload) == LARGE

    play(script)


def test_a_leader_that_returns_refuses_a_value_that_another_leader_has_erased():
    async def script(cluster, leader, follower):
        worker, admin = client_of(cluster, leader), client_of(cluster, follower)
        await worker.create(payload=LARGE + "other")
        [held] = (await worker.claim(worker="w", lease_ms=60_000, wait_ms=1_000)).executions
        report = await worker._with_stored(Success(held.execution_id, held.token, LARGE))
        await admin.transfer_leadership(follower.name)
        await erase_value(admin)
        await admin.transfer_leadership(leader.name)

        await worker.complete([report])
        assert await worker.load((await worker.execution(held.execution_id)).result) == LARGE

    play(script)
