"""Changes over HTTP: update, put by name, pause, resume, trigger and backfill."""

from typing import Any

import pytest

from timeball.cluster.state.schema.operations import CancelJobs, Change, UpdateJob

MINUTE_MS = 60_000
HOUR_MS = 60 * MINUTE_MS
DAY_MS = 24 * HOUR_MS
EVERY_MINUTE = {"type": "every", "interval_ms": MINUTE_MS}
DAILY = {"type": "every", "interval_ms": DAY_MS}
PAST = "2025-11-30T05:20:00.000Z"  # where the virtual clock begins


async def patch(api, job: str, body: dict[str, Any], **headers: str):
    return await api.request("PATCH", f"/v1/jobs/{job}", body, **headers)


async def view(api, job: str) -> dict[str, Any]:
    return (await api.request("GET", f"/v1/jobs/{job}")).body


async def executions(api, job: str, state: str = "") -> list[dict[str, Any]]:
    restriction = f"&state={state}" if state else ""
    return (await api.request("GET", f"/v1/executions?job={job}{restriction}")).body["executions"]


# --- update --------------------------------------------------------------------------------------


async def test_job_update_changes_only_the_given_fields(api) -> None:
    job = await api.create(EVERY_MINUTE, payload=1, priority=3, timeout_ms=500)
    reply = await patch(api, job, {"payload": {"to": "ann"}})
    assert (reply.status, reply.headers["ETag"]) == (200, '"2"')
    assert reply.body == {
        "status": "changed",
        "job_id": job,
        "version": 2,
        "next_fires": [f"2025-11-30T05:2{minute}:00.000Z" for minute in range(1, 6)],
    }
    shown = await view(api, job)
    assert (shown["payload"], shown["priority"], shown["timeout_ms"]) == ({"to": "ann"}, 3, 500)
    assert shown["version"] == 2


async def test_job_update_with_null_clears_optional_fields(api) -> None:
    job = await api.create(EVERY_MINUTE, payload=1, timeout_ms=500)
    assert (await patch(api, job, {"payload": None, "timeout_ms": None})).body["version"] == 2
    shown = await view(api, job)
    assert (shown["payload"], shown["timeout_ms"]) == (None, None)


async def test_job_update_with_empty_retry_restores_the_default_policy(api) -> None:
    job = await api.create(EVERY_MINUTE, retry={"max_attempts": 2})
    await patch(api, job, {"retry": {}})
    assert (await view(api, job))["retry"]["max_attempts"] == 5


@pytest.mark.parametrize(
    "body",
    [
        {},
        {"payload": {"b": 2, "a": 1}},
        {"priority": 3, "timeout_ms": None, "retry": {}},
        {"schedule": EVERY_MINUTE},
        {"schedule": {**EVERY_MINUTE, "anchor": PAST, "overlap": "allow"}},
    ],
)
async def test_job_update_without_changes_reports_unchanged_and_keeps_the_version(
    api, body
) -> None:
    job = await api.create(EVERY_MINUTE, payload={"b": 2, "a": 1}, priority=3)
    api.pass_ms(10 * MINUTE_MS)
    reply = await patch(api, job, body)
    assert (reply.status, reply.body["status"], reply.body["version"]) == (200, "unchanged", 1)
    assert reply.headers["ETag"] == '"1"'


async def test_frequent_edits_do_not_postpone_an_interval_job(api) -> None:
    job = await api.create(DAILY)
    for interval_ms in (DAY_MS, 2 * DAY_MS, DAY_MS, DAY_MS + 1, DAY_MS):
        api.pass_ms(HOUR_MS)
        await patch(api, job, {"schedule": {"type": "every", "interval_ms": interval_ms}})
    assert (await view(api, job))["next_fires"][0] == "2025-12-01T05:20:00.000Z"


async def test_job_update_with_an_anchor_replaces_the_old_anchor(api) -> None:
    job = await api.create(DAILY)
    reply = await patch(api, job, {"schedule": {**DAILY, "anchor": "2025-11-30T06:00:00Z"}})
    assert reply.body["next_fires"][0] == "2025-11-30T06:00:00.000Z"


