"""Request ids: the header is checked wherever it is sent, and a field of the body counts."""

import pytest

from timeball.client.errors import KeyReused
from timeball.client.testing import VirtualCluster

BATCH = {"jobs": [{}]}
BAD = ["", "x" * 65, "a\x7fb", "\udc80"]


@pytest.mark.parametrize("header", BAD)
@pytest.mark.parametrize(
    ("target", "body"),
    [
        ("/v1/jobs", {}),
        ("/v1/jobs/batch", BATCH),
        ("/v1/jobs/batch", BATCH | {"request_id": "good"}),
        ("/v1/claims", {"worker": "w"}),
        ("/v1/claims", {"worker": "w", "request_id": "good"}),
    ],
)
async def test_invalid_request_id_header_is_rejected(api, target, body, header) -> None:
    reply = await api.request("POST", target, body, timeball_request_id=header)
    assert (reply.status, reply.field) == (400, "timeball-request-id")
    assert not api.proposed


async def test_request_id_in_the_body_overrides_the_header(api) -> None:
    body = BATCH | {"request_id": "inner"}
    first = await api.request("POST", "/v1/jobs/batch", body, timeball_request_id="outer")
    again = await api.request("POST", "/v1/jobs/batch", body, timeball_request_id="another")
    assert first.body["results"][0]["job_id"] == again.body["results"][0]["job_id"]
    other = await api.request("POST", "/v1/jobs/batch", BATCH, timeball_request_id="outer")
    assert other.body["results"][0]["job_id"] != first.body["results"][0]["job_id"]


JOB = {"queue": "a", "payload": {"x": 1, "y": 2}}


@pytest.mark.parametrize(
    "other",
    [
        {"queue": "b"},
        {"payload": {"x": 1, "y": 3}},
        {"payload": {"x": 1, "y": 2, "headers": {}}},
        {"priority": 9},
        {"tags": ["t"]},
        {"schedule": {"type": "after", "delay_ms": 1}},
        {"idempotency_key": "k"},
    ],
)
async def test_request_id_reused_for_another_job_gets_422_naming_the_first_job(api, other) -> None:
    first = await api.request("POST", "/v1/jobs", JOB, timeball_request_id="r")
    for target, body in (("/v1/jobs", JOB | other), ("/v1/jobs/batch", {"jobs": [JOB | other]})):
        reply = await api.request("POST", target, body, timeball_request_id="r")
        assert reply.status == 422
        assert (reply.field, reply.body["job_id"]) == ("request_id", first.body["job_id"])
    assert api.log.machine.counters.created == 1


async def test_repeated_create_may_differ_in_format_key_order_trace_context_and_time(api) -> None:
    schedule = {"type": "every", "interval_ms": 1_000}
    job = {"payload": {"task": "t", "args": {"x": 1, "y": 2}, "headers": {"traceparent": "1"}}}
    same = {"payload": {"headers": {"traceparent": "2"}, "args": {"y": 2, "x": 1}, "task": "t"}}
    header = {"timeball_request_id": "r"}
    first = await api.request("POST", "/v1/jobs", job | {"schedule": schedule}, **header)
    api.pass_ms(5_500)
    again = await api.request(
        "POST", "/v1/jobs", same | {"schedule": schedule}, form="msgpack", **header
    )
    assert (again.status, again.body["job_id"]) == (200, first.body["job_id"])


async def test_no_part_of_a_batch_with_a_reused_request_id_is_created(api) -> None:
    await api.request("POST", "/v1/jobs/batch", BATCH, timeball_request_id="r")
    several_parts = {"jobs": [{"payload": "x" * 60_000}] * 10}
    reply = await api.request("POST", "/v1/jobs/batch", several_parts, timeball_request_id="r")
    assert reply.status == 422
    assert api.log.machine.counters.created == 1


async def test_reused_idempotency_key_gets_422_naming_the_first_job(api) -> None:
    first = await api.request("POST", "/v1/jobs", JOB, idempotency_key="k")
    reply = await api.request("POST", "/v1/jobs", {}, idempotency_key="k")
    assert (reply.status, reply.body.get("job_id")) == (422, first.body["job_id"])


async def test_request_checksum_is_stable_across_releases(api) -> None:
    """If it changed, a repeat that reaches an upgraded leader would be refused."""
    job = JOB | {
        "schedule": {"type": "cron", "expression": "0 3 * * *"},
        "retry": {"max_attempts": 2},
        "idempotency": {"scope": "queue"},
        "tags": ["t"],
    }
    await api.request("POST", "/v1/jobs", job, timeball_request_id="r", idempotency_key="k")
    assert api.proposed[0].checksum == 1116598109


@pytest.mark.parametrize("other", [{"queue": "b"}, {"worker": "other"}])
async def test_different_claim_with_a_reused_request_id_is_rejected(other) -> None:
    claim = {"queue": "a", "worker": "w", "request_id": "r"}
    async with VirtualCluster() as cluster, cluster.client() as client:
        await client.create(queue="a")
        first = await client.claim(**claim)
        with pytest.raises(KeyReused):
            await client.claim(**claim | other)
        assert (await client.claim(**claim, wait_ms=1)).executions == first.executions != []
