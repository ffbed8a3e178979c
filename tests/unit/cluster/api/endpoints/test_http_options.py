"""Optional job settings over HTTP: concurrency keys, required tags, tags and expiry."""

from typing import Any

import pytest

from timeball.cluster.state.schema import bounds
from timeball.cluster.state.schema.defaults import NO_OPTIONS
from timeball.cluster.state.schema.definitions import Options

MINUTE_MS = 60_000
EVERY_MINUTE = {"type": "every", "interval_ms": MINUTE_MS}
NOON = "2030-01-01T12:00:00.000Z"
NOON_MS = 1_893_499_200_000


async def view(api, job: str) -> dict[str, Any]:
    return (await api.request("GET", f"/v1/jobs/{job}")).body


async def test_job_options_are_stored_deduplicated_and_shown_in_the_job_view(api) -> None:
    job = await api.create(
        concurrency_key="ann", requires=["gpu", "eu", "gpu"], tags=["b", "a"],
        expires_at=NOON, expires_after_ms=500,
    )  # fmt: skip
    (new,) = api.proposed[0].jobs
    assert new.options == Options("ann", ("eu", "gpu"), ("a", "b"), NOON_MS, 500)
    shown = await view(api, job)
    assert shown["concurrency_key"] == "ann"
    assert (shown["requires"], shown["tags"]) == (["eu", "gpu"], ["a", "b"])
    assert (shown["expires_at"], shown["expires_after_ms"]) == (NOON, 500)


async def test_job_with_empty_options_stores_no_options(api, log) -> None:
    job = await api.create(requires=[], tags=[], concurrency_key="", expires_at=None)
    assert api.proposed[0].jobs[0].options is None
    assert log.machine.job(int(job)).options is NO_OPTIONS
    assert (await view(api, job))["expires_at"] is None


@pytest.mark.parametrize(
    ("rest", "field"),
    [
        ({"requires": ["gpu", ""]}, "requires[1]"),
        ({"tags": ["t" * 65]}, "tags[0]"),
        ({"tags": [f"t{number}" for number in range(17)]}, "tags"),
        ({"requires": "gpu"}, "requires"),
        ({"concurrency_key": "k" * 256}, "concurrency_key"),
        ({"expires_after_ms": 0}, "expires_after_ms"),
        ({"expires_after_ms": True}, "expires_after_ms"),
        ({"expires_at": "2030-01-01T12:00:00"}, "expires_at"),
        ({"expires_at": -1}, "expires_at"),
        ({"expires_at": NOON, "schedule": {"type": "at", "time": NOON}}, "expires_at"),
        ({"expires_at": NOON, "schedule": EVERY_MINUTE}, "expires_at"),
        ({"expires_after_ms": 9, "schedule": {**EVERY_MINUTE, "jitter_ms": 9}}, "expires_after_ms"),
    ],
)
async def test_invalid_job_option_is_rejected_with_its_field(
    api, rest: dict[str, Any], field: str
) -> None:
    reply = await api.request("POST", "/v1/jobs", rest)
    assert (reply.status, reply.field) == (400, field)
    batch = await api.request("POST", "/v1/jobs/batch", {"jobs": [{}, rest]})
    assert (batch.status, batch.field) == (400, f"jobs[1].{field}")
    assert not api.proposed


async def test_idempotency_key_reused_with_different_options_gets_422(api) -> None:
    asked = {"idempotency_key": "k", "requires": ["a", "b"], "expires_at": NOON}
    first = await api.request("POST", "/v1/jobs", asked)
    same = {**asked, "requires": ["b", "a", "b"], "expires_at": NOON_MS}
    again = await api.request("POST", "/v1/jobs", same)
    assert (again.status, again.body["job_id"]) == (200, first.body["job_id"])
    for other in ({"requires": ["a"]}, {"tags": ["a"]}, {"expires_after_ms": 1}):
        assert (await api.request("POST", "/v1/jobs", {**asked, **other})).status == 422


async def test_job_update_changes_only_the_given_options(api) -> None:
    job = await api.create(
        {"type": "at", "time": "2030-01-01T00:00:00Z"},
        concurrency_key="ann", requires=["gpu"], tags=["a"], expires_at=NOON, expires_after_ms=9,
    )  # fmt: skip
    for body, expected in (
        ({"requires": []}, {"requires": [], "tags": ["a"]}),
        ({"tags": ["c", "b"]}, {"tags": ["b", "c"], "expires_at": NOON}),
        ({"expires_at": None}, {"expires_at": None, "expires_after_ms": 9}),
        ({"expires_after_ms": None}, {"expires_after_ms": None, "concurrency_key": "ann"}),
    ):
        assert (await api.request("PATCH", f"/v1/jobs/{job}", body)).body["status"] == "changed"
        shown = await view(api, job)
        assert {name: shown[name] for name in expected} == expected
        again = await api.request("PATCH", f"/v1/jobs/{job}", body)
        assert again.body["status"] == "unchanged"
    assert (await view(api, job))["version"] == 5


