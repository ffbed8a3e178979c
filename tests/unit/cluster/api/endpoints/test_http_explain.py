"""Explain and preview: the outcomes of a job's past occurrences, and its upcoming runs."""

from typing import Any

import pytest

from timeball.cluster.state.model.backoff import jitter_offset
from timeball.cluster.state.schema.operations import ParkTimetables

MINUTE_MS = 60_000
DAY_MS = 86_400_000
EVERY_MINUTE = {"type": "every", "interval_ms": MINUTE_MS}


async def explain(api, job: str, query: str = "") -> dict[str, Any]:
    reply = await api.request("GET", f"/v1/jobs/{job}/explain{query}")
    assert reply.status == 200, reply
    return reply.body


def outcomes(explained: dict[str, Any]) -> list[tuple[str, str, int, str]]:
    return [
        (outcome["first_at"][11:16], outcome["fate"], outcome["count"], outcome["reason"])
        for outcome in explained["past"]
    ]


async def preview(api, schedule: Any, after: Any = None, count: int = 5) -> list[dict[str, Any]]:
    body = {"schedule": schedule, "count": count, **({} if after is None else {"after": after})}
    reply = await api.request("POST", "/v1/schedules/preview", body)
    assert reply.status == 200, reply
    return reply.body["fires"]


async def test_explain_shows_one_planned_occurrence_for_a_new_recurring_job(api) -> None:
    job = await api.create(EVERY_MINUTE)
    explained = await explain(api, job)
    assert outcomes(explained) == [("05:21", "planned", 1, "")]
    assert explained["past"][0]["state"] == "scheduled"
    assert [fire["nominal_at"][11:16] for fire in explained["next"]] == [
        "05:21", "05:22", "05:23", "05:24", "05:25",
    ]  # fmt: skip
    assert (explained["state"], explained["version"]) == ("active", 1)
    assert explained["applied_index"] == 7


async def test_explain_lists_fired_coalesced_and_triggered_occurrences_newest_first(
    api, log
) -> None:
    job = await api.create(EVERY_MINUTE)
    api.pass_ms(MINUTE_MS)
    hold = (int(job), log.now_ms)
    (token,) = log.claim(hold)
    log.succeed(hold, token)
    api.pass_ms(10 * MINUTE_MS + 30_000)
    await api.request("POST", f"/v1/jobs/{job}/trigger")
    body = {"start": "2025-11-30T05:19:00Z", "until": "2025-11-30T05:20:00Z"}
    await api.request("POST", f"/v1/jobs/{job}/backfill", body)
    explained = await explain(api, job)
    assert outcomes(explained) == [
        ("05:32", "planned", 1, ""),
        ("05:31", "triggered", 1, ""),
        ("05:31", "fired", 1, ""),
        ("05:23", "coalesced", 8, "catch_up"),
        ("05:22", "coalesced", 1, "catch_up"),
        ("05:21", "fired", 1, ""),
        ("05:20", "backfilled", 1, ""),
    ]
    states = [outcome["state"] for outcome in explained["past"]]
    assert states == [
        "scheduled", "scheduled", "scheduled", None, "skipped", "succeeded", "scheduled",
    ]  # fmt: skip
    assert explained["timetable"]["coalesced"] == 9
    assert outcomes(await explain(api, job, "?limit=2")) == outcomes(explained)[:2]


async def test_explain_shows_an_overlapping_occurrence_as_skipped_with_its_reason(api) -> None:
    job = await api.create({**EVERY_MINUTE, "overlap": "skip"})
    api.pass_ms(MINUTE_MS)
    api.pass_ms(MINUTE_MS)
    explained = await explain(api, job)
    assert outcomes(explained) == [
        ("05:23", "planned", 1, ""),
        ("05:22", "skipped", 1, "overlap"),
        ("05:21", "fired", 1, ""),
    ]
    assert explained["past"][1]["execution_id"] is not None
    assert explained["timetable"]["skipped"] == 1


