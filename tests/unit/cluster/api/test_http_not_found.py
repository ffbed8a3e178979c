"""A node that may be behind catches up before it responds 404."""

import pytest

from timeball.client.errors import NotFound
from timeball.cluster.api.pipeline.router import Router
from timeball.cluster.api.routes import all_routes
from timeball.cluster.http.messages import Request
from timeball.cluster.raft.errors import NotConfirmed

MISSING = [
    "/v1/jobs/77",
    "/v1/jobs/77/explain",
    "/v1/jobs/by-name/late",
    "/v1/jobs?queue=late",
    "/v1/executions/77-1",
    "/v1/executions?queue=late",
    "/v1/executions?job=77",
    "/v1/dead?queue=late",
]


async def get(api, target: str):
    path, _, query = target.partition("?")
    route, parameters = Router(all_routes(api.services)).find("GET", path)
    return await route.handler(Request(method="GET", path=path, query=query, parameters=parameters))


@pytest.mark.parametrize("target", MISSING)
async def test_node_that_cannot_catch_up_does_not_respond_404(api, target) -> None:
    async def cut_off(index: int, *, strong: bool) -> None:
        assert strong
        raise NotConfirmed("no leader is known")

    with pytest.raises(NotFound):
        await get(api, target)
    api.replica.read = cut_off
    with pytest.raises(NotConfirmed):
        await get(api, target)


async def test_read_finds_an_object_that_arrives_while_the_node_catches_up(api) -> None:
    reads = []

    async def catch_up(index: int, *, strong: bool) -> None:
        reads.append(strong)
        await api.request("POST", "/v1/jobs", {"queue": "late"})

    api.replica.read = catch_up
    for _ in range(2):
        assert len((await get(api, "/v1/jobs?queue=late")).message.jobs) == 1
    with pytest.raises(NotFound):
        await get(api, "/v1/jobs/77?consistency=strong")
    assert reads == [True, True], "a successful or strong read needs no second check"
