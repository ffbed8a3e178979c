"""Writes through a follower whose first response is lost: each reports its true outcome."""

import asyncio

import pytest

from support.api_keys import APP, ON_CALL, TESTER
from support.client_relay import Relay, dropped, rewritten
from support.real_clusters import RealCluster
from timeball.client import Cron, Failure, NewJob

YEARLY = Cron("0 3 1 1 *")


async def follower_url(cluster, client):
    leader = (await client.cluster(consistency="strong")).leader
    return next(cluster.url(name) for name in cluster.names if name != leader)


async def make_dead_letters(client, queue, count):
    await client.create_many([NewJob(queue=queue)] * count)
    held = []
    while len(held) < count:
        claimed = await client.claim(worker="w", queue=queue, max_executions=count, wait_ms=5_000)
        held += claimed.executions
    await client.fail([Failure(one.execution_id, one.token, non_retryable=True) for one in held])


@pytest.mark.asyncio(loop_scope="session")
async def test_a_conditional_put_whose_response_is_lost_reports_its_change(shared_cluster):
    async with TESTER.client(shared_cluster.urls) as direct:
        await direct.put_job("lost-put", schedule=YEARLY)
        with Relay(await follower_url(shared_cluster, direct)) as relay:
            relay.faults.append(dropped)
            async with APP.client(relay.url) as client:
                put = await client.put_job("lost-put", schedule=YEARLY, priority=1, if_version=1)
            assert len(relay.requests) == 2
        assert (put.status, put.version) == ("changed", 2)
        await direct.cancel(put.job_id)


async def test_a_replay_by_filter_moves_one_page_across_a_change_of_leader(tmp_path):
    loop = asyncio.get_running_loop()
    async with RealCluster.in_directory(tmp_path) as cluster, TESTER.client(cluster.urls) as direct:
        await make_dead_letters(direct, "q", 30)
        leader = (await direct.cluster(consistency="strong")).leader

        def kill_the_leader_and_say_nothing(_head, _body):
            asyncio.run_coroutine_threadsafe(cluster.kill(leader), loop).result()
            return b""

        with Relay(await follower_url(cluster, direct)) as relay:
            relay.only = "POST"
            relay.faults.append(rewritten(kill_the_leader_and_say_nothing, close=True))
            async with ON_CALL.client(relay.url) as client:
                moved = await client.replay_matching(queue="q", limit=10)
        assert moved == 10
        assert (await direct.queue("q", consistency="strong")).dead == 20
