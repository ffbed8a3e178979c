"""Keys that are limited to different queues cannot collide, and each sees only its own queues."""

import asyncio

import pytest

from support.auth_nodes import AuthNodes, notification_rule, read_stream, sample
from support.raft_harness import virtual
from timeball.cluster.api.routes import ENDPOINTS

HOURLY = {"type": "every", "interval_ms": 3_600_000}


async def two_tenants():
    nodes = await AuthNodes().start()
    red = await nodes.create_key("red", "admin", queues=["red"])
    blue = await nodes.create_key("blue", "admin", queues=["blue"])
    return nodes, {"red": red, "blue": blue}


@pytest.mark.parametrize(
    ("path", "wrap", "fields", "headers"),
    [
        ("/v1/jobs", False, {}, {"timeball_request_id": "same"}),
        ("/v1/jobs", False, {}, {"idempotency_key": "same"}),
        ("/v1/jobs", False, {"idempotency_key": "same", "idempotency": {"scope": "cluster"}}, {}),
        ("/v1/jobs/batch", True, {}, {"timeball_request_id": "same"}),
        ("/v1/jobs/batch", True, {"idempotency_key": "same"}, {}),
    ],
)
@virtual
async def test_request_ids_and_idempotency_keys_do_not_collide_across_queue_scopes(
    path, wrap, fields, headers
):
    nodes, keys = await two_tenants()

    async def create(queue):
        job = {"queue": queue, **fields}
        reply = await nodes.ask(
            keys[queue], "POST", path, {"jobs": [job]} if wrap else job, **headers
        )
        assert reply.status < 300, reply
        return (reply.body["results"][0] if wrap else reply.body)["job_id"]

    first = [await create("red"), await create("blue")]
    assert first[0] != first[1]
    assert [await create("red"), await create("blue")] == first, "each still deduplicates"


@virtual
async def test_claim_trigger_and_receipt_request_ids_do_not_collide_across_queue_scopes():
    nodes, keys = await two_tenants()
    for queue, key in keys.items():
        same = {"timeball_request_id": "same"}
        job = {"queue": queue, "schedule": HOURLY}
        put = await nodes.ask(key, "PUT", f"/v1/jobs/by-name/{queue}.hourly", job, **same)
        assert put.status == 201, put
        job_id = put.body["job_id"]
        assert (await nodes.ask(key, "POST", f"/v1/jobs/{job_id}/trigger", **same)).status == 201
        claim = {"queue": queue, "worker": "w", "wait_ms": 1_000}
        claimed = (await nodes.ask(key, "POST", "/v1/claims", claim, **same)).body
        assert claimed["request_id"] == "same"
        assert [one["job_id"] for one in claimed["executions"]] == [job_id]
    withdrawn = await nodes.ask(keys["blue"], "POST", "/v1/claims/same/withdraw")
    assert [one["execution_id"].split("-")[0] for one in withdrawn.body["results"]] == [job_id]


@virtual
async def test_retried_request_is_recognised_under_a_replacement_api_key():
    nodes, keys = await two_tenants()
    replacement = await nodes.create_key("red-2", "submit", queues=["red"])
    statuses = [
        (await nodes.ask(key, "POST", "/v1/jobs", {"queue": "red"}, timeball_request_id="1")).status
        for key in (keys["red"], replacement)
    ]
    assert statuses == [201, 200]


@virtual
async def test_job_name_does_not_reveal_whether_another_queue_uses_it():
    nodes, keys = await two_tenants()

    async def put(name, **headers):
        job = {"queue": "red", "schedule": HOURLY}
        reply = await nodes.ask(keys["red"], "PUT", f"/v1/jobs/by-name/{name}", job, **headers)
        return reply.status, reply.response.body.replace(name.encode(), b"NAME")

    for name, queue in (("taken", "blue"), ("red.taken", "blue"), ("given", "red")):
        await nodes.admin("PUT", f"/v1/jobs/by-name/{name}", {"queue": queue, "schedule": HOURLY})
    for headers in ({}, {"if_match": "*"}, {"if_none_match": "*"}):
        assert await put("taken", **headers) == await put("unused", **headers)
    assert (await put("unused"))[0] == 403
    assert (await put("given"))[0] == 200, "any name of a job in its own queue may be updated"
    status, body = await put("red.taken", if_none_match="*")
    assert status == 409
    assert b"blue" not in body


