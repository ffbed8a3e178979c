"""API keys on three real nodes with TLS: forwarding, withdrawals, revocation and logs."""

import asyncio
import re

import aiohttp
import pytest

from timeball.cluster.dev.local_cluster import LocalCluster

pytestmark = pytest.mark.asyncio(loop_scope="session")

CLAIM = {"queue": "red", "worker": "w", "wait_ms": 60_000}


async def test_keys_work_through_a_follower_until_they_are_revoked(tmp_path) -> None:
    cluster = LocalCluster.in_directory(tmp_path, secure=True, process={"log_level": "debug"})
    async with cluster, cluster.session(90) as session, asyncio.timeout(90):
        leader_name = await cluster.leader()
        leader = cluster.url(leader_name)
        follower = cluster.url(next(name for name in cluster.names if name != leader_name))

        async def post(url, body=None, key=cluster.api_key):
            headers = {"Authorization": f"Bearer {key}"}
            async with session.post(url, json=body, headers=headers) as response:
                return response.status, await response.json(content_type=None)

        async def until(path, pattern):
            while True:
                async with session.get(leader + path) as response:
                    if re.search(pattern, await response.text()):
                        return
                await asyncio.sleep(0.02)

        request = {"name": "red", "roles": ["submit", "work", "read"], "queues": ["red"]}
        key = (await post(f"{leader}/v1/apikeys", request))[1]["key"]
        assert (await post(f"{follower}/v1/jobs", {"queue": "red"}, key))[0] == 201
        assert (await post(f"{follower}/v1/jobs", {"queue": "blue"}, key))[0] == 403
        assert (await post(f"{follower}/v1/jobs", {"queue": "red"}, key + "x"))[0] == 401
        assert len((await post(f"{follower}/v1/claims", CLAIM, key))[1]["executions"]) == 1

        # The header that marks a forwarded request is no credential.
        forged = {"Authorization": "Bearer none", "Timeball-Hops": "1"}
        async with session.post(f"{leader}/v1/jobs", json={}, headers=forged) as response:
            assert response.status == 401

        # The follower withdraws the claim of a client that hangs up, under that client's key.
        abandoned = asyncio.ensure_future(post(f"{follower}/v1/claims", CLAIM, key))
        await until("/v1/queues/red", '"waiting_claims":1')
        abandoned.cancel()
        await until("/metrics", r'route="/v1/claims/withdraw",status="200"')
        await until("/v1/queues/red", '"waiting_claims":0')

        waiting = asyncio.ensure_future(post(f"{follower}/v1/claims", CLAIM, key))
        await until("/v1/queues/red", '"waiting_claims":1')
        bearer = {"Authorization": f"Bearer {key}"}
        async with session.get(f"{follower}/v1/events?after=oldest", headers=bearer) as stream:
            events = await stream.content.readany()
            assert (await post(f"{follower}/v1/apikeys/red/revoke"))[0] == 200
            with pytest.raises(aiohttp.ClientPayloadError):
                await stream.read()
        assert b'"queue":"red"' in events
        assert b"admin.action" not in events, "cluster-wide events are hidden from a limited key"
        status, problem = await waiting
        assert (status, "revoked" in problem["detail"]) == (401, True)

    for path in tmp_path.rglob("*"):
        if path.is_file() and path.name != "admin.key":
            content = path.read_bytes()
            assert key.encode() not in content, path
            assert cluster.api_key.encode() not in content, path
