"""Clients, workers and nodes name their release, so that a later one can refuse an old peer."""

import asyncio

from aiohttp import web
from aiohttp.test_utils import RawTestServer

from support.api_keys import READER
from timeball.client import Client, SyncClient, Worker
from timeball.client.runtime.release import VERSION


async def test_every_response_names_the_release_of_its_node(shared_cluster):
    requests = [("GET", "/healthz"), ("GET", "/no/route"), ("POST", "/v1/jobs")]
    async with READER.session() as session:
        for url in shared_cluster.urls:  # followers forward the write
            for method, path in requests:
                async with session.request(method, url + path, json={"priority": "?"}) as response:
                    assert response.headers.getall("Timeball-Release") == [VERSION]


async def test_clients_and_workers_name_their_release():
    agents = {}
    claimed = asyncio.Event()

    async def record(request):
        agents[request.path] = request.headers["User-Agent"]
        if request.path == "/v1/claims":
            claimed.set()
        return web.json_response({"rules": [], "applied_index": 1, "executions": []})

    async with RawTestServer(record) as server, Client(str(server.make_url(""))) as client:
        with SyncClient(str(server.make_url(""))) as blocking:
            await asyncio.to_thread(blocking.notification_rules)
        async with Worker(client, "default", print):
            await claimed.wait()
    assert len(agents) > 1
    assert set(agents.values()) == {f"timeball-python/{VERSION}"}
