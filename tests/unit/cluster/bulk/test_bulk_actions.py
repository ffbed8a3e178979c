"""Bulk actions on whole nodes in virtual time, through the public client."""

import asyncio

import pytest

from support.archive.durable_runs import Run
from support.auth_nodes import ADMIN
from support.raft_harness import virtual
from timeball.client import (
    Failure,
    InvalidRequest,
    NewJob,
    NotFound,
    Overloaded,
    PermissionDenied,
    QueueDraining,
    Retry,
    Success,
)
from timeball.client.messages import After, Debounce, Every, Idempotency, NewStep
from timeball.cluster.api.endpoints import bulk as endpoints
from timeball.cluster.archive.interface import Status
from timeball.cluster.background import bulk_runner, selection
from timeball.cluster.backup.restore import fence_old_cluster
from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.schema import bulk

LATER = After(delay_ms=3_600_000)


@pytest.fixture(autouse=True)
def _small_steps(monkeypatch):
    monkeypatch.setattr(bulk_runner, "STEP_EXECUTIONS", 4)
    monkeypatch.setattr(selection, "PAGE", 3)
    monkeypatch.setattr(endpoints, "PREVIEW_PAGES", 2)
    monkeypatch.setattr(endpoints, "PREVIEW_DEAD_PAGES", 2)


async def submit(client, count, queue="mail", **job):
    created = await client.create_many([NewJob(queue=queue, **job)] * count)
    return [one.execution_id for one in created]


async def claim(client, queue="mail", count=100):
    return (await client.claim(worker="w", queue=queue, max_executions=count, wait_ms=0)).executions


def counts(result):
    return result.changed, {one.reason: one.count for one in result.left_alone}


async def act(client, action, **arguments):
    """Run an action to its end, and return its counts."""
    started = await client.start_bulk(action, **arguments)
    async with asyncio.timeout(60):
        ended = await client.wait_for_bulk(started.bulk_id)
    assert ended.state == "finished", ended.detail
    return counts(ended)


async def previewed_and_done(client, action, **arguments):
    preview = counts(await client.preview_bulk(action, **arguments))
    assert await act(client, action, **arguments) == preview
    return preview


async def unfinished(nodes, **filters):
    found = nodes.client().search_executions(state="unfinished", **filters)
    return sorted(await nodes.listed(found))


async def reloaded(nodes):
    """Load a snapshot of the leader, which rebuilds and checks every count."""
    state, copy = (await nodes.serving()).group.state, StateMachine()
    copy.load(state.dump())
    assert (copy.queues, copy.memory.used) == (state.queues, state.memory.used)
    assert list(copy.bulk_actions) == list(state.bulk_actions)
    return copy


@virtual
async def test_bulk_cancel_changes_what_a_search_with_its_filter_finds(history_nodes):
    nodes = history_nodes()
    client = await nodes.ready()
    others = await submit(client, 7, task="b", tags=["x"]) + await submit(client, 2, task="a")
    matching = await submit(client, 9, task="a", tags=["x"])
    others += await submit(client, 5, "sms", task="a", tags=["x"])
    wanted = {"queue": "mail", "task": "a", "tag": "x"}
    assert await unfinished(nodes, **wanted) == sorted(matching)
    assert await previewed_and_done(client, "cancel", **wanted) == (9, {})
    assert await unfinished(nodes) == sorted(others)
    [action] = await client.bulk_actions()
    assert (await client.execution(matching[0])).reason == f"bulk:{action.bulk_id}"
    assert await act(client, "cancel", **wanted) == (0, {})


