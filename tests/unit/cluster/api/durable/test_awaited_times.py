"""Waits for a schedule's time, at the limits: archive, snapshots, failovers and API keys."""

import asyncio
from datetime import UTC, datetime

import pytest

from support.archive.durable_runs import Run
from support.raft_harness import virtual
from support.sim.checks.sizes import check_sizes
from timeball.client import Every, Retry
from timeball.client.messages import CheckpointWrite
from timeball.cluster.api.endpoints.durable import awaited
from timeball.cluster.health.done_by import is_undone
from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.schema.feature_levels import AWAITED_TIMES

EVERY_MS = 10_000


async def with_schedule(nodes):
    """Return a client, and the next times of a schedule "rates"."""
    client = await nodes.ready()
    await nodes.wait(
        lambda: all(n.group.state.level >= AWAITED_TIMES for n in nodes.nodes.values())
    )
    schedule = Every(interval_ms=EVERY_MS)
    job = await client.put_job("rates", queue="rates", schedule=schedule, retry=Retry(1))
    first_ms = (await nodes.serving()).group.state.job(int(job.job_id)).recurrence.planned_ms
    times = [(first_ms + number * EVERY_MS) / 1_000 for number in range(4)]
    return client, [datetime.fromtimestamp(each, UTC).isoformat() for each in times]


@virtual
async def test_a_wait_survives_a_snapshot_and_a_failover(history_nodes):
    nodes = history_nodes("abc")
    client, times = await with_schedule(nodes)
    run = await Run.start(client)
    await run.wait_for("rates", "call", awaited_schedule="rates", at=times[2])
    await nodes.compact()
    leader = await nodes.serving()
    twin = StateMachine()
    twin.load(leader.group.state.dump())
    assert twin.digest() == leader.group.state.digest()
    check_sizes(twin)
    for name in "abc":
        await nodes.restart(name)
        await nodes.serving()
    for number in range(3):
        assert not (await client.claim(worker="w", queue="mail", wait_ms=0)).executions
        await (await Run.claim(client, "rates")).complete(number)
    assert (await Run.claim(client)).stored["rates"].value == 2


@pytest.mark.parametrize("has_archive", [True, False])
@virtual
async def test_a_run_that_has_left_memory_is_found(history_nodes, has_archive):
    nodes = history_nodes(archive="" if has_archive else "enabled = false")
    client, times = await with_schedule(nodes)
    succeeded = await Run.claim(client, "rates")
    await succeeded.complete("result")
    cancelled = await Run.claim(client, "rates")
    await client.cancel_execution(cancelled.id)
    await cancelled.fail()
    await nodes.run(10, queue="filler")
    assert not any(map(nodes.in_memory, (succeeded.id, cancelled.id)))
    run = await Run.start(client)
    done = (await run.write("a", "call", awaited_schedule="rates", at=times[0])).checkpoint
    assert (done.status, done.value) == ("done", "result" if has_archive else None)
    failed = (await run.write("b", "call", awaited_schedule="rates", at=times[1])).checkpoint
    assert (failed.error.state, failed.child_id) == ("cancelled", cancelled.id)


@virtual
async def test_a_success_within_the_history_counts_after_an_edit_of_the_times(history_nodes):
    nodes = history_nodes(archive="enabled = false")
    client, times = await with_schedule(nodes)
    for _ in range(3):
        await (await Run.claim(client, "rates")).complete()
    await nodes.run(10, queue="filler")
    await client.put_job("rates", queue="rates", schedule=Every(interval_ms=7 * EVERY_MS + 1))
    run = await Run.start(client)
    written = await run.write("rates", "call", awaited_schedule="rates", at=times[1])
    assert written.checkpoint.status == "done"

    # A rule with `by` judges such a time too.
    state = (await nodes.serving()).group.state
    time_ms = round(datetime.fromisoformat(times[1]).timestamp() * 1_000)
    assert is_undone(state.named("rates"), time_ms, state.log_time_ms) is False


@virtual
async def test_a_dead_waiter_asks_again_after_its_replay(history_nodes):
    nodes = history_nodes()
    client, times = await with_schedule(nodes)
    run = await Run.start(client, retry=Retry(1))
    await run.write("rates", "call", awaited_schedule="rates", at=times[0])
    await run.fail()
    await (await Run.claim(client, "rates")).complete("done")
    await client.replay([run.id])
    run = await Run.claim(client)
    written = await run.write("rates", "call", awaited_schedule="rates", at=times[0])
    assert written.checkpoint.value == "done"


