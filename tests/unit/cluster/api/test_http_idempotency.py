"""Every administrative write takes effect once for its request id, and repeats its outcome."""

import pytest

from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.schema import feature_levels
from timeball.cluster.state.schema.definitions import RetryPolicy
from timeball.cluster.state.schema.operations import (
    BackfillJob,
    Change,
    Idempotent,
    RaiseLevel,
    UpdateJob,
)

HOURLY = {"type": "every", "interval_ms": 3_600_000}
MINUTELY = {"type": "cron", "expression": "* * * * *"}
MARK = "Timeball-Idempotent"


@pytest.fixture
def desk(desk):
    desk.log.apply(RaiseLevel(1, feature_levels.RECEIPTS))
    return desk


def dead_letters(log, count):
    holds = []
    for _ in range(count):
        hold, token = log.claimed(retry=RetryPolicy(max_attempts=1))
        log.fail(hold, token)
        holds.append(hold)
    return holds


async def writes(desk):
    """One request for each route, by name: method, path, body and headers."""
    log = desk.log
    job = f"/v1/jobs/{(await desk.put('report', MINUTELY)).body['job_id']}"
    paused = f"/v1/jobs/{await desk.create(HOURLY)}"
    await desk.ask("POST", f"{paused}/pause")
    await desk.ask("POST", "/v1/queues/held/pause")
    await desk.ask("POST", "/v1/workers/quiet/quiet")
    dead_letters(log, 30)
    listed = (await desk.ask("GET", "/v1/dead?limit=2")).body["executions"]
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
        "cancel": ("POST", f"{job}/cancel", None, {}),
        "delete": ("DELETE", job, None, {}),
        "backfill": ("POST", f"{job}/backfill", past, {}),
        "replay": ("POST", "/v1/dead/replay", named, {}),
        "purge": ("POST", "/v1/dead/purge", named, {}),
        "replay matching": ("POST", "/v1/dead/replay-matching", page, {}),
        "purge matching": ("POST", "/v1/dead/purge-matching", page, {}),
        "put queue": ("PUT", "/v1/queues/q", {"max_concurrency": 2}, {"if_match": '"0"'}),
        "patch queue": ("PATCH", "/v1/queues/q", {"max_concurrency": 2}, {"if_match": '"0"'}),
        "pause queue": ("POST", "/v1/queues/q/pause", None, {}),
        "drain queue": ("POST", "/v1/queues/q/drain", None, {}),
        "resume queue": ("POST", "/v1/queues/held/resume", None, {}),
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


async def send(desk, write, request_id="r1"):
    method, path, body, headers = write
    return await desk.ask(method, path, body, timeball_request_id=request_id, **headers)


def effects(desk):
    machine = desk.log.machine
    return repr(machine.counters), dict(machine.instructions), len(machine.pending)


@pytest.mark.parametrize("name", WRITES)
async def test_a_repeated_write_has_no_effect_and_gets_the_first_response(desk, name):
    write = (await writes(desk))[name]
    first = await send(desk, write)
    assert first.status in (200, 201), first
    assert first.headers[MARK] == "true"
    before = effects(desk)
    desk.log.machine.load(list(desk.log.machine.dump()))  # as a later leader has it
    assert await send(desk, write) == first
    assert effects(desk) == before


async def test_every_write_route_is_idempotent_in_one_way_or_another(desk):
    router = desk.application._router
    tested = {router.find(method, path)[0] for method, path, _, _ in (await writes(desk)).values()}
    routes = [route for methods in router._literal.values() for route in methods.values()]
    for shapes in router._shapes.values():
        for _, methods in (found for shape in shapes for found in shape._patterns.values()):
            routes += methods.values()
    others = {route.pattern for route in routes if route.write and route not in tested}
    by_token_or_claim = {one for one in others if one.startswith(("/v1/executions", "/v1/claims"))}
    assert others - by_token_or_claim == {
        *("/v1/jobs", "/v1/jobs/batch", "/v1/jobs/{job_id}/trigger"),
        "/v1/cluster/repair-time",  # a repeat finds nothing left to repair
        *("/v1/apikeys", "/v1/apikeys/{name}/revoke"),  # receipts; see test_api_key_endpoints
        "/v1/schedules/apply",  # a repeat finds its jobs as it wants them
        "/v1/schedules/declare",  # a repeat finds its declarations in effect
        "/v1/workflows",  # receipts, like the next two; see test_workflow_api
        *("/v1/workflows/{workflow_id}/cancel", "/v1/workflows/{workflow_id}/retry"),
    }


async def test_a_repeated_replay_by_filter_moves_one_page(desk):
    write = (await writes(desk))["replay matching"]
    for _ in range(2):
        assert (await send(desk, write)).body["moved"] == 10
    assert desk.log.machine.queues["mail"].dead == 20


async def test_two_attempts_in_flight_together_take_effect_once(desk):
    write = (await writes(desk))["replay matching"]

    def first_attempt_commits(operation):
        desk.before = lambda _: None
        desk.log.apply(operation)

    desk.before = first_attempt_commits
    reply = await send(desk, write)
    assert (reply.body["moved"], desk.log.machine.queues["mail"].dead) == (10, 20)