@pytest.mark.parametrize(
    ("start", "first"),
    [("2030-01-01T03:00:00Z", "2030-01-01T03:00"), ("2020-01-01T03:00:00Z", "2025-12-01T03:00")],
)
async def test_interval_without_an_anchor_counts_from_its_start(api, start, first) -> None:
    job = await api.create({**DAILY, "start": start})
    assert (await view(api, job))["next_fires"][0] == f"{first}:00.000Z"


async def test_only_a_new_future_start_moves_an_interval(api) -> None:
    async def edit(**fields: str | None) -> tuple[str, str]:
        reply = await patch(api, job, {"schedule": {**DAILY, **fields}})
        return reply.body["status"], reply.body["next_fires"][0][:16]

    job = await api.create(DAILY)
    assert await edit(start="2030-01-01T03:00:00Z") == ("changed", "2030-01-01T03:00")
    api.pass_ms(DAY_MS)
    assert await edit(start="2030-01-01T03:00:00Z") == ("unchanged", "2030-01-01T03:00")
    assert await edit() == ("unchanged", "2030-01-01T03:00")
    assert await edit(start=None) == ("changed", "2025-12-02T03:00")
    assert await edit(start=PAST) == ("changed", "2025-12-02T03:00")


async def test_changing_a_cron_job_to_an_interval_starts_the_interval_now(api) -> None:
    job = await api.create({"type": "cron", "expression": "@daily"})
    api.pass_ms(1_000)
    reply = await patch(api, job, {"schedule": EVERY_MINUTE})
    assert reply.body["next_fires"][0] == "2025-11-30T05:21:01.000Z"


async def test_union_update_keeps_interval_anchors_by_position(api) -> None:
    union = {"type": "union", "schedules": [{"type": "every", "interval_ms": HOUR_MS}]}
    job = await api.create({"type": "every", "interval_ms": HOUR_MS, "anchor": 5_000})
    api.pass_ms(1_000)
    union["schedules"].append({"type": "every", "interval_ms": DAY_MS})
    await patch(api, job, {"schedule": union})
    rules = (await view(api, job))["schedule"]["schedules"]
    assert [rule["anchor"] for rule in rules] == [
        "1970-01-01T00:00:05.000Z",
        "2025-11-30T05:20:01.000Z",
    ]


async def test_one_time_job_can_be_rescheduled(api) -> None:
    job = await api.create({"type": "after", "delay_ms": HOUR_MS})
    reply = await patch(api, job, {"schedule": {"type": "at", "time": "2030-01-01T00:00:00Z"}})
    assert reply.body["status"] == "changed"
    assert (await view(api, job))["next_fires"] == ["2030-01-01T00:00:00.000Z"]
    await patch(api, job, {"schedule": {"type": "after", "delay_ms": MINUTE_MS}})
    assert (await view(api, job))["next_fires"] == ["2025-11-30T05:21:00.000Z"]


async def test_switching_a_job_between_one_time_and_recurring_gets_409(api) -> None:
    once = await api.create({"type": "after", "delay_ms": HOUR_MS})
    again = await api.create(EVERY_MINUTE)
    for job, schedule in ((once, EVERY_MINUTE), (again, {"type": "after", "delay_ms": 1})):
        reply = await patch(api, job, {"schedule": schedule})
        assert (reply.status, reply.field) == (409, "schedule")
        assert reply.body["outcome"] == "not_applied"


async def test_rescheduling_a_claimed_one_time_job_gets_409(api, log) -> None:
    job = await api.create()
    (execution,) = await executions(api, job)
    log.claim(tuple(map(int, execution["execution_id"].split("-"))))
    reply = await patch(api, job, {"schedule": {"type": "after", "delay_ms": 1}})
    assert (reply.status, reply.field) == (409, "schedule")


async def test_changing_a_finished_job_gets_409(api) -> None:
    job = await api.create(EVERY_MINUTE)
    await api.request("POST", f"/v1/jobs/{job}/cancel")
    for method, path, body in (
        ("PATCH", "", {"payload": 1}),
        ("POST", "/pause", None),
        ("POST", "/resume", None),
        ("POST", "/trigger", None),
        ("POST", "/backfill", {"start": PAST, "until": PAST}),
    ):
        reply = await api.request(method, f"/v1/jobs/{job}{path}", body)
        assert (reply.status, reply.body["detail"]) == (
            409,
            f"job {job} has ended: create a new job",
        )


