"""Large requests and responses are bounded, and do not hold the event loop."""

import asyncio
import tracemalloc
from datetime import UTC, datetime
from typing import Any

import msgspec
import pytest

from timeball.client import TooLarge, messages
from timeball.client.testing import VirtualCluster
from timeball.cluster.api.encoding.codec import BodyDecoder
from timeball.cluster.api.encoding.payloads import MAX_CONTAINERS, UndecodedValue, decode_value
from timeball.cluster.api.routes import ENDPOINTS
from timeball.cluster.http.messages import Request, Response
from timeball.cluster.runtime import time_slice

MIB = 1024 * 1024
OBJECTS = [{"id": number, "name": "abcdefgh", "ok": True} for number in range(2_300)]
FILLER = [{"payload": "x" * 60_000}] * 5
"""Jobs that make a body large."""
CODERS: dict[str, Any] = {"json": msgspec.json, "msgpack": msgspec.msgpack}
both_formats = pytest.mark.parametrize("form", CODERS)


def request_of(method: str, target: str, body: Any = None, form: str = "json") -> Request:
    path, _, query = target.partition("?")
    headers = {"content-type": f"application/{form}", "accept": f"application/{form}"}
    raw = b"" if body is None else CODERS[form].encode(body)
    return Request(method=method, path=path, query=query, headers=headers, body=raw)


async def send(cluster: VirtualCluster, *request: Any) -> Response:
    return await cluster._node.application.handle(request_of(*request))


async def iterations_until(*waited: asyncio.Future[Any]) -> list[int]:
    """Return the loop iteration in which each future is done."""
    done: dict[int, int] = {}
    iteration = 0
    while len(done) < len(waited):
        await asyncio.sleep(0)
        iteration += 1
        done = {at: iteration for at, one in enumerate(waited) if one.done()} | done
    return [done[at] for at in range(len(waited))]


@pytest.fixture
async def cluster(monkeypatch):
    """A cluster whose time slices end after one step, since work takes no virtual time."""
    monkeypatch.setattr(time_slice, "SLICE_S", 0.0)
    async with VirtualCluster() as started:
        yield started


# --- responses -----------------------------------------------------------------------------------


@both_formats
async def test_claim_of_large_jobs_is_limited_in_size_and_loses_no_job(cluster, form):
    await send(cluster, "POST", "/v1/jobs/batch", {"jobs": FILLER * 5})
    claim = {"worker": "w", "max_executions": 500}
    responses = [await send(cluster, "POST", "/v1/claims", claim, form) for _ in range(2)]
    assert max(len(response.body) for response in responses) < 1.1 * MIB
    delivered = [
        one for response in responses for one in CODERS[form].decode(response.body)["executions"]
    ]
    assert [one["payload"] for one in delivered] == ["x" * 60_000] * 25


async def test_large_json_responses_are_encoded_in_turn_and_small_ones_do_not_wait(cluster):
    await send(cluster, "POST", "/v1/jobs/batch", {"jobs": [{"payload": OBJECTS[:500]}] * 10})
    targets = ("/v1/jobs", "/v1/jobs", "/v1/queues/default")
    tasks = [asyncio.ensure_future(send(cluster, "GET", target)) for target in targets]
    first, second, small = await iterations_until(*tasks)
    assert small < 5 < 10 <= first < second
    assert second >= 20
    jobs = msgspec.json.decode(tasks[1].result().body)["jobs"]
    assert [job["payload"] for job in jobs] == [OBJECTS[:500]] * 10


async def test_claim_abandoned_during_response_encoding_releases_its_leases(cluster):
    await send(cluster, "POST", "/v1/jobs/batch", {"jobs": [{"payload": "x" * 10_000}] * 50})
    state = cluster._node.group.state
    claim = request_of("POST", "/v1/claims", {"worker": "w", "max_executions": 50})
    pending = cluster._node.application.prepare(claim)
    pending.begin()
    for _ in range(25):
        await asyncio.sleep(0)
    assert len(state.leased) == 50
    assert not pending.done()
    pending.abandon()
    await cluster.advance(seconds=1)
    assert not state.leased


async def test_claim_response_includes_parent_results_up_to_a_total_size(cluster):
    steps = {"root": {}} | {f"s{number}": {"after": ["root"]} for number in range(200)}
    await send(cluster, "POST", "/v1/workflows", {"steps": steps})
    async with cluster.client() as client:
        (root,) = (await client.claim(worker="w")).executions
        await client.complete([messages.Success(root.execution_id, root.token, "x" * 8_000)])
        await cluster.advance(seconds=1)
        claimed = (await client.claim(worker="w", max_executions=200)).executions
    assert len(claimed) == 200
    assert sum(one.step.parents is not None for one in claimed) == MIB // 8_003
    page = await send(cluster, "GET", f"/v1/executions/{claimed[-1].execution_id}/parents")
    assert msgspec.json.decode(page.body)["parents"][0]["result"] == "x" * 8_000


@pytest.mark.slow
@pytest.mark.parametrize("target", ["/v1/jobs", "/v1/schedules"])
async def test_long_schedules_count_toward_the_size_of_a_page(cluster, target):
    times = [2_000_000_000_000 + 1_000 * number for number in range(1_000)]
    job = {"schedule": {"type": "union", "schedules": [{"type": "at", "times": times}]}}
    created = await send(cluster, "POST", "/v1/jobs/batch", {"jobs": [job] * 40})
    assert created.status == 200, created.body
    page = msgspec.json.decode((await send(cluster, "GET", target)).body)
    assert 0 < len(page[target.removeprefix("/v1/")]) < 40
    assert page["cursor"] is not None