@virtual
async def test_a_limited_key_neither_waits_for_nor_sees_a_schedule_of_another_queue(history_nodes):
    nodes = history_nodes()
    client, times = await with_schedule(nodes)

    async def limited(name, *roles, queues):
        return nodes.client(key=await nodes.create_key(name, *roles, queues=queues))

    outsider = await limited("outsider", "work", "submit", "read", queues=["mail"])
    run = await Run.start(outsider)
    written = [
        (await run.write(name, "call", awaited_schedule=name, at=times[0])).checkpoint
        for name in ("rates", "absent")
    ]
    errors = [checkpoint and checkpoint.error for checkpoint in written]
    assert [error and error.error_type for error in errors] == ["NoRun"] * 2
    assert errors[0].message.replace("rates", "absent") == errors[1].message

    await client.create(queue="mail")
    run = await Run.claim(await limited("worker", "work", queues=["mail", "rates"]))
    assert (await run.write("rates", "call", awaited_schedule="rates", at=times[0])).status == 403

    insider = await limited("insider", "work", "submit", queues=["mail", "rates"])
    run = await Run.start(insider)
    await run.wait_for("other", "call", awaited_schedule="rates", at=times[0])
    assert "'rates'" in (await client.execution(run.id)).waiting_for[0].title
    assert "rates" not in repr(await outsider.execution(run.id))
    assert "rates" not in repr([one async for one in outsider.checkpoints(run.id)])


@pytest.mark.parametrize(
    "fields",
    [
        {"awaited_schedule": "rates"},
        {"at": "2026-01-01"},
        {"aliases": ("rates",)},
        {"awaited_schedule": "rates", "at": "2026-02-30"},
        {"awaited_schedule": "rates", "at": "2026-01-01T00:00"},
        {"awaited_schedule": "rates", "at": "2026-01-01", "awaited_id": "1-1"},
        {"awaited_schedule": "rates", "at": "2026-01-01", "inherit": True},
    ],
)
@virtual
async def test_an_invalid_wait_is_refused(history_nodes, fields):
    client, _ = await with_schedule(history_nodes())
    run = await Run.start(client)
    assert (await run.write("rates", "call", **fields)).status == 400


@pytest.mark.parametrize("at", ["0001-01-01", "1969-12-31", "9999-12-31"])
@virtual
async def test_an_extreme_date_harms_nothing(history_nodes, at):
    client, _ = await with_schedule(history_nodes())
    run = await Run.start(client)
    assert (await run.write("rates", "call", awaited_schedule="rates", at=at)).verdict == "accepted"
    await asyncio.sleep(0.1)
    assert (await client.execution(run.id)).state in ("leased", "running")


@virtual
async def test_a_poll_of_a_stored_wait_looks_nothing_up(history_nodes, monkeypatch):
    client, times = await with_schedule(history_nodes())
    lookups, find_time = [], awaited.find_time
    monkeypatch.setattr(awaited, "find_time", lambda *args: lookups.append(1) or find_time(*args))
    run = await Run.start(client)
    for verdict in ("accepted", "duplicate", "duplicate"):
        for time in times:
            written = await run.write(time, "call", awaited_schedule="rates", at=time)
            assert (written.verdict, written.checkpoint.status) == (verdict, "pending")
    assert len(lookups) == len(times)


@virtual
async def test_a_wait_that_is_dropped_during_its_poll_is_begun_again(history_nodes, monkeypatch):
    client, times = await with_schedule(history_nodes())
    run = await Run.start(client)
    poll, new = [
        CheckpointWrite(*run.hold, time, "call", awaited_schedule="rates", at=time)
        for time in times[:2]
    ]
    await client.write_checkpoints([poll])
    find_time = awaited.find_time

    async def drop_and_find(*args):
        await run.write("other", drop=[poll.name])
        return await find_time(*args)

    with monkeypatch.context() as patch:
        patch.setattr(awaited, "find_time", drop_and_find)
        results = await client.write_checkpoints([poll, new])
    assert [each.status for each in results] == [503, 200]
    assert (await client.write_checkpoints([poll]))[0].verdict == "accepted"
