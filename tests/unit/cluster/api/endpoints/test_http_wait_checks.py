"""`POST /v1/waits/check`."""

from support.auth_nodes import AuthNodes
from support.raft_harness import virtual
from timeball.cluster.api.endpoints import waits


async def check(nodes, targets):
    ready = (await nodes.admin("POST", "/v1/waits/check", {"waits": targets}))["ready"]
    return {each["index"]: each["execution"] and each["execution"]["state"] for each in ready}


@virtual
async def test_check_names_what_has_ended_or_is_unknown(monkeypatch):
    nodes = await AuthNodes().start()
    job = await nodes.admin("POST", "/v1/jobs", {})
    workflow_id = (await nodes.admin("POST", "/v1/workflows", {"steps": {"a": {}}}))["workflow_id"]
    execution = {"execution_id": job["execution_id"]}
    request = execution | {"message_id": "m"}
    await nodes.admin("POST", "/v1/requests", request | {"name": "price"})
    unknown = [{}, {"execution_id": job["job_id"]}, {"execution_id": workflow_id}]
    targets = [execution, request, {"workflow_id": workflow_id}, *unknown]
    assert await check(nodes, targets) == dict.fromkeys([3, 4, 5])

    await nodes.admin("POST", f"/v1/jobs/{job['job_id']}/cancel")
    await nodes.admin("POST", f"/v1/workflows/{workflow_id}/cancel")
    assert await check(nodes, targets) == dict.fromkeys(range(6)) | {0: "cancelled"}

    monkeypatch.setattr(waits, "rendered_size", lambda _: waits.MAX_PAGE_BYTES)
    assert await check(nodes, [execution] * 2) == {0: "cancelled", 1: None}