# --- requests ------------------------------------------------------------------------------------


@both_formats
@pytest.mark.parametrize("last", [{}, {"priority": 99}], ids=["valid", "invalid"])
async def test_a_large_batch_is_decoded_one_payload_at_a_time(cluster, form, last):
    jobs = [{"payload": ["ab"] * 5_000}] * 30 + [last]
    request = request_of("POST", "/v1/jobs/batch", {"jobs": jobs}, form)
    tracemalloc.start()
    try:
        response = await cluster._node.application.handle(request)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < 6 * MIB, "decoded together, the strings take 8 MiB"
    assert response.status == (400 if last else 200)
    if last:
        detail = "jobs[30].priority: Expected `int` <= 9"
        assert CODERS[form].decode(response.body)["detail"] == detail


@both_formats
async def test_job_is_parsed_identically_in_a_large_and_a_small_body(cluster, form):
    job = {
        "payload": {"task": "mail", "args": {"to": [1.5, None]}},
        "idempotency_key": "k",
        "schedule": {"type": "at", "time": datetime(2030, 1, 1, tzinfo=UTC)},
        "tags": ["a"],
    }
    large = await send(cluster, "POST", "/v1/jobs/batch", {"jobs": [job, *FILLER]}, form)
    job_id = CODERS[form].decode(large.body)["results"][0]["job_id"]
    small = CODERS[form].decode((await send(cluster, "POST", "/v1/jobs", job, form)).body)
    assert (small["status"], small["job_id"]) == ("duplicate", job_id)
    view = msgspec.json.decode((await send(cluster, "GET", f"/v1/jobs/{job_id}")).body)
    assert (view["task"], view["payload"]) == ("mail", job["payload"])


@pytest.mark.parametrize(
    ("form", "payload", "status"),
    [
        ("json", b"[" + b"0," * 1_100_000 + b"0]", 413),
        ("json", b'"\xff"', 400),
        ("json", b"1e999", 400),
        ("json", b"[" * 100 + b"]" * 100, 400),
        ("msgpack", msgspec.msgpack.encode([0] * 1_600_000), 413),
        ("msgpack", b"\xa1\xff", 400),
        ("msgpack", b"\x81\x90\x01", 400),
        ("msgpack", b"\xd4\x01\x00", 400),
    ],
    ids=range(8),
)
async def test_invalid_payload_in_a_large_body_is_named_in_the_error(
    cluster, form, payload, status
):
    jobs = [*FILLER, {"payload": msgspec.Raw(payload)}]
    response = await send(cluster, "POST", "/v1/jobs/batch", {"jobs": jobs}, form)
    assert response.status == status
    assert CODERS[form].decode(response.body)["errors"][0]["field"] == "jobs[5].payload"


@pytest.mark.parametrize("form", ["json", "msgpack"])
def test_lists_and_maps_are_counted_exactly_whatever_looks_like_one(form):
    alike = ['\\"[{ѐ' * count for count in (1, 20, 200, 20_000)]
    alike += [b"\x90" * count for count in (1, 300, 70_000)]
    alike += [0x90, 0x9090, 0x90909090, 0x9090909090, -112, -28_528, -(2**31), -(2**40), -1, 0.1]
    alike += [None, True, *(datetime(year, 1, 1, 0, 0, 0, 1, UTC) for year in (2000, 3000))]

    def decode(count):
        value = [*alike, dict.fromkeys("abcdefghijklmnopq"), *[[]] * (count - 2)]
        return decode_value(UndecodedValue(msgspec.Raw(CODERS[form].encode(value)), form), "v")

    assert decode(MAX_CONTAINERS)[-1] == []
    with pytest.raises(TooLarge, match="v: more than 262,144 lists and maps"):
        decode(MAX_CONTAINERS + 1)


async def test_invalid_step_in_a_large_body_is_named_in_the_error(cluster):
    steps = {f"s{number}": job for number, job in enumerate(FILLER)} | {"result": {"priority": 99}}
    response = await send(cluster, "POST", "/v1/workflows", {"steps": steps})
    assert msgspec.json.decode(response.body)["errors"][0]["field"] == "steps.result.priority"


@both_formats
async def test_a_large_batch_of_results_is_parsed_in_slices(cluster, form):
    await send(cluster, "POST", "/v1/jobs/batch", {"jobs": [{}] * 30})
    async with cluster.client() as client:
        held = (await client.claim(worker="w", max_executions=30)).executions
        items = [
            {"execution_id": one.execution_id, "token": one.token, "result": "x" * 10_000}
            for one in held
        ]
        items[0] |= {"result": None, "jobs": [{"queue": "next", "payload": [1]}]}
        report = ("POST", "/v1/executions/complete", {"items": items}, form)
        (iterations,) = await iterations_until(asyncio.ensure_future(send(cluster, *report)))
        assert iterations > 29
        assert (await client.execution(held[0].execution_id)).result is None
        assert (await client.execution(held[1].execution_id)).result == "x" * 10_000
        assert (await client.claim(worker="w", queue="next")).executions[0].payload == [1]


async def test_excess_follow_ups_are_rejected_before_all_are_decoded(cluster):
    body = {"token": 1, "jobs": [{}] * 300_000}
    response = await send(cluster, "POST", "/v1/executions/1-1/complete", body, "msgpack")
    assert response.status == 413


def test_every_endpoint_can_decode_a_large_body():
    for kind in {endpoint.body for endpoint in ENDPOINTS} - {None}:
        with pytest.raises(Exception, match="unknown field") as raised:
            BodyDecoder(kind).decode(b'{"unknown": "%s"}' % (b"x" * 300_000), "json")
        assert raised.value.status == 400