async def test_explain_shows_occurrences_during_a_pause_as_skipped(api) -> None:
    job = await api.create(EVERY_MINUTE)
    await api.request("POST", f"/v1/jobs/{job}/pause", {"reason": "why not"})
    explained = await explain(api, job)
    assert (explained["past"], explained["next"]) == ([], [])
    assert explained["timetable"]["paused"]["reason"] == "why not"
    api.pass_ms(3 * MINUTE_MS + 30_000)
    await api.request("POST", f"/v1/jobs/{job}/resume")
    api.pass_ms(0)
    assert outcomes(await explain(api, job)) == [
        ("05:24", "planned", 1, ""),
        ("05:21", "skipped", 3, "paused"),
    ]


async def test_explain_shows_a_parked_schedule_with_its_reason_and_no_upcoming_runs(
    api, log
) -> None:
    job = await api.create(EVERY_MINUTE)
    log.apply(ParkTimetables([(int(job), 1, "it fails")]))
    explained = await explain(api, job)
    assert (explained["timetable"]["parked"], explained["next"]) == ("it fails", [])
    assert (await api.request("GET", f"/v1/jobs/{job}")).body["next_fires"] == []


async def test_explain_lists_no_more_upcoming_runs_than_max_runs_allows(api) -> None:
    job = await api.create({**EVERY_MINUTE, "max_runs": 3})
    for left in (3, 2, 1, 0):
        explained = await explain(api, job)
        shown = (await api.request("GET", f"/v1/jobs/{job}")).body
        assert len(explained["next"]) == len(shown["next_fires"]) == left
        api.pass_ms(MINUTE_MS)


async def test_explain_includes_jitter_in_the_due_times(api) -> None:
    job = await api.create({**EVERY_MINUTE, "jitter_ms": 50_000})
    offset_ms = jitter_offset(int(job), 50_000)
    explained = await explain(api, job, "?fires=2")
    (execution,) = (await api.request("GET", f"/v1/executions?job={job}")).body["executions"]
    assert explained["next"][0]["due_at"] == execution["due_at"]
    assert offset_ms > 0
    api.log.pass_ms(MINUTE_MS)  # the nominal time has come, but the due time has not
    again = await explain(api, job, "?fires=2")
    assert (again["past"][0]["fate"], again["next"]) == ("planned", explained["next"])


async def test_explain_lists_excluded_times_without_counting_them_as_runs(api) -> None:
    schedule = {
        "type": "cron",
        "expression": "0 12 * * *",
        "max_runs": 2,
        "exclude": [{"type": "dates", "dates": ["2025-12-01"]}],
    }
    job = await api.create(schedule)
    fires = (await explain(api, job))["next"]
    days = [(fire["nominal_at"][8:10], fire["excluded"]) for fire in fires]
    assert days[:3] == [("30", False), ("01", True), ("02", False)]
    (why,) = fires[1]["why"]
    assert why == "excluded by the date 2025-12-01 in UTC"


@pytest.mark.parametrize(
    ("query", "field"),
    [
        ("?limit=0", "limit"), ("?limit=1001", "limit"), ("?limit=x", "limit"),
        ("?fires=101", "fires"), ("?fires=-1", "fires"), ("?fires=", "fires"),
        ("?fires=99999999999", "fires"), ("?min_index=x", "min_index"),
        ("?consistency=some", "consistency"), ("?count=1", "count"),
    ],
)  # fmt: skip
async def test_explain_rejects_an_invalid_query_parameter(api, query: str, field: str) -> None:
    job = await api.create(EVERY_MINUTE)
    reply = await api.request("GET", f"/v1/jobs/{job}/explain{query}")
    assert (reply.status, reply.field) == (400, field)


async def test_explain_supports_strong_consistency(api) -> None:
    job = await api.create(EVERY_MINUTE)
    await explain(api, job, "?consistency=strong&limit=1&fires=0")
    assert api.replica.strong_reads == 1


