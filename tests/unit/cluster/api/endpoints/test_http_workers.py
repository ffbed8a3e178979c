"""Worker instructions over HTTP, and invalid worker names."""

import pytest

from timeball.cluster.state.schema import bounds

WORKER = "/v1/workers/w%2F1"
NOTHING = {
    "name": "w/1",
    "instruction": None,
    "instructed_at": None,
    "applied_index": 7,
    "warnings": [],
}


async def test_worker_instruction_can_be_set_read_and_cleared(api) -> None:
    reply = await api.request("GET", WORKER)
    assert (reply.status, reply.body) == (200, NOTHING)
    for verb in ("quiet", "terminate"):
        reply = await api.request("POST", f"{WORKER}/{verb}")
        assert (reply.status, reply.body["instruction"]) == (200, verb)
        assert reply.body["instructed_at"].endswith("Z")
        assert (await api.request("GET", WORKER)).body == {**reply.body, "warnings": []}
    for warnings in range(2):  # the second finds neither a worker nor an instruction
        reply = await api.request("POST", f"{WORKER}/resume", {})
        assert len(reply.body["warnings"]) == warnings
        assert (reply.status, {**reply.body, "warnings": []}) == (200, NOTHING)


async def test_worker_instruction_beyond_the_limit_gets_429_with_a_remedy(api, monkeypatch) -> None:
    monkeypatch.setattr(bounds, "MAX_INSTRUCTIONS", 1)
    await api.request("POST", f"{WORKER}/quiet")
    reply = await api.request("POST", "/v1/workers/another/quiet")
    assert (reply.status, reply.body["type"]) == (429, "urn:timeball:problem:overloaded")
    assert "resume some" in reply.body["detail"]


@pytest.mark.parametrize("method", ["GET", "POST"])
async def test_overlong_worker_name_is_rejected(api, method) -> None:
    verb = "/quiet" if method == "POST" else ""
    reply = await api.request(method, f"/v1/workers/{'w' * 129}{verb}")
    assert (reply.status, reply.field) == (400, "worker")
    assert not api.proposed


async def test_worker_instruction_rejects_unknown_fields_and_parameters(api) -> None:
    reply = await api.request("POST", f"{WORKER}/quiet", {"for_ms": 5})
    assert (reply.status, reply.field) == (400, "for_ms")
    reply = await api.request("POST", f"{WORKER}/quiet?for_ms=5")
    assert (reply.status, reply.field) == (400, "for_ms")