@virtual
async def test_bulk_filter_matches_arguments_and_errors_like_a_search(history_nodes):
    nodes = history_nodes()
    client = await nodes.ready()
    letters = await nodes.run(4, error="Refused", payload={"order": 7})
    await nodes.run(8, error="Timeout", payload={"order": 7})
    for order in (7, 8, 9):
        await submit(client, 2, payload={"order": order})
    assert await previewed_and_done(client, "cancel", args={"order": 8}) == (2, {})
    assert await act(client, "cancel", query="queue:mail state:scheduled order=9") == (2, {})
    assert await act(client, "cancel", query="state:retry order=7") == (0, {})
    assert await previewed_and_done(client, "retry", text="refused") == (4, {})
    waiting = await unfinished(nodes)
    assert (len(waiting), set(letters) - set(waiting)) == (6, set())


@virtual
async def test_bulk_filter_has_ranges_of_creation_and_due_times(history_nodes):
    nodes = history_nodes()
    client = await nodes.ready()
    old = await submit(client, 1, schedule=LATER)
    await asyncio.sleep(10)
    due, _ = await submit(client, 1), await submit(client, 2, schedule=LATER)
    times = {"created_after": nodes.true_ms() - 5_000, "due_after": nodes.true_ms() + 5_000}
    assert await act(client, "cancel", **times) == (2, {})
    assert await unfinished(nodes) == sorted(old + due)


@virtual
async def test_bulk_action_survives_a_failover_and_ignores_later_jobs(history_nodes):
    nodes = history_nodes("abc")
    client = await nodes.ready()
    await submit(client, 60)
    body = {"action": "cancel", "filter": {"queue": "mail"}}
    started = await nodes.admin("POST", "/v1/bulk", body, timeball_request_id="r1")
    later = await submit(client, 10)
    leader = await nodes.serving()
    await asyncio.sleep(0.15)
    assert 0 < leader.group.state.counters.cancelled < 60
    nodes.kill(leader.me.name)
    repeated = await nodes.admin("POST", "/v1/bulk", body, timeball_request_id="r1")
    assert repeated["bulk_id"] == started["bulk_id"]
    assert counts(await client.wait_for_bulk(started["bulk_id"])) == (60, {})
    assert await unfinished(nodes) == sorted(later)
    log = (await nodes.ask(ADMIN, "GET", "/v1/events?after=oldest&follow=false")).response
    text = b"".join([part async for part in log.stream.parts]).decode()
    [audit] = [line for line in text.splitlines() if "admin.action" in line]
    assert f'"key_name":"root","action":"bulkAction","target":"{started["bulk_id"]}"' in audit
    assert r'"reason":"cancel {\"queue\":\"mail\"} finished: 60 changed"' in audit


@virtual
async def test_bulk_step_that_is_proposed_twice_is_counted_once(history_nodes, monkeypatch):
    nodes = history_nodes()
    client = await nodes.ready()
    await submit(client, 10)
    propose = bulk_runner.BulkRunner._propose

    async def propose_twice(self, operation):
        await propose(self, operation)
        return await propose(self, operation)

    monkeypatch.setattr(bulk_runner.BulkRunner, "_propose", propose_twice)
    assert await act(client, "cancel", queue="mail") == (10, {})


@virtual
async def test_bulk_action_can_be_stopped_and_a_restore_stops_it(history_nodes):
    nodes = history_nodes()
    client = await nodes.ready()
    await submit(client, 60)
    started = await client.start_bulk("empty", queue="mail", expected=60)
    await asyncio.sleep(0.1)
    restored = await reloaded(nodes)
    fence_old_cluster(restored, 1)
    assert [one.state for one in restored.bulk_actions] == ["stopped"]
    stopped = await client.stop_bulk(started.bulk_id)
    assert (stopped.state, stopped.detail, stopped.expected) == ("stopped", "stopped by root", 60)
    await asyncio.sleep(5)
    assert 0 < len(await unfinished(nodes)) == 60 - stopped.changed < 60
    assert await client.stop_bulk(started.bulk_id) == stopped


