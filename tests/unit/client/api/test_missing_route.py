"""A proxy responds 404 while it knows of no node."""

import asyncio

import pytest

from timeball.client import Client, Unavailable

CREATED = {"status": "created", "job_id": "7", "execution_id": "7-1"}


@pytest.fixture(
    params=[
        (b"404 page not found\n", "text/plain; charset=utf-8"),
        (b"", "text/html"),
        (b'{"type":"about:blank","title":"Not Found","status":404}', "application/problem+json"),
    ],
    ids=["text", "empty", "problem"],
)
def no_route(request, kit):
    async def respond(seen):
        return kit.Answer(404, request.param[0], content_type=request.param[1])

    paths = ("/v1/jobs", "/v1/events", "/v1/cluster", "/readyz")
    return dict.fromkeys(paths, respond)


def test_create_is_retried_until_the_route_is_back(kit, no_route):
    async def scenario():
        async with kit.peers(1) as [proxy], Client(proxy.url) as client:
            proxy.usual |= no_route
            creating = asyncio.create_task(client.create())
            await asyncio.sleep(3)
            proxy.then("/v1/jobs", kit.Answer(201, CREATED))
            assert (await creating).job_id == "7"

    kit.run(scenario())


@pytest.mark.parametrize("call", [Client.create, lambda client: anext(client.events())])
def test_wrong_url_is_named_and_not_taken_for_a_missing_object(kit, no_route, call, caplog):
    async def scenario():
        async with kit.peers(1) as [proxy], Client(proxy.url, timeout_ms=8_000) as client:
            proxy.usual |= no_route
            with pytest.raises(Unavailable, match=r"responded 404 .* check the URL") as raised:
                await call(client)
            assert raised.value.http_status != 404

    kit.run(scenario())
    assert "responds 404, so check the URLs" in caplog.text


def test_calls_fail_at_once_after_the_failover_wait_until_the_api_has_a_route(kit, no_route):
    async def scenario():
        async with kit.peers(1) as [proxy], Client(proxy.url, failover_wait_ms=1_000) as client:
            proxy.usual |= no_route
            for message in ("responded 404", "was not sent"):
                with pytest.raises(Unavailable, match=message):
                    await client.create()
                await asyncio.sleep(1)
            proxy.then("/v1/cluster", kit.Answer(403, kit.problem("permission-denied", 403)))
            proxy.then("/v1/jobs", kit.Answer(201, CREATED))
            assert (await client.create()).job_id == "7"

    kit.run(scenario())