async def test_a_delayed_attempt_does_not_undo_a_later_write(desk):
    pause = (await writes(desk))["pause queue"]
    await send(desk, pause)
    await desk.ask("POST", "/v1/queues/q/resume")
    await send(desk, pause)
    assert (await desk.ask("GET", "/v1/queues/q")).body["state"] == "active"


async def test_a_delayed_attempt_of_an_empty_page_moves_nothing(desk):
    write = ("POST", "/v1/dead/purge-matching", {"limit": 10}, {})
    assert (await send(desk, write)).body["moved"] == 0
    dead_letters(desk.log, 1)
    assert (await send(desk, write)).body["moved"] == 0


async def test_the_outcome_is_repeated_when_the_checks_would_now_refuse(desk):
    all_writes = await writes(desk)
    first = await send(desk, all_writes["put at version"])
    await send(desk, all_writes["cancel"], "r2")
    again = await send(desk, all_writes["put at version"])
    assert (again.status, again.body["status"], again.body["version"]) == (200, "changed", 2)
    assert again.headers == first.headers
    assert (await send(desk, all_writes["put at version"], "r3")).status == 412


async def test_a_leader_that_is_behind_looks_for_a_receipt_before_it_refuses(desk):
    all_writes = await writes(desk)
    machine, write = desk.log.machine, all_writes["put at version"]
    await send(desk, write)
    await send(desk, all_writes["cancel"], "r2")
    current = list(machine.dump())
    machine.load(list(StateMachine().dump()))
    desk.log.apply(RaiseLevel(1, feature_levels.RECEIPTS))
    reads = []

    async def read(_index, *, strong):
        reads.append(strong)
        if len(reads) == 2:  # the first is the handler's own, before it says that there is no job
            machine.load(current)

    desk.replica.read = read
    assert (await send(desk, write)).body["version"] == 2


async def test_a_refusal_is_repeated_and_marked(desk):
    _, path, body, _ = (await writes(desk))["patch"]
    too_early = ("PATCH", path, body, {"if_match": '"2"'})
    assert (await send(desk, too_early)).status == 412
    await desk.ask("PATCH", path, {"priority": 1})
    again = await send(desk, too_early)
    assert (again.status, again.headers[MARK]) == (412, "true")


async def test_a_write_that_found_no_room_can_be_tried_again(desk):
    write = (await writes(desk))["put"]
    desk.log.settings(max_pending=1)
    assert (await send(desk, write)).status == 429
    desk.log.settings()
    assert (await send(desk, write)).status == 201


async def test_a_backfill_is_planned_again_under_its_id_after_an_edit(desk):
    write = (await writes(desk))["backfill"]

    def edit(operation):
        assert isinstance(operation.operation, BackfillJob)
        desk.before = lambda _: None
        desk.log.apply(UpdateJob(operation.operation.job, 0, Change(priority=1)))

    desk.before = edit
    assert (await send(desk, write)).body["created"]


@pytest.mark.parametrize("other", ["put", "patch queue", "another body", "another condition"])
async def test_an_id_that_belongs_to_another_request_is_refused(desk, other):
    all_writes = await writes(desk)
    method, path, body, headers = all_writes["put queue"]
    all_writes["another body"] = (method, path, {"max_concurrency": 3}, headers)
    all_writes["another condition"] = (method, path, body, {})
    await send(desk, all_writes["put queue"])
    before = effects(desk)
    reply = await send(desk, all_writes[other])
    assert (reply.status, reply.field) == (422, "request_id")
    assert effects(desk) == before


async def test_receipts_are_forgotten_by_number_and_by_age(desk):
    log = desk.log
    log.settings(request_memory=3, request_memory_ms=1_000)
    for number in range(10):
        await send(desk, ("POST", "/v1/queues/q/pause", None, {}), f"r{number}")
    assert [n for n in range(10) if log.machine.receipt(f"r{n}")] == [7, 8, 9]
    log.pass_ms(1_000)
    log.apply()
    assert len(log.machine._store.receipts) == 0


async def test_below_level_two_a_write_is_proposed_as_before_and_not_marked(desk):
    desk.log.machine.load(list(StateMachine().dump()))
    reply = await send(desk, ("POST", "/v1/queues/q/pause", None, {}))
    assert (reply.status, MARK in reply.headers) == (200, False)
    assert not isinstance(desk.proposed[-1], Idempotent)


async def test_a_repeated_trigger_says_that_its_run_was_skipped(desk):
    job_id = await desk.create({**HOURLY, "overlap": "skip"})
    trigger = ("POST", f"/v1/jobs/{job_id}/trigger", None, {})
    ids = ["first", "first", "second", "second"]
    statuses = [(await send(desk, trigger, one)).body["status"] for one in ids]
    assert statuses == ["created", "duplicate", "skipped", "skipped"]