@virtual
async def test_only_a_bulk_cancel_asks_running_executions_to_stop(history_nodes):
    nodes = history_nodes()
    client = await nodes.ready()
    await submit(client, 5)
    [running] = await claim(client, count=1)
    assert await act(client, "cancel", queue="mail", state="retry") == (0, {})
    assert await previewed_and_done(client, "empty", queue="mail") == (4, {"running": 1})
    assert not (await client.execution(running.execution_id)).cancel_requested
    assert (await client.preview_bulk("cancel", queue="mail")).asked_to_stop == 1
    assert await act(client, "cancel", queue="mail") == (1, {})
    assert (await client.bulk_actions())[0].asked_to_stop == 1
    assert (await client.execution(running.execution_id)).cancel_requested
    assert await act(client, "cancel", queue="mail") == (0, {"already_done": 1})


@virtual
async def test_emptying_a_queue_cancels_the_backlog_of_a_schedule_but_keeps_it(history_nodes):
    nodes = history_nodes()
    client = await nodes.ready()
    job = await client.create(queue="mail", schedule=Every(interval_ms=1_000, overlap="allow"))
    await asyncio.sleep(10.5)
    backlog = len(await unfinished(nodes)) - 1
    assert backlog >= 10
    assert await act(client, "move", queue="mail", to_queue="b") == (0, {"schedule": backlog + 1})
    assert await previewed_and_done(client, "empty", queue="mail") == (backlog, {"schedule": 1})
    assert await act(client, "run_now", queue="mail") == (0, {"schedule": 1})
    assert (await client.job(job.job_id)).state == "active"
    await asyncio.sleep(2)
    assert len(await claim(client)) == 2
    await reloaded(nodes)


@virtual
async def test_bulk_steps_are_smaller_for_runs_that_wait_in_line(history_nodes, monkeypatch):
    nodes = history_nodes()
    client = await nodes.ready()
    monkeypatch.setattr(bulk_runner, "STEP_COMPARISONS", 1)
    job = await client.create(
        queue="mail", schedule=Every(interval_ms=3_600_000, anchor=0, overlap="buffer_one")
    )
    await client.backfill_job(
        job.job_id, start=nodes.true_ms() - 8 * 3_600_000, until=nodes.true_ms() - 60_000
    )
    changed, _ = await act(client, "empty", queue="mail")
    [action] = (await reloaded(nodes)).bulk_actions
    assert action.steps >= changed > 4


@virtual
async def test_bulk_actions_cancel_workflow_steps_but_do_not_move_or_retry_them(history_nodes):
    nodes = history_nodes(keep=0)
    client = await nodes.ready()
    steps = {"a": NewStep(queue="mail", retry=Retry(1)), "b": NewStep(queue="mail", after=["a"])}
    await client.create_workflow(steps)
    await nodes.finish(error="E")
    assert await previewed_and_done(client, "retry", queue="mail") == (0, {"workflow_step": 1})
    workflow = await client.create_workflow(steps)
    assert await act(client, "move", queue="mail", to_queue="b") == (0, {"workflow_step": 1})
    assert await act(client, "cancel", workflow=workflow.workflow_id) == (1, {})
    assert (await client.workflow(workflow.workflow_id)).state != "running"


@virtual
async def test_run_now_ends_delays_and_backoffs(history_nodes):
    nodes = history_nodes()
    client = await nodes.ready()
    await submit(client, 1)
    [failed] = await claim(client)
    await client.fail([Failure(failed.execution_id, failed.token, retry_after_ms=60_000)])
    await submit(client, 9, schedule=LATER)
    await submit(client, 1, debounce=Debounce(delay_ms=60_000, key="k"))
    await submit(client, 1)
    assert await previewed_and_done(client, "run_now", queue="mail") == (11, {"already_done": 1})
    leases = await claim(client)
    assert len(leases) == 12
    assert failed.execution_id in [one.execution_id for one in leases]
    await reloaded(nodes)


