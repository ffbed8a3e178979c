"""Two steps with one name are refused, although a decoded map would keep only the last."""

import codecs

import msgspec
import pytest

from support.auth_nodes import ADMIN, AuthNodes
from support.raft_harness import virtual
from timeball.cluster.http.messages import Request

STEPS = {"first": {}, "load": {"payload": 1}, "TWIN": {"payload": 2}}
REFUSAL = "steps: more than one step is named 'load'"
ENCODINGS = {
    "json": lambda body: msgspec.json.encode(body).replace(b"TWIN", b"load"),
    "escaped": lambda body: (
        codecs.BOM_UTF8 + msgspec.json.encode(body).replace(b"TWIN", rb"lo\u0061d")
    ),
    "msgpack": lambda body: msgspec.msgpack.encode(body).replace(b"TWIN", b"load"),
}


async def send(nodes, method, path, body, encoding="json"):
    headers = {
        "authorization": f"Bearer {ADMIN}",
        "accept": "application/json",
        "content-type": "application/msgpack" if encoding == "msgpack" else "application/json",
    }
    request = Request(method, path, "", headers, ENCODINGS[encoding](body))
    response = await (await nodes.serving()).application.handle(request)
    return response.status, msgspec.json.decode(response.body)


async def workflows(nodes):
    return (await nodes.admin("GET", "/v1/workflows"))["workflows"]


@pytest.mark.parametrize("encoding", ENCODINGS)
@virtual
async def test_workflow_with_a_duplicate_step_name_is_rejected(encoding):
    nodes = await AuthNodes().start()
    job = {"schedule": {"type": "every", "interval_ms": 60_000}, "steps": STEPS}
    for request in (
        ("POST", "/v1/workflows", {"steps": STEPS}),
        ("PUT", "/v1/jobs/by-name/etl", job),
        ("POST", "/v1/schedules/apply", {"jobs": [{"name": "etl", "job": job}]}),
    ):
        status, problem = await send(nodes, *request, encoding)
        assert (status, problem["detail"][: len(REFUSAL)]) == (400, REFUSAL)
    assert await workflows(nodes) == []
    assert nodes.nodes["a"].group.state.named("etl") is None


@virtual
async def test_only_the_completion_with_a_duplicate_step_name_is_rejected():
    nodes = await AuthNodes().start()
    await nodes.admin("POST", "/v1/workflows", {"steps": {name: {} for name in "abcd"}})
    claim = {"worker": "w", "wait_ms": 1_000, "max_executions": 4}
    claimed = (await nodes.admin("POST", "/v1/claims", claim))["executions"]
    plain, good, bad, single = [
        {"execution_id": one["execution_id"], "token": one["token"]} for one in claimed
    ]
    items = [plain, good | {"steps": {"load": {}}}, bad | {"steps": STEPS}]
    _, reply = await send(nodes, "POST", "/v1/executions/complete", {"items": items})
    assert [one["verdict"] for one in reply["results"]] == ["accepted", "accepted", "stale"]
    assert REFUSAL in reply["results"][2]["refusal"]

    path = f"/v1/executions/{single['execution_id']}/complete"
    _, reply = await send(nodes, "POST", path, {"token": single["token"], "steps": STEPS})
    assert REFUSAL in str(reply)
    [workflow] = await workflows(nodes)
    assert workflow["step_counts"] == {"succeeded": 2, "dead": 2, "scheduled": 1}
