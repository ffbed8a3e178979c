"""The /v1/apikeys endpoints and admin events, on whole nodes in virtual time."""

import asyncio
import hashlib
import logging

import msgspec
import pytest

from support.auth_nodes import ADMIN, AuthNodes, read_stream
from support.raft_harness import virtual
from timeball.client.messages.key_secrets import generate_key
from timeball.cluster.state.schema import bounds

KEYS = "/v1/apikeys"
READER = {"name": "ci", "roles": ["read"]}


async def admin_events(nodes, key=ADMIN, node=None):
    target = "/v1/events?after=oldest&follow=false&type=admin"
    lines = (await read_stream(await nodes.ask(key, "GET", target, node=node))).splitlines()
    return [msgspec.json.decode(line[6:]) for line in lines if line.startswith(b"data: ")]


async def listed(nodes, query=""):
    return (await nodes.admin("GET", f"{KEYS}?{query}"))["api_keys"]


@virtual
async def test_created_api_key_works_until_it_is_revoked_or_expires():
    nodes = await AuthNodes().start()
    body = {"name": "ci", "roles": ["read", "submit", "read"], "queues": ["mail-*", "bills"]}
    reply = await nodes.ask(ADMIN, "POST", KEYS, body)
    assert (reply.status, reply.response.headers["Cache-Control"]) == (201, "no-store")
    assert (reply.body["roles"], reply.body["queues"]) == (["submit", "read"], ["bills", "mail-*"])
    brief = await nodes.admin("POST", KEYS, READER | {"name": "brief", "expires_after_ms": 5_000})

    async def statuses():
        return [(await nodes.ask(k["key"], "GET", "/v1/jobs")).status for k in (reply.body, brief)]

    assert await statuses() == [200, 200]
    assert (await nodes.admin("POST", f"{KEYS}/ci/revoke"))["state"] == "revoked"
    await asyncio.sleep(5.1)
    assert await statuses() == [401, 401]
    assert [(key["name"], key["state"], key["static"]) for key in await listed(nodes)] == [
        ("brief", "expired", False),
        ("ci", "revoked", False),
        ("root", "active", True),
    ]


@virtual
async def test_repeated_api_key_create_makes_one_key_and_no_node_stores_its_secret(caplog):
    caplog.set_level(logging.DEBUG)
    nodes = await AuthNodes().start()
    first = await nodes.admin("POST", KEYS, READER, timeball_request_id="r1")
    again = await nodes.admin("POST", KEYS, READER, timeball_request_id="r1")
    assert again == first | {"key": None}
    assert (await nodes.ask(first["key"], "GET", "/v1/jobs")).status == 200
    events = await admin_events(nodes)
    assert len(events) == 1
    digest = hashlib.sha256(first["key"].encode())
    snapshot = b"".join((await nodes.serving()).group.state.dump())
    assert digest.digest() in snapshot
    shown = f"{caplog.text}{events}{await listed(nodes)}"
    assert first["key"].encode() not in snapshot + shown.encode()
    assert digest.hexdigest() not in shown


@pytest.mark.parametrize(
    ("fields", "status", "field"),
    [
        ({"name": "a b"}, 400, "name"),
        ({"name": "tb_" + "x" * 43}, 400, "name"),
        ({"roles": []}, 400, "roles"),
        ({"roles": ["root"]}, 400, "roles[0]"),
        *(({"queues": ["ok", bad]}, 400, "queues[1]") for bad in ("*", "*-a", "a*b", "", "a\n")),
        ({"expires_at": "2001-01-01T00:00:00Z"}, 400, "expires_at"),
        ({"expires_at": "tomorrow"}, 400, "expires_at"),
        ({"expires_at": "2999-01-01T00:00:00Z", "expires_after_ms": 5}, 400, "expires_at"),
        ({"sha256": "tb_pasted-secret"}, 400, "sha256"),
        ({"sha256": ""}, 400, "sha256"),
        ({"sha256": hashlib.sha256(ADMIN.encode()).hexdigest()}, 409, "sha256"),
        ({"name": "root"}, 409, "name"),
        ({"name": "taken"}, 409, "name"),
    ],
)
@virtual
async def test_invalid_api_key_definition_is_rejected_with_its_field_and_not_stored(
    fields, status, field
):
    nodes = await AuthNodes().start()
    await nodes.create_key("taken", "read")
    reply = await nodes.ask(ADMIN, "POST", KEYS, READER | fields)
    assert (reply.status, reply.body["errors"][0]["field"]) == (status, field)
    assert "tb_" not in str(reply.body)
    assert [key["name"] for key in await listed(nodes)] == ["root", "taken"]
    assert await admin_events(nodes) == []