@virtual
async def test_fencing_token_of_another_queue_is_useless_to_a_limited_api_key():
    nodes, keys = await two_tenants()
    leases = {}
    for queue, key in keys.items():
        await nodes.ask(key, "POST", "/v1/jobs", {"queue": queue})
        claimed = await nodes.ask(key, "POST", "/v1/claims", {"queue": queue, "worker": "w"})
        (leases[queue],) = claimed.body["executions"]
    for verb in ("heartbeat", "start", "complete", "fail", "release"):
        path = f"/v1/executions/{leases['red']['execution_id']}/{verb}"
        replies = [
            await nodes.ask(keys["red"], "POST", path, {"token": token})
            for token in (leases["blue"]["token"], 999_999_999)
        ]
        assert replies[0][:2] == replies[1][:2]
    blue = await nodes.admin("GET", f"/v1/executions/{leases['blue']['execution_id']}")
    assert blue["state"] == "leased"


@pytest.mark.parametrize("path", ["/v1/jobs", "/v1/executions", "/v1/dead", "/v1/events"])
@virtual
async def test_queue_filter_does_not_reveal_whether_a_hidden_queue_exists(path):
    nodes, keys = await two_tenants()
    await nodes.admin("POST", "/v1/jobs", {"queue": "blue"})
    for queue in ("blue", "unused"):
        assert (await nodes.ask(keys["red"], "GET", f"{path}?queue={queue}")).status == 403


@virtual
async def test_job_filter_does_not_reveal_whether_a_hidden_job_exists():
    nodes, keys = await two_tenants()
    job_id = (await nodes.admin("POST", "/v1/jobs", {"queue": "blue"}))["job_id"]
    assert (await nodes.ask(keys["red"], "GET", f"/v1/executions?job={job_id}")).status == 404


@pytest.mark.parametrize("limit", [1, 2, 100])
@virtual
async def test_queue_list_pages_contain_exactly_the_queues_in_the_api_key_scope(limit):
    nodes = await AuthNodes().start()
    for queue in ("a", "b", "b-", "b-1", "b-2", "b-3", "ba", "m", "m1", "z"):
        await nodes.admin("POST", "/v1/jobs", {"queue": queue})
    key = await nodes.create_key("k", "read", queues=["m", "b-*", "b-2", "y"])
    found, cursor = [], ""
    while cursor is not None:
        query = f"limit={limit}" + (f"&cursor={cursor}" if cursor else "")
        page = (await nodes.ask(key, "GET", f"/v1/queues?{query}")).body
        found, cursor = found + [one["name"] for one in page["queues"]], page.get("cursor")
    assert found == ["b-", "b-1", "b-2", "b-3", "m"]


@pytest.mark.parametrize(
    ("role", "queues", "shown", "everything"),
    [
        ("read", [], ["blue", "red"], True),
        ("read", ["red"], ["red"], False),
        ("work", [], [], False),
    ],
)
@virtual
async def test_cluster_status_shows_only_what_the_api_key_may_read(role, queues, shown, everything):
    nodes = await AuthNodes().start()
    for queue in ("red", "blue"):
        await nodes.admin("POST", "/v1/jobs", {"queue": queue})
    key = await nodes.create_key("k", role, queues=queues)
    status = (await nodes.ask(key, "GET", "/v1/cluster")).body
    assert [one["name"] for one in status["queues"]] == shown
    assert bool(status["totals"]) == everything
    digest = await nodes.ask(key, "GET", "/v1/cluster?digest=true")
    assert digest.status == (200 if everything else 403)


