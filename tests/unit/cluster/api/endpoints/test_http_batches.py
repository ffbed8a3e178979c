"""Job batches: the effect of one invalid job, and what a minimal response omits."""

import pytest

BATCH = "/v1/jobs/batch"
MINIMAL = "return=minimal"


@pytest.mark.parametrize("queues", [["", "q"], ["q", ""], ["q", "q", "-"], [""]])
async def test_invalid_queue_name_at_any_position_rejects_the_whole_batch(
    api, queues: list[str]
) -> None:
    reply = await api.request("POST", BATCH, {"jobs": [{"queue": queue} for queue in queues]})
    wrong = next(place for place, queue in enumerate(queues) if queue != "q")
    assert reply.status == 400
    assert [error["field"] for error in reply.body["errors"]] == [f"jobs[{wrong}].queue"]
    assert api.proposed == []


async def test_invalid_queue_name_is_rejected_on_create_and_put(api) -> None:
    every = {"type": "every", "interval_ms": 1_000}
    assert (await api.put("known", every)).status == 201
    for reply in (
        await api.request("POST", "/v1/jobs", {"queue": ""}),
        await api.put("known", every, queue=""),
    ):
        assert (reply.status, reply.body["errors"][0]["field"]) == (400, "queue")


@pytest.mark.parametrize(
    ("prefer", "minimal"),
    [
        *((MINIMAL, True), ("wait=5, Return = minimal; x=y", True), ('return="minimal"', True)),
        *(("return=representation", False), ("return=representation, return=minimal", False)),
        *(("return", False), ("", False), ("minimal", False), ("caf\udce9", False)),
    ],
)
async def test_prefer_minimal_omits_created_jobs_from_the_batch_response(
    api, prefer, minimal
) -> None:
    jobs = [{"idempotency_key": "k"}, {}, {"idempotency_key": "k"}]
    reply = await api.request("POST", BATCH, {"jobs": jobs}, prefer=prefer)
    assert reply.headers.get("Preference-Applied") == (MINIMAL if minimal else None)
    statuses = [(result["status"], result.get("place")) for result in reply.body["results"]]
    whole = [("created", None), ("created", None), ("duplicate", None)]
    assert statuses == ([("duplicate", 2)] if minimal else whole)


async def test_heartbeat_response_ignores_prefer_minimal(api) -> None:
    body = {"items": [{"execution_id": "nothing", "token": 1}] * 2}
    for verb in ("heartbeat", "start"):
        reply = await api.request("POST", f"/v1/executions/{verb}", body, prefer=MINIMAL)
        assert [result["verdict"] for result in reply.body["results"]] == ["unknown"] * 2
        assert ("Preference-Applied" in reply.headers) == (verb == "start")