@virtual
async def test_moved_jobs_keep_their_ids_and_order_and_go_to_the_new_queue(history_nodes):
    nodes = history_nodes()
    client = await nodes.ready()
    ids = await submit(client, 10, task="send", requires=[], partition_key="k")
    [delayed] = await submit(client, 1, schedule=After(delay_ms=2_000))
    assert await previewed_and_done(client, "move", queue="mail", to_queue="b") == (11, {})
    assert list((await reloaded(nodes)).queues) == ["b"]
    assert await claim(client) == []
    assert [one.execution_id for one in await claim(client, "b")] == ids
    await asyncio.sleep(2)
    assert [one.execution_id for one in await claim(client, "b")] == [delayed]


@pytest.mark.slow
@virtual
async def test_worker_of_the_old_queue_never_gets_a_moved_job(history_nodes):
    nodes = history_nodes("abc")
    client = await nodes.ready()
    await submit(client, 80)
    moving = asyncio.create_task(act(client, "move", queue="mail", to_queue="b"))
    leases = []
    while not moving.done():
        leases += await claim(client, count=1)
        await asyncio.sleep(0.001)
    moved, _ = moving.result()
    assert {one.queue for one in leases} == {"mail"}
    assert 0 < moved == len(await claim(client, "b")) == 80 - len(leases)


@virtual
async def test_move_leaves_jobs_whose_key_belongs_to_their_queue(history_nodes):
    nodes = history_nodes()
    client = await nodes.ready()
    unique = Idempotency(scope="queue", until="job_ends")
    await submit(client, 1, idempotency_key="held", idempotency=unique)
    await submit(client, 1, debounce=Debounce(delay_ms=60_000, key="k"))
    keyed = {"idempotency_key": "k", "idempotency": Idempotency(scope="queue")}
    first = await submit(client, 1, **keyed)
    assert await act(client, "move", queue="mail", to_queue="b") == (1, {"queue_key": 2})
    assert await submit(client, 1, **keyed) == first
    await reloaded(nodes)


@virtual
async def test_move_keeps_the_order_of_a_key(history_nodes):
    client = await history_nodes().ready()
    await client.update_queue("mail", max_concurrency_per_key=1)
    await submit(client, 3, concurrency_key="ordered", hold_key=True)
    (first,) = await claim(client)
    await submit(client, 1, concurrency_key="unordered")
    done = await previewed_and_done(client, "move", queue="mail", to_queue="b")
    assert done == (1, {"running": 1, "queue_key": 2})
    await client.complete([Success(first.execution_id, first.token)])
    assert await act(client, "move", queue="mail", to_queue="b") == (0, {"queue_key": 2})


@virtual
async def test_bulk_move_and_retry_respect_the_quota_of_the_queue(history_nodes):
    nodes = history_nodes()
    client = await nodes.ready()
    await nodes.run(8, error="E", queue="c")
    await submit(client, 10)
    for queue in "bc":
        await client.update_queue(queue, max_pending=3)
    assert await act(client, "move", queue="mail", to_queue="b") == (3, {"no_room": 7})
    assert len(await claim(client)) == 7
    assert await act(client, "retry", queue="c") == (3, {"no_room": 5})
    await client.drain_queue("b")
    with pytest.raises(QueueDraining):
        await client.start_bulk("move", queue="mail", to_queue="b")


@pytest.mark.parametrize("limit", ["max_pending = 20", "max_state_bytes = 1048576"])
@virtual
async def test_bulk_cancel_works_when_the_cluster_is_full(history_nodes, limit):
    nodes = history_nodes(limits=f"{limit}\nqueue_share_pct = 100\n")
    client = await nodes.ready()
    job, accepted = {"queue": "mail", "payload": "x" * 30_000}, 0
    while (await nodes.ask(ADMIN, "POST", "/v1/jobs", job)).status != 429:
        accepted += 1
    assert await act(client, "empty", queue="mail") == (accepted, {})
    await client.create(**job)