@pytest.mark.parametrize("flags", [{}, {"submit": True}, {"force": True}, {"dry_run": True}])
@pytest.mark.parametrize("tags", [[], ["managed-by:code"], ["managed-by:secret"]])
@virtual
async def test_schedule_declaration_reveals_nothing_about_a_hidden_job_of_the_same_name(
    flags, tags
):
    nodes, keys = await two_tenants()
    both = await nodes.create_key("both", "admin", queues=["red", "blue"])
    hidden = {"queue": "red", "schedule": HOURLY, "tags": tags, "steps": {"a": {"queue": "blue"}}}
    assert (await nodes.ask(both, "PUT", "/v1/jobs/by-name/red.report", hidden)).status == 201
    job = {"queue": "red", "schedule": HOURLY}
    declared = {"name": "red.report", "module": "tasks", "fingerprint": "1", "job": job}
    body = {"jobs": [declared], **flags}
    reply = await nodes.ask(keys["red"], "POST", "/v1/schedules/declare", body)
    assert reply.body["results"] == [
        {"name": "red.report", "status": "refused", "detail": "another queue uses this name"}
    ]


async def move_everything(nodes, source, target):
    move = {"action": "move", "filter": {"queue": source}, "to_queue": target}
    action = await nodes.admin("POST", "/v1/bulk", move)
    assert (await nodes.admin("GET", f"/v1/bulk/{action['bulk_id']}?wait_ms=1000"))["changed"]
    return action["bulk_id"]


@virtual
async def test_event_of_a_bulk_move_needs_both_queues():
    nodes, keys = await two_tenants()
    both = await nodes.create_key("both", "read", queues=["red", "blue"])
    await nodes.admin("POST", "/v1/jobs", {"queue": "red"})
    await move_everything(nodes, "red", "blue")

    async def events(key):
        return await read_stream(
            await nodes.ask(key, "GET", "/v1/events?after=oldest&follow=false")
        )

    assert b"to blue finished" in await events(both)
    assert b"blue" not in await events(keys["red"])
    assert b"red" not in await events(keys["blue"])


@virtual
async def test_no_response_tells_of_the_queue_to_which_jobs_were_moved():
    nodes, keys = await two_tenants()
    key, create = keys["red"], ("POST", "/v1/jobs", {"queue": "red", "concurrency_key": "k"})
    job = (await nodes.ask(key, *create, timeball_request_id="1")).body
    await nodes.ask(key, "PUT", "/v1/notification-rules/rule", notification_rule("red"))
    await nodes.ask(key, "POST", "/v1/notification-rules/rule/test")
    waiting = asyncio.create_task(
        nodes.ask(key, "GET", f"/v1/executions/{job['execution_id']}", prefer="wait=5")
    )
    bulk_id = await move_everything(nodes, "red", "blue")
    claim = {"queue": "blue", "worker": "blue", "max_executions": 9}
    for lease in (await nodes.admin("POST", "/v1/claims", claim))["executions"]:
        failure = {"token": lease["token"], "error_type": "blue", "non_retryable": True}
        await nodes.admin("POST", f"/v1/executions/{lease['execution_id']}/fail", failure)
    assert (await waiting).status == 404

    ids = {"queue": "red", "token": 1, "request_id": "1", "name": "rule", "bulk_id": bulk_id}
    ids |= {"job_id": job["job_id"], **dict.fromkeys(("execution_id", "dead"), job["execution_id"])}
    leaks = []
    for endpoint in sorted(ENDPOINTS, key=lambda one: one.method != "GET"):
        reply = await nodes.ask(key, *sample(endpoint, ids))
        if b"blue" in (await read_stream(reply) if reply.response.stream else reply.response.body):
            leaks.append(endpoint.id)
    repeated = (await nodes.ask(key, *create, timeball_request_id="1")).body
    assert (leaks, repeated["job_id"], repeated.get("queue_lacks", [])) == ([], job["job_id"], [])
