"""Every kind of request is rejected with a retry delay when the node is at capacity."""

from typing import Any

import msgspec
import pytest

from timeball.client.messages import Problem
from timeball.cluster.api.pipeline.app import ApiApplication, GroupAccess
from timeball.cluster.api.pipeline.forwarder import Forwarder
from timeball.cluster.api.routes import all_routes
from timeball.cluster.config import parse_settings
from timeball.cluster.dispatch.dispatcher import Dispatcher
from timeball.cluster.dispatch.interfaces import TooManyClaims
from timeball.cluster.http.messages import Request, Response
from timeball.cluster.raft.errors import Expired, Overloaded
from timeball.cluster.state.machine import StateMachine

CONFIG = """
name = "x"
[[nodes]]
name = "a"
raft = "127.0.0.1:7101"
http = "127.0.0.1:7001"
"""
HOLD = {"execution_id": "4096-1", "token": 1}


class FullDispatcher(Dispatcher):
    def __init__(self) -> None:
        pass

    def claim(self, _request: object) -> None:
        raise TooManyClaims("too many")


class FullNode:
    """An application whose proposals fail with scripted errors."""

    def __init__(self, tmp_path: Any, services_with: Any) -> None:
        self.errors: list[Exception] = []
        services = services_with(
            settings=parse_settings(CONFIG, tmp_path / "timeball.toml"),
            state=StateMachine(),
            dispatcher=FullDispatcher(),
            decide=self.decide,
            congested=lambda: False,
            wall_clock_ms=lambda: 1,
        )
        self.application = ApiApplication(
            all_routes(services),
            GroupAccess(
                serving=lambda: True,
                has_space=lambda: True,
                applied_index=lambda: 7,
                forwarder=Forwarder(lambda: None, "http://here"),
            ),
        )

    def decide(self, _operation: object) -> Any:
        raise self.errors.pop(0)

    async def post(self, path: str, body: object) -> Response:
        headers = {"content-type": "application/json"}
        return await self.application.handle(
            Request("POST", path, headers=headers, body=msgspec.json.encode(body))
        )


@pytest.fixture
def node(tmp_path: Any, services_with: Any) -> FullNode:
    return FullNode(tmp_path, services_with)


def problem(response: Response) -> Problem:
    return msgspec.json.decode(response.body, type=Problem)


@pytest.mark.parametrize("error", [Overloaded(), Expired()])
@pytest.mark.parametrize(
    ("path", "body"),
    [
        ("/v1/jobs", {}),
        ("/v1/jobs/batch", {"jobs": [{}] * 3}),
        ("/v1/executions/4096-1/complete", {"token": 1}),
        ("/v1/executions/complete", {"items": [HOLD] * 3}),
        ("/v1/executions/4096-1/fail", {"token": 1}),
        ("/v1/executions/fail", {"items": [HOLD] * 3}),
        ("/v1/executions/release", {"items": [HOLD] * 3}),
    ],
)
async def test_writes_get_503_with_retry_after_when_the_log_is_overloaded(
    node: FullNode, path: str, body: object, error: Exception
) -> None:
    node.errors = [error]
    response = await node.post(path, body)
    assert (response.status, response.headers["Retry-After"]) == (503, "1")
    assert problem(response).type.endswith(":overloaded")
    assert problem(response).outcome == "not_applied"
    assert problem(response).retry_after_ms > 0


async def test_claim_beyond_the_waiting_limit_gets_429_with_retry_after(node: FullNode) -> None:
    response = await node.post("/v1/claims", {"worker": "w"})
    assert (response.status, response.headers["Retry-After"]) == (429, "1")
    assert problem(response).outcome == "not_applied"


async def test_split_batch_whose_parts_are_all_rejected_is_reported_as_not_applied(
    node: FullNode,
) -> None:
    jobs = {"jobs": [{"payload": "x" * 60_000}] * 8}
    node.errors = [Overloaded(), Overloaded()]
    response = await node.post("/v1/jobs/batch", jobs)
    assert not node.errors, "the batch is proposed in two parts"
    assert response.status == 503
    assert problem(response).outcome == "not_applied"
