"""Waits for other jobs, and continuations, at the limits: archive, budget, keys and failovers."""

import asyncio
import random

import pytest

from support.archive.durable_runs import Run
from support.raft_harness import virtual
from support.sim.checks.sizes import check_sizes
from timeball.client import Every, NewJob, NotFound, Overloaded, PermissionDenied, Retry
from timeball.client.messages import Failure, LimitUse
from timeball.cluster.state.machine import StateMachine

ONCE = {"retry": Retry(1)}


async def archive(nodes, execution_id):
    await nodes.run(10, queue="filler")
    await nodes.run(10, queue="filler", error="Boom")
    assert not nodes.in_memory(execution_id)


async def state_of(nodes):
    return (await nodes.serving()).group.state


@virtual
async def test_a_wait_gets_the_outcome_of_an_archived_job(history_nodes):
    nodes = history_nodes()
    client = await nodes.ready()
    (_, succeeded), (dead,) = await nodes.run(2), await nodes.run(error="Declined")
    await archive(nodes, dead)
    run = await Run.start(client)
    assert (await run.write("a", "call", awaited_id=succeeded)).checkpoint.value == 0
    assert (await run.write("b", "call", awaited_id=dead)).checkpoint.error.error_type == "Declined"


@virtual
async def test_a_wait_survives_a_snapshot(history_nodes):
    nodes = history_nodes()
    client = await nodes.ready()
    other, run = await Run.start(client), await Run.start(client)
    await run.wait_for("other", "call", awaited_id=other.id)
    twin = StateMachine()
    twin.load((await state_of(nodes)).dump())
    assert twin.waiter_count(int(other.delivery.job_id)) == 1
    await run.client.cancel(run.id)
    assert (await state_of(nodes)).waiter_count(int(other.delivery.job_id)) == 0


@pytest.mark.parametrize("has_ended", [False, True])
@virtual
async def test_a_dead_waiter_gets_the_result_after_its_replay(history_nodes, has_ended):
    nodes = history_nodes()
    client = await nodes.ready()
    other, run = await Run.start(client), await Run.start(client, **ONCE)
    await run.write("other", "call", awaited_id=other.id)
    await run.fail()
    if has_ended:
        await other.complete("done")
    await archive(nodes, run.id)
    await client.replay([run.id])
    await other.complete("done")
    run = await Run.claim(client)
    assert (await run.write("other", "call", awaited_id=other.id)).checkpoint.value == "done"


@virtual
async def test_waiters_without_room_for_a_result_get_it_later(history_nodes):
    nodes = history_nodes()
    client = await nodes.ready()
    await client.update_queue("small", max_bytes=200_000)
    other, result = await Run.start(client), bytes(100_000)
    for _ in range(20):
        await (await Run.start(client, "small")).wait_for("other", "call", awaited_id=other.id)
    await other.complete(result)
    state = await state_of(nodes)
    assert state.queues["small"].size < 600_000
    check_sizes(state)
    while state.queues["small"].scheduled:
        run = await Run.claim(client, "small")
        if stored := (await run.write("other", "call", awaited_id=other.id)).checkpoint:
            assert stored.value == result
            await run.complete()
        else:
            await run.suspend(delay_ms=1_000)
    assert state.queues["small"].total_succeeded == 20


@virtual
async def test_a_limited_key_learns_nothing_through_a_wait(history_nodes):
    nodes = history_nodes()
    admin = await nodes.ready()
    tenant = nodes.client(key=await nodes.create_key("tenant", "admin", queues=["a"]))
    (hidden,) = await nodes.run(queue="payments", payload="secret")
    run = await Run.start(tenant, "a")
    seen = [(await run.write(x, "call", awaited_id=x)).checkpoint for x in (hidden, "1-1")]
    assert {(one.child_id, one.error.error_type) for one in seen} == {("", "ChildUnknown")}
    await Run(admin, run.delivery).write("by admin", "call", awaited_id=hidden)
    assert (await run.write("by admin", "call", awaited_id=hidden)).status == 403
    *_, shown = [one async for one in tenant.checkpoints(run.id)]
    assert (shown.child_id, shown.value) == ("", None)


