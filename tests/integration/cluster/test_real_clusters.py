"""A test that says nothing gets a secured cluster, whose keys have only their own roles."""

import aiohttp
import pytest

from support.api_keys import APP, CONFIGURED_KEYS, STORED_KEYS, WORKER, real_worker
from timeball.client import Unauthenticated

pytestmark = pytest.mark.asyncio(loop_scope="session")


async def test_default_cluster_requires_tls_and_an_api_key(shared_cluster):
    assert (shared_cluster.settings.tls.mode, shared_cluster.settings.secret) == ("require", b"")
    plain = shared_cluster.urls[0].replace("https:", "http:")
    async with aiohttp.request("GET", f"{plain}/v1/cluster") as response:
        assert response.status == 400
    async with APP.client(shared_cluster.urls, api_key="") as client:
        with pytest.raises(Unauthenticated):
            await client.cluster()


async def test_each_key_has_only_its_roles_and_a_worker_has_a_workers(shared_cluster):
    for key in (*CONFIGURED_KEYS, *STORED_KEYS):
        async with key.client(shared_cluster.urls) as client:
            assert sorted((await client.identity()).roles) == sorted(key.roles)
            async with real_worker(client, "identity", print).client as own:
                assert (await own.identity()).key_name == WORKER.name