@virtual
async def test_revoking_an_unknown_static_or_pasted_api_key_explains_the_error():
    nodes = await AuthNodes().start()
    secret = generate_key()
    for name, status, text in [
        ("nobody", 404, "no API key is named 'nobody'"),
        ("root", 409, "defined in the configuration file"),
        (secret, 400, "expected the key's name"),
    ]:
        reply = await nodes.ask(ADMIN, "POST", f"{KEYS}/{name}/revoke")
        assert reply.status == status
        assert text in reply.body["detail"]
        assert secret not in str(reply.body)


@virtual
async def test_api_keys_are_listed_in_pages_and_limited_in_number(monkeypatch):
    monkeypatch.setattr(bounds, "MAX_API_KEYS", 4)
    nodes = await AuthNodes().start()
    for name in "zasb":
        await nodes.create_key(name, "read")
    assert (await nodes.ask(ADMIN, "POST", KEYS, READER)).status == 429
    pages, query = [], "limit=2"
    while query:
        page = await nodes.admin("GET", f"{KEYS}?{query}")
        pages.append([key["name"] for key in page["api_keys"]])
        query = page["cursor"] and f"limit=2&cursor={page['cursor']}"
    assert pages == [["a", "b"], ["root", "s"], ["z"]]


@virtual
async def test_every_node_reports_admin_actions_with_the_api_key_name():
    nodes = await AuthNodes("abc").start()
    leader = (await nodes.serving()).me.name
    ops = (await nodes.admin("POST", KEYS, {"name": "ops", "roles": ["admin"]}))["key"]
    job = await nodes.admin("POST", "/v1/jobs", {"queue": "mail"})
    claim = {"queue": "mail", "worker": "w", "wait_ms": 1_000}
    (held,) = (await nodes.admin("POST", "/v1/claims", claim))["executions"]
    failure = {"token": held["token"], "non_retryable": True}
    await nodes.admin("POST", f"/v1/executions/{job['execution_id']}/fail", failure)
    other = await nodes.admin("POST", "/v1/jobs", {"queue": "mail"})
    for path, body in [
        (f"/v1/jobs/{other['job_id']}/cancel", None),  # not an admin action
        ("/v1/queues/mail/pause", None),
        ("/v1/queues/mail/pause", None),  # changes nothing
        ("/v1/dead/purge", {"execution_ids": [job["execution_id"], "1-1"]}),
        ("/v1/workers/w%201/quiet", None),
        ("/v1/cluster/snapshot", None),
        (f"{KEYS}/ops/revoke", None),
    ]:
        assert (await nodes.ask(ops, "POST", path, body)).status < 300, path
    await asyncio.sleep(1)
    first, *others = [await admin_events(nodes, node=name) for name in "abc"]
    assert others == [first, first]
    fields = ("key_name", "action", "target", "queue", "count")
    assert [tuple(event.get(field) for field in fields) for event in first] == [
        ("root", "createApiKey", "ops", "", None),
        ("ops", "pauseQueue", "mail", "mail", None),
        ("ops", "purgeDead", None, "", 1),
        ("ops", "quietWorker", "w 1", "", None),
        ("ops", "takeSnapshot", leader, "", None),
        ("ops", "revokeApiKey", "ops", "", None),
    ]
    assert {(event["type"], event["job_id"]) for event in first} == {("admin.action", "")}
    limited = await nodes.create_key("mail", "read", queues=["mail"])
    assert await admin_events(nodes, limited) == [first[1]]