@pytest.mark.parametrize("job", ["1", "x", "0x1", "9" * 17, "%00"])
async def test_changing_an_unknown_job_gets_404(api, job: str) -> None:
    for method, path, body in (
        ("PATCH", "", {"payload": 1}),
        ("POST", "/pause", None),
        ("POST", "/resume", None),
        ("POST", "/trigger", None),
        ("POST", "/backfill", {"start": 0, "until": 1}),
        ("GET", "/explain", None),
    ):
        reply = await api.request(method, f"/v1/jobs/{job}{path}", body)
        assert (reply.status, reply.field) == (404, "job_id")


async def test_update_of_a_missing_job_does_a_strong_read_before_404(api) -> None:
    await patch(api, "1", {"payload": 1})
    assert api.replica.strong_reads == 1


# --- conditions ----------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "condition", ["*", '"1"', '"7", "1"', '"x" , W/"2" ,, "1"', '"1-1", "1"', '\t"1" ']
)
async def test_job_update_with_matching_version_is_applied(api, condition: str) -> None:
    job = await api.create(EVERY_MINUTE)
    assert (await patch(api, job, {"payload": 1}, if_match=condition)).status == 200


@pytest.mark.parametrize(
    "condition", ['"2"', 'W/"1"', '"01"', '"1-1"', '""', '"x"', '"2", W/"1"', '"' + "9" * 16 + '"']
)
async def test_job_update_with_stale_version_gets_412(api, condition: str) -> None:
    job = await api.create(EVERY_MINUTE)
    reply = await patch(api, job, {"payload": 1}, if_match=condition)
    assert (reply.status, reply.body["type"]) == (412, "urn:timeball:problem:precondition-failed")
    assert "version 1" in reply.body["detail"]
    assert reply.body["outcome"] == "not_applied"
    assert (await view(api, job))["payload"] is None


@pytest.mark.parametrize(
    "condition",
    ["1", '"1', '1"', '"1" "2"', "**", '* , "1"', 'w/"1"', '"a b"', "", '"1";', '"\x7f"'],
)
async def test_malformed_if_match_header_is_rejected(api, condition: str) -> None:
    job = await api.create(EVERY_MINUTE)
    reply = await patch(api, job, {"payload": 1}, if_match=condition)
    if condition == "":
        assert reply.status == 412  # an empty list: no version matches
    else:
        assert (reply.status, reply.field) == (400, "if-match")


async def test_job_update_gets_412_when_a_concurrent_update_commits_first(api) -> None:
    job = await api.create(EVERY_MINUTE)

    def concurrent_write(_operation: Any) -> None:
        api.before = lambda _operation: None
        api.log.apply(UpdateJob(int(job), 0, Change(payload=b"\x09")))

    api.before = concurrent_write
    reply = await patch(api, job, {"payload": 1}, if_match='"1"')
    assert (reply.status, (await view(api, job))["payload"]) == (412, 9)


async def test_if_match_on_a_version_not_yet_applied_is_decided_by_the_log(api) -> None:
    job = await api.create(EVERY_MINUTE)

    def concurrent_write(_operation: Any) -> None:
        api.before = lambda _operation: None
        api.log.apply(UpdateJob(int(job), 0, Change(payload=b"\x09")))

    api.before = concurrent_write
    assert (await patch(api, job, {"payload": 1}, if_match='"2"')).body["version"] == 3


async def test_unsupported_conditional_header_on_a_job_is_rejected_not_ignored(api) -> None:
    job = await api.create(EVERY_MINUTE)
    reply = await patch(api, job, {"payload": 1}, if_none_match="*")
    assert (reply.status, reply.field) == (400, "if-none-match")
    for method, verb in (
        ("POST", "/pause"), ("POST", "/resume"), ("POST", "/trigger"), ("POST", "/cancel"),
        ("DELETE", ""),
    ):  # fmt: skip
        reply = await api.request(method, f"/v1/jobs/{job}{verb}", if_match='"1"')
        assert (reply.status, reply.field) == (400, "if-match")


# --- by name -------------------------------------------------------------------------------------