@virtual
async def test_a_limited_key_continues_only_within_its_queues(history_nodes):
    nodes = history_nodes()
    admin = await nodes.ready()
    tenant = nodes.client(key=await nodes.create_key("tenant", "submit", queues=["a"]))
    run = await Run.start(admin, "a")
    await run.write("charge", "call", job=NewJob(queue="payments", payload="secret"))
    (child,) = await nodes.finish(queue="payments")
    await run.complete()
    with pytest.raises(NotFound):
        await tenant.continue_execution(child)
    with pytest.raises(PermissionDenied, match="'charge' again"):
        await tenant.continue_execution(run.id, from_checkpoint="charge")
    created = await tenant.continue_execution(run.id)
    *_, shown = [one async for one in tenant.checkpoints(created.execution_id)]
    assert (shown.name, shown.child_id, shown.value) == ("charge", "", None)


@pytest.mark.slow
@virtual
async def test_a_full_table_is_continued_from_the_archive(history_nodes):
    nodes = history_nodes()
    client = await nodes.ready()
    run, value = await Run.start(client), random.Random(0).randbytes(1_048_000)
    for number in range(16):
        await run.write(f"c{number}", value=value)
    await client.send_message(run.id, "unread", 1)
    await run.complete()
    await archive(nodes, run.id)
    created = await client.continue_execution(run.id)
    assert [one.value for one in (await Run.claim(client)).stored.values()][1:] == [value] * 16
    assert (await client.execution(created.execution_id)).unread_messages == 1
    assert not (await state_of(nodes)).has_staged_letter


@virtual
async def test_a_repeated_request_creates_one_job_also_after_a_failover(history_nodes):
    nodes = history_nodes("abc")
    client = await nodes.ready()
    (ended,) = await nodes.run()
    first = await client.continue_execution(ended, request_id="r")
    await client.transfer_leadership(nodes.others(await nodes.serving())[0])
    await asyncio.sleep(1)
    assert await client.continue_execution(ended, request_id="r") == first
    assert (await state_of(nodes)).queues["mail"].total_created == 2


@virtual
async def test_a_continued_letter_is_not_retried_from_the_archive_or_in_bulk(history_nodes):
    nodes = history_nodes()
    client = await nodes.ready()
    (dead,) = await nodes.run(error="Declined")
    await client.continue_execution(dead)
    await nodes.finish()
    await archive(nodes, dead)
    preview = await client.preview_bulk("retry", queue="mail")
    action = await client.wait_for_bulk((await client.start_bulk("retry", queue="mail")).bulk_id)
    for counts in (preview, action):
        assert [(one.reason, one.count) for one in counts.left_alone] == [("continued", 1)]
    assert "another job has continued it" in (await client.replay([dead]))[0].refusal
    twin = StateMachine()
    twin.load((await state_of(nodes)).dump())
    assert twin.keys.windowed + twin.keys.packed.by_digest.count == 1
    check_sizes(await state_of(nodes))


@virtual
async def test_a_continuation_is_new_work_for_a_full_queue(history_nodes):
    nodes = history_nodes()
    client = await nodes.ready()
    run = await Run.start(client)
    await run.write("large", value=bytes(300_000))
    for number in range(200):  # these take more memory than their encoding
        await run.write(f"c{number}")
    await run.complete()
    for quota in (100_000, 350_000):
        await client.update_queue("mail", max_bytes=quota)
        with pytest.raises(Overloaded):
            await nodes.client(timeout_ms=500).continue_execution(run.id, request_id="r")
    await client.update_queue("mail", max_bytes=500_000)
    await client.continue_execution(run.id, request_id="r")
    check_sizes(await state_of(nodes))


@virtual
async def test_a_continued_run_of_an_edited_schedule_has_the_limits_of_its_payload(history_nodes):
    client = await history_nodes().ready()
    await client.set_limit("api", max_concurrency=1)
    old, new = (LimitUse("api", "old"),), (LimitUse("api", "new"),)
    job = await client.put_job(
        "s", queue="q", payload=1, schedule=Every(interval_ms=3_600_000), limits=old
    )
    await client.trigger_job(job.job_id)
    (run,) = (await client.claim(worker="w", queue="q")).executions
    await client.put_job(
        "s", queue="q", payload=2, schedule=Every(interval_ms=3_600_000), limits=new
    )
    await client.fail([Failure(run.execution_id, run.token, non_retryable=True)])
    copy = await client.job((await client.continue_execution(run.execution_id)).job_id)
    assert (copy.payload, copy.limits) == (1, old)