@virtual
async def test_bulk_retry_reaches_the_archive_and_runs_each_dead_letter_once(history_nodes):
    nodes = history_nodes()
    client = await nodes.ready()
    others = await nodes.run(4, error="KeyError")
    letters = await nodes.run(12, error="Timeout") + await nodes.run(12, error="Timeout")
    assert counts(await client.preview_bulk("retry", error_type="Timeout")) == (24, {})
    retrying = asyncio.create_task(act(client, "retry", error_type="Timeout"))
    assert sorted(await nodes.finish(24, error="Timeout")) == sorted(letters)
    assert await retrying == (24, {})
    assert sorted(await nodes.listed(client.dead())) == sorted(others + letters)


async def die_debounced(nodes, payloads):
    for payload in payloads:
        await submit(
            nodes.client(), 1, payload=payload, debounce=Debounce("k", delay_ms=1), retry=Retry(1)
        )
        await nodes.finish(error="E")
        await nodes.run(error="E", payload="plain")


@pytest.mark.slow
@pytest.mark.parametrize("interrupted", [False, True])
@virtual
async def test_bulk_retry_runs_the_newest_debounced_payload_last(
    history_nodes, monkeypatch, interrupted
):
    monkeypatch.setattr(bulk_runner, "MAX_ARCHIVED", 1)
    monkeypatch.setattr(bulk_runner, "STEP_PAGES", 2)
    nodes = history_nodes()
    client = await nodes.ready()
    await die_debounced(nodes, range(8))
    if interrupted:  # like a new leader, the runner knows only what the log has
        retry = bulk_runner.BulkRunner._retry_debounced

        async def forgetful(self, action, *arguments, **keywords):
            result = await retry(self, action, *arguments, **keywords)
            if result is not None:
                self._debounced.clear()
            return result

        monkeypatch.setattr(bulk_runner.BulkRunner, "_retry_debounced", forgetful)
    retrying = asyncio.create_task(act(client, "retry", queue="mail"))
    ran = []
    while len(ran) < 16:
        [lease] = (await client.claim(worker="w", queue="mail", wait_ms=9_000)).executions
        await client.complete([Success(lease.execution_id, lease.token)])
        ran.append(lease.payload)
    assert [payload for payload in ran if payload != "plain"] == list(range(8))
    assert await retrying == (16, {})


@virtual
async def test_bulk_retry_counts_a_debounced_letter_without_room_once(history_nodes):
    nodes = history_nodes()
    client = await nodes.ready()
    await die_debounced(nodes, range(5))
    await client.update_queue("mail", max_pending=2)
    assert await act(client, "retry", queue="mail") == (2, {"no_room": 8})


@virtual
async def test_bulk_retry_waits_for_an_archive_that_may_lack_dead_letters(
    history_nodes, monkeypatch
):
    nodes = history_nodes()
    client = await nodes.ready()
    await nodes.run(9, error="E", batch=1)
    with monkeypatch.context() as patch:
        patch.setattr(nodes.archive(), "status", lambda: Status(state="incomplete", detail="a gap"))
        started = await client.start_bulk("retry", queue="mail")
        await asyncio.sleep(2)
        waiting = await client.bulk_action(started.bulk_id)
        assert (waiting.state, waiting.changed) == ("running", 5)
        assert "a gap" in waiting.detail
        assert await act(client, "empty", queue="sms") == (0, {})
    ended = await client.wait_for_bulk(started.bulk_id)
    assert (counts(ended), ended.detail) == ((9, {}), "")


@virtual
async def test_bulk_action_stays_within_the_queues_of_its_api_key(history_nodes):
    nodes = history_nodes()
    client = await nodes.ready()
    foreign = await submit(client, 3, "secret", task="t")
    await submit(client, 2, task="t")
    tenant = nodes.client(key=await nodes.create_key("tenant", "admin", queues=["mail*"]))
    for arguments in ({"queue": "secret", "to_queue": "mail"}, {"task": "t", "to_queue": "secret"}):
        with pytest.raises(PermissionDenied):
            await tenant.start_bulk("move", **arguments)
    assert await previewed_and_done(tenant, "cancel", task="t") == (2, {})
    assert await unfinished(nodes) == sorted(foreign)
    hidden = await client.start_bulk("cancel", task="t")
    assert [one.key_name for one in await tenant.bulk_actions()] == ["tenant"]
    with pytest.raises(NotFound):
        await tenant.stop_bulk(hidden.bulk_id)


