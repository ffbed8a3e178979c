"""Queues over HTTP: their status, changes to their settings, and draining."""

from typing import Any

import pytest

from timeball.cluster.state.schema.definitions import Options
from timeball.cluster.state.schema.operations import ConfigureQueue
from timeball.cluster.state.schema.settings import QueueChange

QUEUE = "/v1/queues/mail"
DEFAULTS = {
    "cluster_paused": False,
    "warnings": [],
    "declared_by": None,
    "overridden": [],
    "name": "mail",
    "state": "active",
    "max_concurrency": None,
    "max_concurrency_per_key": None,
    "rate_limit": None,
    "archive_keep_ms": None,
    "archive_max_bytes": None,
    "max_pending": None,
    "max_bytes": None,
    "used_bytes": 0,
    "version": 0,
    "scheduled": 0,
    "leased": 0,
    "dead": 0,
    "ready": 3,
    "oldest_due_ms": 17,
    "waiting_claims": 2,
    "held_back_by": ["paused"],
    "waiting_for_worker": {},
    "waiting_for_room": 0,
    "waiting_for_limits": 0,
    "declined": {},
    "draining_versions": [],
    "usable_slots": 0,
    "wait_reason": None,
    "wait_reasons": [],
    "suspended": 0,
    "applied_index": 7,
}


async def patch(api, body: dict[str, Any], **headers: str):
    return await api.request("PATCH", QUEUE, body, **headers)


async def test_unconfigured_queue_shows_default_settings(api) -> None:
    reply = await api.request("GET", QUEUE)
    assert reply.status == 200
    assert reply.headers["ETag"].startswith('"0.')
    assert reply.body == DEFAULTS


async def test_leader_only_queue_fields_are_null_on_a_follower(api) -> None:
    api.leads = False
    reply = await api.request("GET", QUEUE)
    only_here = ("ready", "oldest_due_ms", "waiting_claims", "held_back_by")
    assert [reply.body[name] for name in only_here] == [None] * 4


async def test_queue_view_counts_scheduled_and_leased_executions(api) -> None:
    api.log.claimed(options=Options("a"))
    api.log.create()
    reply = await api.request("GET", QUEUE)
    assert (reply.body["scheduled"], reply.body["leased"]) == (1, 1)


async def test_queue_patch_changes_the_given_fields_and_null_removes_a_limit(api) -> None:
    limit = {"executions": 10, "per_ms": 500}
    reply = await patch(api, {"max_concurrency": 4, "rate_limit": limit})
    assert (reply.status, reply.headers["ETag"]) == (200, '"1"')
    assert reply.body["rate_limit"] == {**limit, "burst": None}
    await patch(api, {"max_concurrency_per_key": 2, "state": "paused"})
    reply = await patch(api, {"max_concurrency": None, "rate_limit": None})
    assert reply.body == {
        **DEFAULTS,
        "state": "paused",
        "max_concurrency_per_key": 2,
        "version": 3,
    }
    assert (await api.request("GET", QUEUE)).body == reply.body


async def test_queue_put_replaces_all_settings_and_an_empty_put_restores_defaults(api) -> None:
    await patch(api, {"max_concurrency": 4, "state": "draining"})
    reply = await api.request("PUT", QUEUE, {"max_concurrency_per_key": 1})
    assert reply.body == {**DEFAULTS, "max_concurrency_per_key": 1, "version": 2}
    reply = await api.request("PUT", QUEUE, {})
    assert (reply.body, reply.headers["ETag"]) == (DEFAULTS, '"0"')
    assert not api.log.machine.configured


@pytest.mark.parametrize(
    ("verb", "state"), [("pause", "paused"), ("drain", "draining"), ("resume", "active")]
)
async def test_pausing_draining_or_resuming_a_queue_keeps_its_limits(
    api, verb: str, state: str
) -> None:
    await patch(api, {"max_concurrency": 4})
    reply = await api.request("POST", f"{QUEUE}/{verb}")
    assert (reply.status, reply.body["state"], reply.body["max_concurrency"]) == (200, state, 4)
    again = await api.request("POST", f"{QUEUE}/{verb}")
    assert again.body["version"] == reply.body["version"]


async def test_queue_update_with_if_match_succeeds_only_for_the_current_version(api) -> None:
    assert (await patch(api, {"state": "paused"}, if_match='"1"')).status == 412
    assert (await patch(api, {"state": "paused"}, if_match='"0"')).status == 200
    stale = await patch(api, {"state": "active"}, if_match='"0"')
    assert (stale.status, stale.body["type"]) == (412, "urn:timeball:problem:precondition-failed")
    assert (await patch(api, {"state": "active"}, if_match='W/"1"')).status == 412
    assert (await patch(api, {"state": "active"}, if_match='"7-1"')).status == 412
    assert (await patch(api, {"max_concurrency": 3}, if_match='"9", "1"')).status == 200
    assert (await api.request("POST", f"{QUEUE}/resume", if_match="*")).status == 200
    assert (await api.request("PUT", QUEUE, {}, if_match='"2"')).status == 412