async def test_follower_serves_explain_and_preview_but_not_job_changes(api) -> None:
    job = await api.create(EVERY_MINUTE)
    api.leads = False
    await explain(api, job)
    await preview(api, EVERY_MINUTE)
    for method, path, body in (
        ("PATCH", f"{job}", {"payload": 1}),
        ("PUT", "by-name/nightly", {"schedule": EVERY_MINUTE}),
        ("POST", f"{job}/pause", None),
        ("POST", f"{job}/resume", None),
        ("POST", f"{job}/trigger", None),
        ("POST", f"{job}/backfill", {"start": 0, "until": 1}),
    ):
        reply = await api.request(method, f"/v1/jobs/{path}", body)
        assert (reply.status, reply.body["type"]) == (503, "urn:timeball:problem:no-leader")
        assert reply.body["outcome"] == "not_applied"


# --- preview -------------------------------------------------------------------------------------


async def test_schedule_preview_creates_no_job(api) -> None:
    await preview(api, EVERY_MINUTE)
    assert not api.proposed
    assert (await api.request("GET", "/v1/jobs")).body["jobs"] == []


async def test_schedule_preview_explains_a_run_moved_by_daylight_saving_time(api) -> None:
    schedule = {"type": "cron", "expression": "30 2 * * *", "time_zone": "America/New_York"}
    fires = await preview(api, schedule, "2026-03-07T12:00:00Z", 3)
    assert [fire["nominal_at"] for fire in fires] == [
        "2026-03-08T07:00:00.000Z", "2026-03-09T06:30:00.000Z", "2026-03-10T06:30:00.000Z",
    ]  # fmt: skip
    assert fires[0]["local"] == "2026-03-08T03:00:00-04:00"
    assert "02:30" in " ".join(fires[0]["why"])
    assert fires[2]["why"] == []


async def test_preview_of_a_union_names_the_rule_that_produced_each_time(api) -> None:
    union = {
        "type": "union",
        "schedules": [{"type": "at", "times": [1_900_000_000_000]}, {**EVERY_MINUTE, "anchor": 0}],
    }
    (fire,) = await preview(api, union, count=1)
    assert fire["why"] == ["named by schedules[1]"]


async def test_preview_of_a_one_time_schedule_shows_its_single_due_time(api) -> None:
    (fire,) = await preview(api, {"type": "after", "delay_ms": MINUTE_MS})
    assert (fire["nominal_at"], fire["due_at"]) == ("2025-11-30T05:21:00.000Z",) * 2
    (fire,) = await preview(api, {"type": "at", "time": 0})
    assert fire["nominal_at"] == "1970-01-01T00:00:00.001Z"
    assert fire["due_at"] == "2025-11-30T05:20:00.000Z"
    assert fire["why"] == ["the time is in the past: due immediately"]


async def test_schedule_preview_states_the_maximum_jitter_delay(api) -> None:
    (fire,) = await preview(api, {**EVERY_MINUTE, "jitter_ms": 5_000}, count=1)
    assert "up to 5000 ms later" in fire["why"][0]


async def test_schedule_preview_stops_at_max_runs(api) -> None:
    assert len(await preview(api, {**EVERY_MINUTE, "max_runs": 2})) == 2


@pytest.mark.parametrize(
    ("body", "field"),
    [
        ({}, "schedule"),
        ({"schedule": EVERY_MINUTE, "count": 0}, "count"),
        ({"schedule": EVERY_MINUTE, "count": 101}, "count"),
        ({"schedule": EVERY_MINUTE, "after": "now"}, "after"),
        ({"schedule": EVERY_MINUTE, "after": -1}, "after"),
        ({"schedule": {**EVERY_MINUTE, "until": 1_900_000_000_000}, "after": 1_900_000_000_000},
         "schedule.until"),
        ({"schedule": EVERY_MINUTE, "after": 253_402_300_799_999}, "schedule"),
    ],
)  # fmt: skip
async def test_invalid_preview_request_is_rejected_with_its_field(
    api, body: Any, field: str
) -> None:
    reply = await api.request("POST", "/v1/schedules/preview", body)
    assert (reply.status, reply.field) == (400, field), reply