async def test_put_by_name_creates_then_updates_then_reports_unchanged(api) -> None:
    created = await api.put("nightly", DAILY, payload=1)
    job = created.body["job_id"]
    assert (created.status, created.body["status"], created.body["version"]) == (201, "created", 1)
    assert created.headers["Location"] == f"/v1/jobs/{job}"
    assert created.headers["ETag"] == f'"{job}-1"'
    changed = await api.put("nightly", DAILY, payload=2)
    assert (changed.status, changed.body["status"], changed.body["version"]) == (200, "changed", 2)
    assert changed.body["job_id"] == job
    same = await api.put("nightly", DAILY, payload=2)
    assert (same.status, same.body["status"], same.headers["ETag"]) == (
        200, "unchanged", f'"{job}-2"',
    )  # fmt: skip
    named = await api.request("GET", "/v1/jobs/by-name/nightly")
    assert named.body["job_id"] == job
    assert named.headers["ETag"].startswith(f'"{job}-2.')
    assert named.body["timetable"]["name"] == "nightly"
    assert (await api.request("GET", f"/v1/jobs/{job}")).headers["ETag"].startswith('"2.')


async def test_repeated_puts_do_not_postpone_an_interval_job(api) -> None:
    await api.put("nightly", DAILY)
    for payload in range(100):
        api.pass_ms(10)
        assert (await api.put("nightly", DAILY, payload=payload)).status == 200
    named = (await api.request("GET", "/v1/jobs/by-name/nightly")).body
    assert named["next_fires"][0] == "2025-12-01T05:20:00.000Z"
    api.pass_ms(DAY_MS)
    assert len(await executions(api, named["job_id"])) == 2  # the due one and the next


async def test_put_after_cancellation_creates_a_fresh_job(api) -> None:
    first = (await api.put("nightly", DAILY, payload=1)).body["job_id"]
    await api.request("DELETE", f"/v1/jobs/{first}")
    assert (await api.request("GET", "/v1/jobs/by-name/nightly")).status == 404
    second = await api.put("nightly", EVERY_MINUTE, payload=2)
    assert second.status == 201
    assert second.body["version"] == 1
    assert second.body["job_id"] != first
    (execution,) = await executions(api, second.body["job_id"])
    assert execution["state"] == "scheduled"


async def test_etag_of_a_deleted_job_does_not_match_a_new_job_of_the_same_name(api) -> None:
    first = await api.put("nightly", DAILY)
    await api.request("DELETE", f"/v1/jobs/{first.body['job_id']}")
    await api.put("nightly", DAILY, payload="of somebody else")
    reply = await api.put("nightly", DAILY, payload=2, if_match=first.headers["ETag"])
    assert reply.status == 412


async def test_put_with_if_match_succeeds_only_for_the_current_version(api) -> None:
    job = (await api.put("nightly", DAILY)).body["job_id"]
    for condition, status in (
        (f'"{job}-1"', 200), ('"2"', 200), ("*", 200), ('"1"', 412), (f'"{job}-9"', 412),
        ('"9-4"', 412), ('W/"4"', 412),
    ):  # fmt: skip
        payload = len(api.proposed)
        reply = await api.put("nightly", DAILY, payload=payload, if_match=condition)
        assert reply.status == status, condition


@pytest.mark.parametrize("condition", ["*", '"1"'])
async def test_put_with_if_match_on_a_missing_job_gets_412_and_creates_nothing(
    api, condition: str
) -> None:
    reply = await api.put("nightly", DAILY, if_match=condition)
    assert (reply.status, api.replica.strong_reads) == (412, 1)
    assert not api.proposed


async def test_put_with_if_none_match_succeeds_only_if_the_job_is_new(api) -> None:
    assert (await api.put("nightly", DAILY, if_none_match="*")).status == 201
    reply = await api.put("nightly", DAILY, payload=2, if_none_match="*")
    assert (reply.status, reply.body["detail"]) == (
        412,
        "job 'nightly' is at version 1: read it again and retry",
    )
    assert (await api.put("nightly", DAILY)).body["status"] == "unchanged"
    reply = await api.put("nightly", DAILY, if_none_match='"1"')
    assert (reply.status, reply.field) == (400, "if-none-match")
    reply = await api.put("nightly", DAILY, if_match='"1"', if_none_match="*")
    assert (reply.status, reply.field) == (400, "if-none-match")