async def test_queue_update_gets_412_when_a_concurrent_update_commits_first(api) -> None:
    def concurrent_write(_operation: Any) -> None:
        api.before = lambda _operation: None
        api.log.apply(ConfigureQueue("mail", -1, QueueChange("draining")))

    api.before = concurrent_write
    assert (await patch(api, {"state": "paused"}, if_match='"0"')).status == 412
    assert api.log.machine.configured["mail"].settings.state == "draining"


@pytest.mark.parametrize(
    ("body", "field"),
    [
        ({"state": "closed"}, "state"),
        ({"max_concurrency": 0}, "max_concurrency"),
        ({"max_concurrency": 1_000_001}, "max_concurrency"),
        ({"max_concurrency_per_key": True}, "max_concurrency_per_key"),
        ({"rate_limit": {"executions": 0}}, "rate_limit.executions"),
        ({"rate_limit": {"executions": 1, "per_ms": 86_400_001}}, "rate_limit.per_ms"),
        ({"rate_limit": {"executions": 1, "burst": 0}}, "rate_limit.burst"),
        ({"rate_limit": {"per_ms": 1_000}}, "rate_limit.executions"),
        ({"limit": 3}, "limit"),
    ],
)
@pytest.mark.parametrize("method", ["PUT", "PATCH"])
async def test_invalid_queue_settings_are_rejected_with_their_field(
    api, method, body, field
) -> None:
    reply = await api.request(method, QUEUE, body)
    assert (reply.status, reply.field) == (400, field)
    assert api.proposed == []


async def test_queue_endpoints_reject_an_invalid_queue_name(api) -> None:
    for method, path in [("GET", ""), ("PUT", ""), ("POST", "/pause")]:
        reply = await api.request(
            method, f"/v1/queues/no%20queue{path}", {} if method != "GET" else None
        )
        assert (reply.status, reply.field) == (400, "queue")


async def test_queue_outside_the_configured_list_gets_404(api) -> None:
    api.services.settings.queues = frozenset({"sms"})
    assert (await api.request("GET", QUEUE)).status == 404
    assert (await patch(api, {"state": "paused"})).status == 404


async def test_queue_put_rejects_if_none_match(api) -> None:
    reply = await api.request("PUT", QUEUE, {}, if_none_match="*")
    assert (reply.status, reply.field) == (400, "if-none-match")


async def test_pause_and_drain_report_that_they_end_each_other(api) -> None:
    verbs = ("drain", "pause", "pause", "drain", "resume")
    replies = [await api.request("POST", f"{QUEUE}/{verb}") for verb in verbs]
    assert [reply.body["warnings"] for reply in replies] == [
        [],
        ["the pause has ended the drain, so the queue accepts new jobs again"],
        [],
        ["the drain has ended the pause, so the queue's jobs start again"],
        [],
    ]


async def test_draining_queue_rejects_new_jobs_without_failing_the_rest_of_a_batch(api) -> None:
    await api.request("POST", f"{QUEUE}/drain")
    reply = await api.request("POST", "/v1/jobs", {"queue": "mail"})
    assert (reply.status, reply.field) == (409, "queue")
    assert reply.body["type"] == "urn:timeball:problem:queue-draining"
    assert reply.body["outcome"] == "not_applied"
    batch = {"jobs": [{"queue": "sms"}, {"queue": "mail"}]}
    results = (await api.request("POST", "/v1/jobs/batch", batch)).body["results"]
    assert [one["status"] for one in results] == ["created", "refused"]
    assert results[1]["problem"]["errors"][0]["field"] == "jobs[1].queue"
    daily = {"type": "every", "interval_ms": 86_400_000}
    assert (await api.put("nightly", daily, queue="mail")).status == 409


async def test_configuring_more_queues_than_the_limit_gets_429(api, monkeypatch) -> None:
    monkeypatch.setattr("timeball.cluster.state.schema.bounds.MAX_CONFIGURED_QUEUES", 0)
    reply = await patch(api, {"state": "paused"})
    assert (reply.status, reply.body["type"]) == (429, "urn:timeball:problem:overloaded")


async def test_queues_are_listed_by_name_in_pages(api) -> None:
    for name in ("mail", "sms"):
        api.log.create(queue=name)
    await api.request("POST", "/v1/queues/fax/pause")
    first = (await api.request("GET", "/v1/queues?limit=2")).body
    assert [queue["name"] for queue in first["queues"]] == ["fax", "mail"]
    assert first["queues"][0]["state"] == "paused"
    rest = (await api.request("GET", f"/v1/queues?limit=2&cursor={first['cursor']}")).body
    assert [queue["name"] for queue in rest["queues"]] == ["sms"]
    assert rest["cursor"] is None
    bad = await api.request("GET", "/v1/queues?cursor=%20")
    assert (bad.status, bad.field) == (400, "cursor")
