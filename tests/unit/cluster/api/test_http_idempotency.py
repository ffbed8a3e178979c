"""Every administrative write takes effect once for its request id, and repeats its outcome."""

import pytest

from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.schema import feature_levels
from timeball.cluster.state.schema.definitions import RetryPolicy
from timeball.cluster.state.schema.operations import BackfillJob, Change, RaiseLevel, UpdateJob

HOURLY = {"type": "every", "interval_ms": 3_600_000}
MINUTELY = {"type": "cron", "expression": "* * * * *"}
MARK = "Timeball-Idempotent"


def dead_letters(log, count):
    holds = []
    for _ in range(count):
        hold, token = log.claimed(retry=RetryPolicy(max_attempts=1))
        log.fail(hold, token)
        holds.append(hold)
    return holds


async def writes(api):
    """One request for each route, by name: method, path, body and headers."""
    log = api.log
    job = f"/v1/jobs/{(await api.put('report', MINUTELY)).body['job_id']}"
    paused = f"/v1/jobs/{await api.create(HOURLY)}"
    await api.request("POST", f"{paused}/pause")
    await api.request("POST", "/v1/queues/held/pause")
    await api.request("PATCH", "/v1/limits/old", {"max_concurrency": 1})
    await api.request("POST", "/v1/workers/quiet/quiet")
    dead_letters(log, 30)
    listed = (await api.request("GET", "/v1/dead?limit=2")).body["executions"]
    named = {"execution_ids": [one["execution_id"] for one in listed]}
    page = {"queue": "mail", "limit": 10}
    past = {"start": log.now_ms - 180_000, "until": log.now_ms}
    changed = {"schedule": HOURLY}
    return {
        "patch": ("PATCH", job, {"priority": 9}, {"if_match": '"1"'}),
        "put": ("PUT", "/v1/jobs/by-name/new", changed, {}),
        "put if absent": ("PUT", "/v1/jobs/by-name/new", changed, {"if_none_match": "*"}),
        "put at version": ("PUT", "/v1/jobs/by-name/report", changed, {"if_match": '"1"'}),
        "pause": ("POST", f"{job}/pause", None, {}),
        "resume": ("POST", f"{paused}/resume", None, {}),
        "skip": ("POST", f"{job}/skip", None, {}),
        "unskip": ("POST", f"{job}/unskip", None, {}),
        "cancel": ("POST", f"{job}/cancel", None, {}),
        "delete": ("DELETE", job, None, {}),
        "backfill": ("POST", f"{job}/backfill", past, {}),
        "replay": ("POST", "/v1/dead/replay", named, {}),
        "purge": ("POST", "/v1/dead/purge", named, {}),
        "replay matching": ("POST", "/v1/dead/replay-matching", page, {}),
        "purge matching": ("POST", "/v1/dead/purge-matching", page, {}),
        "erase": ("POST", "/v1/erasures", {"ids": named["execution_ids"]}, {}),
        "put queue": ("PUT", "/v1/queues/q", {"max_concurrency": 2}, {"if_match": '"0"'}),
        "patch queue": ("PATCH", "/v1/queues/q", {"max_concurrency": 2}, {"if_match": '"0"'}),
        "pause queue": ("POST", "/v1/queues/q/pause", None, {}),
        "drain queue": ("POST", "/v1/queues/q/drain", None, {}),
        "resume queue": ("POST", "/v1/queues/held/resume", None, {}),
        "patch limit": ("PATCH", "/v1/limits/new", {"max_concurrency": 2}, {}),
        "delete limit": ("DELETE", "/v1/limits/old", None, {}),
        "drain version": ("POST", "/v1/versions/shop@1/drain", None, {}),
        "resume version": ("POST", "/v1/versions/shop@1/resume", None, {}),
        "quiet worker": ("POST", "/v1/workers/w/quiet", None, {}),
        "terminate worker": ("POST", "/v1/workers/w/terminate", None, {}),
        "resume worker": ("POST", "/v1/workers/quiet/resume", None, {}),
    }


WRITES = (
    *("patch", "put", "put if absent", "put at version", "pause", "resume", "cancel", "delete"),
    *("backfill", "replay", "purge", "replay matching", "purge matching", "put queue"),
    *("patch queue", "pause queue", "drain queue", "resume queue", "quiet worker"),
    *("terminate worker", "resume worker"),
)


async def send(api, write, request_id="r1"):
    method, path, body, headers = write
    return await api.request(method, path, body, timeball_request_id=request_id, **headers)


def effects(api):
    machine = api.log.machine
    return repr(machine.counters), dict(machine.instructions), len(machine.pending)