async def test_only_one_of_two_concurrent_puts_with_if_none_match_creates_the_job(api) -> None:
    def concurrent_write(operation: Any) -> None:
        api.before = lambda _operation: None
        api.log.apply(operation)

    api.before = concurrent_write
    assert (await api.put("nightly", DAILY, if_none_match="*")).status == 412


async def test_put_with_if_match_gets_412_if_the_job_is_cancelled_concurrently(api) -> None:
    job = (await api.put("nightly", DAILY)).body["job_id"]

    def concurrent_write(_operation: Any) -> None:
        api.before = lambda _operation: None
        api.log.apply(CancelJobs([int(job)]))

    api.before = concurrent_write
    assert (await api.put("nightly", DAILY, payload=2, if_match="*")).status == 412


@pytest.mark.parametrize("headers", [{}, {"if_match": "*"}])
async def test_put_cannot_change_the_queue_or_partition_key(api, headers: dict[str, str]) -> None:
    await api.put("nightly", DAILY, queue="mail", partition_key="a")
    for rest in ({"queue": "other", "partition_key": "a"}, {"queue": "mail"}):
        reply = await api.put("nightly", DAILY, **rest, **headers)
        assert (reply.status, reply.field) == (409, "queue")


@pytest.mark.parametrize("name", ["%00", "a%0A", "-a", "a b", "x" * 65, "%2e%2e%2fetc", "é"])
async def test_put_with_an_invalid_job_name_is_rejected(api, name: str) -> None:
    reply = await api.put(name, DAILY)
    assert (reply.status, reply.field) == (400, "name")
    reply = await api.request("GET", f"/v1/jobs/by-name/{name}")
    assert (reply.status, reply.field) == (404, "name")


@pytest.mark.parametrize("name", ["cancel", "pause", "explain", "by-name", "trigger", "1"])
async def test_job_name_may_equal_a_url_path_segment(api, name: str) -> None:
    job = (await api.put(name, DAILY)).body["job_id"]
    assert (await api.request("GET", f"/v1/jobs/by-name/{name}")).body["job_id"] == job
    assert (await api.put(name, DAILY)).body["status"] == "unchanged"


async def test_put_without_a_recurring_schedule_is_rejected(api) -> None:
    for schedule in (None, {"type": "at", "time": 1}, {"type": "after", "delay_ms": 1}):
        reply = await api.put("nightly", schedule)
        assert (reply.status, reply.field.split(".")[0]) == (400, "schedule")


# --- pause and resume ----------------------------------------------------------------------------


async def test_pause_removes_upcoming_runs_and_shows_in_the_job_view(api) -> None:
    job = await api.create(EVERY_MINUTE)
    reply = await api.request("POST", f"/v1/jobs/{job}/pause", {"reason": "the mail is down"})
    assert (reply.status, reply.body["status"], reply.body["next_fires"]) == (200, "changed", [])
    assert reply.headers["ETag"] == '"1"'
    shown = await view(api, job)
    assert shown["timetable"]["paused"] == {"since_at": PAST, "reason": "the mail is down"}
    assert (shown["next_fires"], shown["execution_counts"]) == ([], {})
    again = await api.request("POST", f"/v1/jobs/{job}/pause")
    assert again.body["status"] == "unchanged"
    assert (await view(api, job))["timetable"]["paused"]["reason"] == "the mail is down"


@pytest.mark.parametrize(("body", "runs"), [(None, 0), ({}, 0), ({"missed": "catch_up"}, 1)])
async def test_resume_runs_missed_occurrences_according_to_its_catch_up_option(
    api, body: Any, runs: int
) -> None:
    job = await api.create(EVERY_MINUTE)
    await api.request("POST", f"/v1/jobs/{job}/pause")
    api.pass_ms(10 * MINUTE_MS + 30_000)
    reply = await api.request("POST", f"/v1/jobs/{job}/resume", body)
    assert reply.body["status"] == "changed"
    assert reply.body["next_fires"][0] == "2025-11-30T05:31:00.000Z"
    api.pass_ms(0)
    due = [execution for execution in await executions(api, job) if execution["due"]]
    assert len(due) == runs
    again = await api.request("POST", f"/v1/jobs/{job}/resume")
    assert again.body["status"] == "unchanged"