@virtual
async def test_bulk_action_with_an_empty_or_unsuitable_filter_is_refused(history_nodes):
    nodes = history_nodes()
    client = await nodes.ready()
    for action, arguments, message in (
        ("cancel", {}, "empty"),
        ("cancel", {"state": "unfinished"}, "empty"),
        ("cancel", {"tag": ""}, "tag"),
        ("cancel", {"query": "state:any"}, "empty"),
        ("cancel", {"queue": "a", "text": " "}, "empty"),
        ("cancel", {"job": "nonsense"}, "job"),
        ("cancel", {"state": "dead"}, "applies only to"),
        ("cancel", {"finished_after": "2025-01-01T00:00:00Z"}, "have not finished"),
        ("cancel", {"queue": "a", "to_queue": "b"}, "to_queue"),
        ("retry", {"state": "retry"}, "run_now"),
        ("empty", {"queue": "a", "task": "t"}, "only a queue"),
        ("move", {"queue": "a"}, "to_queue"),
        ("move", {"queue": "a", "to_queue": "a"}, "another one"),
    ):
        with pytest.raises(InvalidRequest, match=message):
            await client.start_bulk(action, **arguments)
    in_seconds = {"action": "cancel", "filter": {"created_after": 1_800_000_000}}
    assert (
        "epoch seconds" in (await nodes.ask(ADMIN, "POST", "/v1/bulk", in_seconds)).body["detail"]
    )
    for arguments in ({"queue": "a", "task": None}, {"queue": "a", "args": {}}, {"qeue": "a"}):
        with pytest.raises(TypeError):
            await client.start_bulk("cancel", **arguments)
    assert await client.bulk_actions() == []


@virtual
async def test_numbers_of_running_and_remembered_bulk_actions_are_limited(
    history_nodes, monkeypatch
):
    nodes = history_nodes()
    client = await nodes.ready()
    monkeypatch.setattr(bulk, "MAX_RUNNING", 1)
    monkeypatch.setattr("timeball.cluster.state.indexes.registries.MAX_KEPT", 2)
    await submit(client, 200)
    first = await client.start_bulk("empty", queue="mail")
    with pytest.raises(Overloaded, match="bulk actions are running"):
        await nodes.client(timeout_ms=300).start_bulk("empty", queue="b")
    await client.wait_for_bulk(first.bulk_id)
    for queue in "bc":
        await act(client, "empty", queue=queue)
    assert [one.filter["queue"] for one in await client.bulk_actions()] == ["c", "b"]
    await reloaded(nodes)


async def suspend_two(client):
    """Leave a run that waits for a message, a snoozed one, a running one and a delayed one."""
    await (await Run.start(client)).wait_for("approval", "receive")
    await (await Run.start(client)).suspend(delay_ms=3_600_000)
    await Run.start(client)
    await submit(client, 1, schedule=LATER)


@pytest.mark.parametrize(
    ("action", "arguments", "expected"),
    [
        ("cancel", {}, (2, {})),
        ("move", {"to_queue": "other"}, (2, {})),
        ("run_now", {}, (1, {"suspended": 1})),
    ],
)
@virtual
async def test_action_can_select_the_suspended_executions(
    history_nodes, action, arguments, expected
):
    client = await history_nodes().ready()
    await suspend_two(client)
    assert await previewed_and_done(client, action, state="suspended", **arguments) == expected


@virtual
async def test_preview_explains_why_it_leaves_a_suspended_execution_alone(history_nodes):
    client = await history_nodes().ready()
    await suspend_two(client)
    preview = await client.preview_bulk("run_now", queue="mail")
    details = {one.reason: one.detail for one in preview.left_alone}
    assert "send the message" in details["suspended"]