@pytest.mark.parametrize("name", WRITES)
async def test_repeated_admin_write_has_no_effect_and_gets_the_first_response(api, name):
    write = (await writes(api))[name]
    first = await send(api, write)
    assert first.status in (200, 201), first
    assert first.headers[MARK] == "true"
    before = effects(api)
    api.log.machine.load(list(api.log.machine.dump()))  # as a later leader would
    assert await send(api, write) == first
    assert effects(api) == before


async def test_repeated_skip_leaves_out_one_run(api):
    job = f"/v1/jobs/{await api.create(HOURLY)}"
    for _ in range(2):
        await send(api, ("POST", f"{job}/skip", None, {}))
    assert (await api.request("GET", job)).body["timetable"]["skips"] == 1


async def test_repeated_unskip_does_not_undo_a_later_skip(api):
    job = f"/v1/jobs/{await api.create(HOURLY)}"
    await send(api, ("POST", f"{job}/unskip", None, {}))
    await api.request("POST", f"{job}/skip")
    await send(api, ("POST", f"{job}/unskip", None, {}))
    assert (await api.request("GET", job)).body["timetable"]["skips"] == 1


async def test_repeated_drain_of_a_version_does_not_undo_a_later_resume(api):
    all_writes = await writes(api)
    first = await send(api, all_writes["drain version"])
    await send(api, all_writes["resume version"], "r2")
    assert (await send(api, all_writes["drain version"])).body == first.body
    assert (first.body["draining"], list(api.log.machine.draining_versions)) == (True, [])


async def test_every_write_route_has_an_idempotency_mechanism(api):
    router = api.application.router
    tested = {router.find(method, path)[0] for method, path, _, _ in (await writes(api)).values()}
    routes = [route for methods in router._literal.values() for route in methods.values()]
    for shapes in router._shapes.values():
        for _, methods in (found for shape in shapes for found in shape._patterns.values()):
            routes += methods.values()
    others = {route.pattern for route in routes if route.write and route not in tested}
    by_token_or_claim = {one for one in others if one.startswith(("/v1/executions", "/v1/claims"))}
    assert others - by_token_or_claim == {
        *("/v1/jobs", "/v1/jobs/batch", "/v1/jobs/{job_id}/trigger"),
        "/v1/jobs/{job_id}/rerun",  # a request id, like a create; see test_rerun
        *("/v1/messages", "/v1/requests"),  # a message id; see test_durable_messages
        "/v1/cluster/compact",  # a repeat only compacts again
        *("/v1/cluster/pause", "/v1/cluster/resume"),  # receipts; see test_cluster_pause
        "/v1/cluster/repair-time",  # a repeat finds nothing left to repair
        # A repeat finds the members and the leader as it wants them.
        *("/v1/cluster/members", "/v1/cluster/members/{name}", "/v1/cluster/transfer"),
        *("/v1/apikeys", "/v1/apikeys/{name}/revoke"),  # receipts; see test_api_key_endpoints
        "/v1/limits/{name}/hold",  # a repeat finds it held
        *("/v1/tasks", "/v1/tasks/{task}/jobs"),  # like other declarations, and other creates
        "/v1/versions/move",  # a repeat moves what is left
        "/v1/audit",  # a node sends it once for each backup or snapshot
        "/v1/cluster/backup/confirm",  # a receipt; see test_auth_every_endpoint
        "/v1/store/uses",  # a repeat finds them recorded; a reset has a receipt
        "/v1/schedules/put",  # a receipt per job
        *("/v1/tenants/{tenant}/pause", "/v1/tenants/{tenant}/resume"),  # receipts
        "/v1/schedules/apply",  # a repeat finds its jobs as it wants them
        *("/v1/schedules/declare", "/v1/queues"),  # a repeat finds its declarations in effect
        *("/v1/notification-rules/{name}", "/v1/notification-rules/{name}/test"),  # receipts
        *("/v1/outbox/send", "/v1/outbox/release"),  # a receipt per row
        *("/v1/bulk", "/v1/bulk/{bulk_id}/stop"),  # receipts; see the tests of bulk actions
        "/v1/workflows",  # receipts, like the next two; see test_workflow_api
        *("/v1/workflows/{workflow_id}/cancel", "/v1/workflows/{workflow_id}/retry"),
    }


async def test_repeated_dead_letter_replay_by_filter_moves_only_one_page(api):
    write = (await writes(api))["replay matching"]
    for _ in range(2):
        assert (await send(api, write)).body["moved"] == 10
    assert api.log.machine.queues["mail"].dead == 20


async def test_concurrent_writes_with_one_request_id_take_effect_once(api):
    write = (await writes(api))["replay matching"]

    def first_attempt_commits(operation):
        api.before = lambda _: None
        api.log.apply(operation)

    api.before = first_attempt_commits
    reply = await send(api, write)
    assert (reply.body["moved"], api.log.machine.queues["mail"].dead) == (10, 20)