@pytest.mark.parametrize(
    ("schedule", "body", "status"),
    [
        (EVERY_MINUTE, {"expires_at": NOON}, 409),
        ({"type": "at", "time": NOON}, {"expires_at": NOON}, 400),
        ({"type": "at", "time": 1}, {"expires_at": 5, "schedule": {"type": "at", "time": 5}}, 400),
    ],
)
async def test_job_update_with_an_invalid_expires_at_is_rejected(
    api, schedule: Any, body: dict[str, Any], status: int
) -> None:
    job = await api.create(schedule)
    reply = await api.request("PATCH", f"/v1/jobs/{job}", body)
    assert (reply.status, reply.field) == (status, "expires_at")


async def test_job_update_with_jitter_that_reaches_the_expiry_is_rejected(api) -> None:
    job = await api.create(EVERY_MINUTE, expires_after_ms=500)
    jittery = {"schedule": {**EVERY_MINUTE, "jitter_ms": 500}}
    reply = await api.request("PATCH", f"/v1/jobs/{job}", jittery)
    assert (reply.status, reply.field) == (400, "expires_after_ms")
    assert (
        await api.request("PATCH", f"/v1/jobs/{job}", {**jittery, "expires_after_ms": 501})
    ).status == 200


@pytest.mark.parametrize("headers", [{}, {"if_match": "*"}])
async def test_put_replaces_all_options_but_cannot_change_the_concurrency_key(
    api, headers: dict[str, str]
) -> None:
    put = await api.put("nightly", EVERY_MINUTE, concurrency_key="a", requires=["gpu"])
    job = put.body["job_id"]
    other = await api.put("nightly", EVERY_MINUTE, concurrency_key="b", **headers)
    assert (other.status, other.field) == (409, "queue")
    rest = {"concurrency_key": "a", "tags": ["t"], "expires_after_ms": 7}
    changed = await api.put("nightly", EVERY_MINUTE, **rest, **headers)
    assert (changed.body["status"], changed.body["version"]) == ("changed", 2)
    shown = await view(api, job)
    assert {name: shown[name] for name in rest} == rest
    assert shown["requires"] == []
    refused = await api.put("nightly", EVERY_MINUTE, expires_at=NOON)
    assert (refused.status, refused.field) == (400, "expires_at")


async def test_too_many_distinct_requirement_sets_get_429(api, monkeypatch) -> None:
    monkeypatch.setattr(bounds, "MAX_REQUIREMENTS", 256)
    jobs = [{"queue": "q", "requires": [f"host-{number}"]} for number in range(257)]
    results = (await api.request("POST", "/v1/jobs/batch", {"jobs": jobs})).body["results"]
    assert [result["status"] for result in results] == ["created"] * 256 + ["refused"]
    problem = results[-1]["problem"]
    assert (problem["status"], problem["errors"][0]["field"]) == (429, "jobs[256].requires")
    job = results[0]["job_id"]
    reply = await api.request("PATCH", f"/v1/jobs/{job}", {"requires": ["another"]})
    assert (reply.status, reply.field) == (429, "requires")
    assert int(reply.headers["Retry-After"]) > 0


async def test_job_and_execution_lists_can_be_filtered_by_tag(api) -> None:
    jobs = [await api.create(tags=tags) for tags in (["a"], ["a", "b"], [], ["b"])]
    listed = (await api.request("GET", "/v1/jobs?tag=a")).body["jobs"]
    assert [job["job_id"] for job in listed] == [jobs[1], jobs[0]]
    page = (await api.request("GET", "/v1/executions?tag=b&limit=1")).body
    assert [one["job_id"] for one in page["executions"]] == [jobs[3]]
    page = (await api.request("GET", f"/v1/executions?tag=b&cursor={page['cursor']}")).body
    assert [one["job_id"] for one in page["executions"]] == [jobs[1]]
    of_job = (await api.request("GET", f"/v1/executions?tag=b&job={jobs[0]}")).body
    assert of_job["executions"] == []
    for query in ("tag=", f"tag={'t' * 65}", "tag=a&tag=b"):
        for path in ("/v1/jobs", "/v1/executions"):
            reply = await api.request("GET", f"{path}?{query}")
            assert (reply.status, reply.field) == (400, "tag")
