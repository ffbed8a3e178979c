"""A follower that is cut off from its peers still responds, with the barrier before an erase."""

import asyncio
import random

from support.sim import store
from support.sim.clients.real_client import real_client, urls_of
from support.sim.script import ScriptedCluster

LARGE = "x" * 100_000


def test_a_client_of_a_follower_that_has_missed_an_erase_still_submits_large_values():
    async def script(cluster: ScriptedCluster) -> None:
        run, leader = cluster.run, await cluster.leader()
        store.CURRENT.set(run.stored.store)
        follower = next(one for one in run.places.values() if one is not leader)
        urls = urls_of([follower, leader])
        client, admin = (
            real_client(run._around, each, "client", cluster.client.process, random.Random(1))
            for each in (urls, urls[1:])
        )
        await asyncio.sleep(3)
        client._policy.nodes.answered(urls[0])
        await client.create(payload=LARGE)  # it learns to write to the leader directly

        for other in run.places.keys() - {follower.name}:
            run.network.cut(follower.name, other)
            run.network.cut(other, follower.name)
        await asyncio.sleep(3)
        await admin.cancel(erased := (await admin.create(payload=LARGE + "erased")).job_id)
        assert (await admin.erase_jobs(erased)).stored_values == 1

        created = await client.create(payload=LARGE + "other")
        assert await admin.load((await admin.job(created.job_id)).payload) == LARGE + "other"

    cluster = ScriptedCluster()
    with cluster.run.stored.store.patches():
        cluster.play(script)
