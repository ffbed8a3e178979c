"""The clients that stand in for a user's own keep its overrides, its patches and its state."""

import asyncio
from unittest import mock

from support.virtual_handlers import current_settings
from timeball.client import (
    Client,
    SyncClient,
    Worker,
    configure,
    current_client,
    current_sync_client,
    use_client,
)
from timeball.client.testing import VirtualCluster

CREATED = {"status": "created", "job_id": "7", "execution_id": "7-1764480000000"}
AT_41 = {"Timeball-Applied-Index": "41"}


def test_async_form_of_a_sync_client_uses_its_overrides_and_its_index(kit):
    class Tagging(SyncClient):
        def create(self, **options):
            return super().create(tags=["own"], **options)

    async def use(client):
        async with client:
            await client.create(payload=1)
            return [queue async for queue in client.queues()]

    with kit.serving() as peer, Tagging(peer.url) as own, use_client(own):
        peer.then("/v1/jobs", *[kit.Answer(201, CREATED, AT_41)] * 2)
        peer.then("/v1/queues", kit.Answer(200, {"queues": [], "cursor": None, "applied_index": 1}))
        assert asyncio.run(use(current_client())) == []
        assert current_client().seen_index == 41
        current_client().seen_index = 50
        assert own.seen_index == 50
        assert own.create().job_id == "7", "the block has not closed it"
    assert peer.to("/v1/jobs")[0].body["tags"] == ["own"]


def test_handler_in_a_thread_uses_a_patched_sync_client_and_its_workers_overrides(kit):
    class Tagging(Client):
        async def create(self, **options):
            return await super().create(tags=["own"], **options)

    def handler(context):
        with context.sync_client as client:
            client.create(payload=1)
            return [client.seen_index, client.job("7")]

    async def scenario():
        async with kit.peers(1) as [peer], Tagging(peer.url) as client:
            peer.then("/v1/claims", kit.granted(kit.delivery(1)))
            peer.then("/v1/jobs", kit.Answer(201, CREATED, AT_41))
            async with Worker(client, "default", handler):
                await peer.until(lambda: peer.to("/v1/executions/complete"))
        assert peer.to("/v1/jobs")[0].body["tags"] == ["own"]
        assert peer.to("/v1/executions/complete")[0].body["items"][0]["result"] == [41, "patched"]

    with mock.patch.object(SyncClient, "job", return_value="patched"):
        kit.run(scenario())


async def test_current_client_in_a_handlers_process_has_the_workers_settings():
    async with VirtualCluster(patience_s=50) as cluster:
        client = cluster.client(timeout_ms=1_234, read_your_writes=False)
        job = await client.create()
        async with Worker(client, "default", current_settings, run_in="process"):
            await cluster.run_due()
        execution = await client.execution(job.execution_id)
    assert execution.result == [1_234, False, list(client.connection_settings.urls)]


def test_closing_the_configured_clients_does_nothing(kit):
    async def close_and_create():
        await current_client().close()
        return await current_client().create()

    with kit.serving() as peer:
        peer.then("/v1/jobs", *[kit.Answer(201, CREATED)] * 2)
        configure(peer.url)
        try:
            current_sync_client().close()
            assert current_sync_client().create().job_id == "7"
            assert asyncio.run(close_and_create()).job_id == "7"
        finally:
            configure()