async def test_delayed_duplicate_request_does_not_undo_a_later_write(api):
    pause = (await writes(api))["pause queue"]
    await send(api, pause)
    await api.request("POST", "/v1/queues/q/resume")
    await send(api, pause)
    assert (await api.request("GET", "/v1/queues/q")).body["state"] == "active"


async def test_delayed_duplicate_of_an_empty_purge_deletes_nothing(api):
    write = ("POST", "/v1/dead/purge-matching", {"limit": 10}, {})
    assert (await send(api, write)).body["moved"] == 0
    dead_letters(api.log, 1)
    assert (await send(api, write)).body["moved"] == 0


async def test_repeated_write_gets_its_first_result_although_it_would_now_be_rejected(api):
    all_writes = await writes(api)
    first = await send(api, all_writes["put at version"])
    await send(api, all_writes["cancel"], "r2")
    again = await send(api, all_writes["put at version"])
    assert (again.status, again.body["status"], again.body["version"]) == (200, "changed", 2)
    assert again.headers == first.headers
    assert (await send(api, all_writes["put at version"], "r3")).status == 412


async def test_lagging_leader_checks_for_a_receipt_before_rejecting_a_repeated_write(api):
    all_writes = await writes(api)
    machine, write = api.log.machine, all_writes["put at version"]
    await send(api, write)
    await send(api, all_writes["cancel"], "r2")
    current = list(machine.dump())
    machine.load(list(StateMachine().dump()))
    api.log.apply(RaiseLevel(1, feature_levels.SUPPORTED_LEVEL))
    reads = []

    async def read(_index, *, strong):
        reads.append(strong)
        if len(reads) == 2:  # the first is the handler's own, before it says that there is no job
            machine.load(current)

    api.replica.read = read
    assert (await send(api, write)).body["version"] == 2


async def test_rejected_write_gets_the_same_rejection_when_repeated(api):
    _, path, body, _ = (await writes(api))["patch"]
    too_early = ("PATCH", path, body, {"if_match": '"2"'})
    assert (await send(api, too_early)).status == 412
    await api.request("PATCH", path, {"priority": 1})
    again = await send(api, too_early)
    assert (again.status, again.headers[MARK]) == (412, "true")


async def test_write_rejected_for_capacity_can_be_retried_with_the_same_request_id(api):
    write = (await writes(api))["put"]
    api.log.settings(max_pending=1)
    assert (await send(api, write)).status == 429
    api.log.settings()
    assert (await send(api, write)).status == 201


async def test_backfill_is_replanned_under_the_same_request_id_after_a_job_edit(api):
    write = (await writes(api))["backfill"]

    def edit(operation):
        backfill = operation.operation.operation  # within `Idempotent` and `Audited`
        assert isinstance(backfill, BackfillJob)
        api.before = lambda _: None
        api.log.apply(UpdateJob(backfill.job, 0, Change(priority=1)))

    api.before = edit
    assert (await send(api, write)).body["created"]


@pytest.mark.parametrize("other", ["put", "patch queue", "another body", "another condition"])
async def test_request_id_reused_for_a_different_admin_write_gets_422(api, other):
    all_writes = await writes(api)
    method, path, body, headers = all_writes["put queue"]
    all_writes["another body"] = (method, path, {"max_concurrency": 3}, headers)
    all_writes["another condition"] = (method, path, body, {})
    await send(api, all_writes["put queue"])
    before = effects(api)
    reply = await send(api, all_writes[other])
    assert (reply.status, reply.field) == (422, "request_id")
    assert effects(api) == before


async def test_request_receipts_are_evicted_by_count_and_by_age(api):
    log = api.log
    log.settings(request_memory=3, request_memory_ms=31_000)
    for number in range(10):
        await send(api, ("POST", "/v1/queues/q/pause", None, {}), f"r{number}")
    log.pass_ms(30_000)  # no client retries any more
    log.apply()
    assert [n for n in range(10) if log.machine.receipt(f"r{n}")] == [7, 8, 9]
    log.pass_ms(1_000)
    log.apply()
    assert len(log.machine._store.receipts) == 0


async def test_repeated_trigger_reports_that_its_run_was_skipped(api):
    job_id = await api.create({**HOURLY, "overlap": "skip"})
    trigger = ("POST", f"/v1/jobs/{job_id}/trigger", None, {})
    ids = ["first", "first", "second", "second"]
    statuses = [(await send(api, trigger, one)).body["status"] for one in ids]
    assert statuses == ["created", "duplicate", "skipped", "skipped"]