async def test_recurring_job_actions_on_a_one_time_job_get_409(api) -> None:
    job = await api.create({"type": "after", "delay_ms": HOUR_MS})
    for method, path, body in (
        ("POST", "/trigger", None),
        ("POST", "/backfill", {"start": PAST, "until": PAST}),
        ("GET", "/explain", None),
    ):
        reply = await api.request(method, f"/v1/jobs/{job}{path}", body)
        assert (reply.status, reply.field) == (409, "job_id")
        assert "runs once" in reply.body["detail"]


@pytest.mark.parametrize(
    ("verb", "body", "field"),
    [
        ("pause", {"reason": "x" * 501}, "reason"),
        ("pause", {"why": ""}, "why"),
        ("resume", {"missed": "all"}, "missed"),
        ("trigger", {"payload": 1}, "payload"),
        ("backfill", {"start": 0}, "until"),
        ("backfill", {"start": 5, "until": 4}, "until"),
        ("backfill", {"start": PAST, "until": "2025-11-30T05:20:00.001Z"}, "until"),
        ("backfill", {"start": -1, "until": 4}, "start"),
        ("backfill", {"start": "x\0", "until": 4}, "start"),
    ],
)
async def test_invalid_body_of_a_job_action_is_rejected_with_its_field(
    api, verb: str, body: Any, field: str
) -> None:
    job = await api.create(EVERY_MINUTE)
    proposed = len(api.proposed)
    reply = await api.request("POST", f"/v1/jobs/{job}/{verb}", body)
    assert (reply.status, reply.field) == (400, field)
    assert len(api.proposed) == proposed


# --- trigger and backfill ------------------------------------------------------------------------


async def test_trigger_creates_a_due_execution_without_moving_the_schedule(api) -> None:
    job = await api.create(DAILY)
    api.pass_ms(1_234)
    reply = await api.request("POST", f"/v1/jobs/{job}/trigger")
    identity = reply.body["execution_id"]
    assert (reply.status, reply.body["status"]) == (201, "created")
    assert reply.headers["Location"] == f"/v1/executions/{identity}"
    execution = (await api.request("GET", f"/v1/executions/{identity}")).body
    assert (execution["origin"], execution["due"]) == ("trigger", True)
    assert (await view(api, job))["next_fires"][0] == "2025-12-01T05:20:00.000Z"
    (planned,) = [one for one in await executions(api, job) if not one["due"]]
    assert planned["origin"] == "timetable"


async def test_trigger_repeated_with_the_same_request_id_is_a_duplicate(api) -> None:
    job = await api.create(DAILY)
    target = f"/v1/jobs/{job}/trigger"
    first = await api.request("POST", target, timeball_request_id="t")
    api.pass_ms(5)
    again = await api.request("POST", target, timeball_request_id="t")
    assert (again.status, again.body["status"]) == (200, "duplicate")
    assert again.body["execution_id"] == first.body["execution_id"]
    other = await api.create(DAILY)
    reply = await api.request("POST", f"/v1/jobs/{other}/trigger", timeball_request_id="t")
    assert (reply.status, reply.field) == (422, "request_id")


async def test_trigger_is_skipped_by_the_overlap_policy(api) -> None:
    job = await api.create({**DAILY, "overlap": "skip"})
    await api.request("POST", f"/v1/jobs/{job}/trigger")
    api.pass_ms(1)
    reply = await api.request("POST", f"/v1/jobs/{job}/trigger")
    assert (reply.status, reply.body["status"]) == (200, "skipped")
    skipped = (await api.request("GET", f"/v1/executions/{reply.body['execution_id']}")).body
    assert skipped["state"] == "skipped"


