"""The checkpoint writes with `limits`, as a worker sends them over HTTP."""

from support.auth_nodes import AuthNodes
from support.raft_harness import virtual


async def leased():
    """Return the nodes, a key for the limit "own", and a function that writes under one lease."""
    nodes = await AuthNodes().start()
    for name in ("own", "other"):
        await nodes.admin("PATCH", f"/v1/limits/{name}", {"max_concurrency": 1})
    key = (await nodes.client().create_api_key("k", "admin", queues="q", limits="own")).key
    await nodes.admin("POST", "/v1/jobs", {"queue": "q"})
    claim = {"queue": "q", "worker": "w", "wait_ms": 100}
    (held,) = (await nodes.admin("POST", "/v1/claims", claim))["executions"]

    async def write(limit="own", as_admin=False, **fields):
        item = {"execution_id": held["execution_id"], "token": held["token"], "name": limit}
        body = {"items": [{**item, "kind": "sleep", "limits": [{"name": limit}], **fields}]}
        path = "/v1/executions/checkpoint"
        if as_admin:
            return (await nodes.admin("POST", path, body))["results"][0]
        return (await nodes.ask(key, "POST", path, body)).body["results"][0]

    return nodes, key, held["execution_id"], write


@virtual
async def test_a_key_neither_acquires_nor_sees_a_limit_that_it_was_not_given():
    nodes, key, execution_id, write = await leased()
    assert (await write())["checkpoint"]["status"] == "done"
    assert (await write("other"))["status"] == 403
    await write("other", as_admin=True, name="step")
    assert (await write("other", name="step", settle=True))["status"] == 403
    listed = await nodes.ask(key, "GET", f"/v1/executions/{execution_id}/checkpoints")
    assert [each["limits"] for each in listed.body["checkpoints"]] == [[{"name": "own"}], []]
    assert (await write(name="step"))["checkpoint"]["acquisition"]["limits"] == []


@virtual
async def test_a_poll_that_cannot_succeed_writes_nothing():
    nodes, _, _, write = await leased()
    await nodes.admin("PATCH", "/v1/limits/own", {"paused": True})
    assert (await write())["verdict"] == "accepted"
    before = (await nodes.admin("GET", "/v1/cluster"))["applied_index"]
    polled = (await write())["checkpoint"]
    assert (polled["status"], polled["remaining_ms"]) == ("pending", 200)
    assert (await nodes.admin("GET", "/v1/cluster"))["applied_index"] == before
    await nodes.admin("PATCH", "/v1/limits/own", {"paused": False})
    assert (await write())["checkpoint"]["status"] == "done"


@virtual
async def test_an_invalid_acquisition_is_refused_and_its_lease_goes_on():
    _, _, _, write = await leased()
    for fields in ({"limits": []}, {"delay_ms": 1}, {"kind": "value"}, {"settle": True}):
        assert (await write(**fields))["verdict"] == "refused", fields
    assert (await write(token=1))["verdict"] == "stale"
    assert (await write())["verdict"] == "accepted"
    wrong_key = [{"name": "own", "key": "another"}]
    assert (await write(settle=True, limits=wrong_key))["verdict"] == "refused"
    assert (await write(settle=True))["checkpoint"]["acquisition"]["settled"]