async def test_backfill_reports_created_and_existing_executions(api) -> None:
    job = await api.create(EVERY_MINUTE)
    api.pass_ms(2 * MINUTE_MS)
    body = {"start": PAST, "until": "2025-11-30T05:22:00Z"}
    reply = await api.request("POST", f"/v1/jobs/{job}/backfill", body)
    base = 1_764_480_000_000
    assert reply.body == {
        "job_id": job,
        "created": [f"{job}-{base}", f"{job}-{base + MINUTE_MS}"],  # the second was coalesced
        "existing": [f"{job}-{base + 2 * MINUTE_MS}"],
    }
    again = (await api.request("POST", f"/v1/jobs/{job}/backfill", body)).body
    assert (again["created"], len(again["existing"])) == ([], 3)
    one = (await api.request("GET", f"/v1/executions/{job}-{base}")).body
    assert (one["origin"], one["due"]) == ("backfill", True)


async def test_oversized_backfill_is_rejected_with_the_latest_end_time_that_fits(api) -> None:
    job = await api.create({**EVERY_MINUTE, "anchor": 0})
    proposed = len(api.proposed)
    reply = await api.request("POST", f"/v1/jobs/{job}/backfill", {"start": 0, "until": PAST})
    assert (reply.status, reply.field) == (400, "until")
    assert "1970-01-01T16:39:00.000Z" in reply.body["detail"]
    assert len(api.proposed) == proposed
    whole = {"start": 0, "until": "1970-01-01T16:39:00.000Z"}
    reply = await api.request("POST", f"/v1/jobs/{job}/backfill", whole)
    assert (reply.status, len(reply.body["created"])) == (200, 1_000)


async def test_backfill_recomputes_its_times_after_a_concurrent_job_edit(api) -> None:
    job = await api.create({**EVERY_MINUTE, "anchor": 0})
    hourly = {"type": "every", "interval_ms": HOUR_MS, "anchor": 0}

    async def edit() -> None:
        await patch(api, job, {"schedule": hourly})

    edits = [edit()]

    def concurrent_write(_operation: Any) -> None:
        if edits:
            with pytest.raises(StopIteration):
                edits.pop().send(None)

    api.before = concurrent_write
    body = {"start": 0, "until": 2 * HOUR_MS}
    reply = await api.request("POST", f"/v1/jobs/{job}/backfill", body)
    assert reply.body["created"] == [f"{job}-{hour * HOUR_MS}" for hour in range(3)]


async def test_backfill_gives_up_with_503_when_the_job_is_edited_continuously(api) -> None:
    job = await api.create({**EVERY_MINUTE, "anchor": 0})

    def concurrent_write(_operation: Any) -> None:
        payload = len(api.proposed) % 100
        api.log.apply(UpdateJob(int(job), 0, Change(payload=bytes([payload]))))

    api.before = concurrent_write
    reply = await api.request("POST", f"/v1/jobs/{job}/backfill", {"start": 0, "until": 1})
    assert (reply.status, reply.body["type"]) == (503, "urn:timeball:problem:overloaded")


async def test_retried_occurrence_keeps_its_retry_policy_after_a_job_update(api, log) -> None:
    job = await api.create(EVERY_MINUTE, payload="old", retry={"max_attempts": 3})
    api.pass_ms(MINUTE_MS)
    hold = (int(job), log.now_ms)
    (token,) = log.claim(hold)
    await patch(api, job, {"payload": "new", "retry": {"max_attempts": 9}})
    log.fail(hold, token)
    shown = (await api.request("GET", f"/v1/executions/{job}-{log.now_ms}")).body
    assert (shown["state"], shown["max_attempts"]) == ("retry", 3)
    (planned,) = await executions(api, job, "scheduled")
    assert planned["max_attempts"] == 9


async def test_an_edit_of_single_arguments_never_undoes_another_change(api) -> None:
    payload = {"task": "mail", "args": {"to": "ann", "cc": "bob", "copies": 1}}
    job = await api.create({"type": "cron", "expression": "@daily"}, payload=payload)
    target = f"/v1/jobs/{job}"
    edit = {"args": {"copies": 2}, "remove": ["cc"]}
    assert (await api.request("PATCH", target, edit | {"payload": 1})).status == 400
    assert (await api.request("PATCH", target, edit)).status == 200
    assert (await api.request("GET", target)).body["payload"]["args"] == {"to": "ann", "copies": 2}
    edit = {"args": {"copies": 3}}
    assert (await api.request("PATCH", target, edit, if_match='"1"')).status == 412
    api.before = api.log.apply  # as if another request were ahead in the log
    assert (await api.request("PATCH", target, edit)).status == 412
