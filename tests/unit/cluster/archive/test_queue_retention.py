"""A queue's age limit deletes nothing that a replay needs, and no dead letter by an upgrade."""

import asyncio

import pytest

from support.archive.durable_runs import Run
from support.old_states import upgraded
from support.raft_harness import virtual
from timeball.client import Every, NewJob, Retry
from timeball.client.messages import NewStep
from timeball.cluster.state.machine import StateMachine

ONCE = Retry(1)
SHORT_S, LONG_S = 2, 30


async def started(history_nodes):
    nodes = history_nodes(keep=100)
    client = await nodes.ready()
    await client.update_queue("short", archive_keep_ms=SHORT_S * 1_000)
    await client.update_queue("long", archive_keep_ms=LONG_S * 1_000)
    return nodes, client


async def compact_after(nodes, seconds):
    await asyncio.sleep(seconds + 2)
    await nodes.client().compact()
    state = nodes.nodes["a"].group.state
    (twin := StateMachine()).load(state.dump())
    assert twin.digest() == state.digest()
    return state


async def pay_and_die(client, queue="short"):
    run = await Run.claim(client, queue)
    await run.write("pay", value="paid")
    await run.fail()
    return run.id


async def assert_resumes(client, execution_id, queue="short"):
    run = await Run.claim(client, queue)
    assert (run.id, run.stored["pay"].value) == (execution_id, "paid")
    return run


def chain(queues):
    return {
        f"s{n}": NewStep(queue=queue, retry=ONCE, after=[f"s{n - 1}"] if n else [])
        for n, queue in enumerate(queues)
    }


@pytest.mark.parametrize(
    "queues", [("short", "long"), ("short", "plain"), ("short", "plain", "short")], ids="-".join
)
@virtual
async def test_a_workflow_whose_second_step_has_died_can_be_retried(history_nodes, queues):
    nodes, client = await started(history_nodes)
    workflow = await client.create_workflow(chain(queues))
    [first] = await nodes.finish(queue=queues[0])
    dead = await pay_and_die(client, queues[1])
    await compact_after(nodes, SHORT_S)
    assert not nodes.in_memory(first)
    await client.retry_workflow(workflow.workflow_id)
    await (await assert_resumes(client, dead, queues[1])).fail()

    state = await compact_after(nodes, LONG_S)
    assert bool(state.workflows.by_id) == nodes.in_memory(dead) == ("plain" in queues)


@pytest.mark.parametrize("queues", [("long", "short"), ("short", "short", "plain")], ids="-".join)
@virtual
async def test_a_failed_step_expires_by_its_own_queue(history_nodes, queues):
    nodes, client = await started(history_nodes)
    await client.create_workflow(chain(queues))
    await nodes.finish(queue=queues[0])
    dead = await pay_and_die(client)
    state = await compact_after(nodes, SHORT_S)
    assert not state.workflows.by_id
    assert not nodes.in_memory(dead)


@pytest.mark.parametrize("failure", [{"retry": ONCE}, {"deadline_ms": 500}], ids=["dead", "late"])
@virtual
async def test_a_failed_steps_arguments_go_although_another_step_has_failed(history_nodes, failure):
    nodes, client = await started(history_nodes)
    secret = NewStep(queue="short", payload="ann@example.com", **failure)
    await client.create_workflow({"a": secret, "b": NewStep(queue="plain", retry=ONCE)})
    if "retry" in failure:
        await pay_and_die(client)
    await pay_and_die(client, "plain")
    state = await compact_after(nodes, SHORT_S)
    assert b"ann@example.com" not in b"".join(state.dump())


@virtual
async def test_a_dead_step_stays_while_its_workflow_runs(history_nodes):
    nodes, client = await started(history_nodes)
    steps = {queue: NewStep(queue=queue, retry=ONCE) for queue in ("short", "long")}
    workflow = await client.create_workflow(steps)
    dead = await pay_and_die(client)
    await compact_after(nodes, SHORT_S)
    await nodes.finish(queue="long")
    await client.retry_workflow(workflow.workflow_id)
    await assert_resumes(client, dead)


@virtual
async def test_a_workflow_stays_as_long_as_the_dead_run_of_its_schedule(history_nodes):
    nodes, client = await started(history_nodes)
    steps = {"a": NewStep(queue="short", retry=ONCE)}
    await client.put_job(
        "nightly", queue="plain", schedule=Every(interval_ms=1_000, max_runs=1), steps=steps
    )
    dead = await pay_and_die(client)
    await compact_after(nodes, SHORT_S)
    await client.replay(await nodes.listed(client.search_executions(queue="plain", state="dead")))
    await assert_resumes(client, dead)


@pytest.mark.parametrize("depth", [1, 2])
@pytest.mark.parametrize("then", ["replay", "expire"])
@virtual
async def test_a_dead_child_stays_as_long_as_its_parent(history_nodes, depth, then):
    nodes, client = await started(history_nodes)
    root = await client.create(queue="long", retry=ONCE)
    callers = ["long", "short"][:depth]
    for queue in callers:
        caller = await Run.claim(client, queue)
        await caller.wait_for("child", "call", job=NewJob(queue="short", retry=ONCE))
    child = await pay_and_die(client)
    for queue in reversed(callers):
        await compact_after(nodes, SHORT_S)  # the caller has yet to see the failure
        await nodes.finish(queue=queue, error="ChildFailed")
    await compact_after(nodes, SHORT_S)
    assert nodes.in_memory(child)
    if then == "expire":
        assert not (await compact_after(nodes, LONG_S)).dead
        return
    await client.replay([root.execution_id])
    claimed = await client.claim(worker="w", queue="short", max_executions=depth, wait_ms=1_000)
    [resumed] = [Run(client, one) for one in claimed.executions if one.execution_id == child]
    assert resumed.stored["pay"].value == "paid"


@virtual
async def test_a_child_that_has_missed_its_deadline_stays_with_its_own_child(history_nodes):
    nodes, client = await started(history_nodes)
    root = await Run.start(client, "long", retry=ONCE)
    await root.wait_for("child", "call", job=NewJob(queue="plain", deadline_ms=1_000))
    await (await Run.claim(client, "plain")).wait_for("child", "call", job=NewJob(queue="short"))
    leaf = await Run.claim(client, "short")
    await leaf.write("pay", value="paid")
    await leaf.wait_for("receipt", "receive", message="receipt")
    await nodes.finish(queue="long", error="ChildFailed")
    await compact_after(nodes, SHORT_S)
    await client.replay([root.id])
    await assert_resumes(client, leaf.id)


@virtual
async def test_a_child_whose_failure_was_handled_expires(history_nodes):
    nodes, client = await started(history_nodes)
    parent = await Run.start(client, "long", retry=ONCE)
    await parent.wait_for("child", "call", job=NewJob(queue="short", retry=ONCE))
    child = await pay_and_die(client)
    await pay_and_die(client, "long")
    await compact_after(nodes, SHORT_S)
    assert (nodes.in_memory(parent.id), nodes.in_memory(child)) == (True, False)


@virtual
async def test_a_result_stays_for_a_dead_letter_that_waits_for_it(history_nodes):
    nodes, client = await started(history_nodes)
    other, waiter = await Run.start(client, "short"), await Run.start(client, "long", retry=ONCE)
    await waiter.write("other", "call", awaited_id=other.id)
    await waiter.fail()
    await other.complete(42)
    await compact_after(nodes, SHORT_S)
    await client.replay([waiter.id])
    assert (await Run.claim(client, "long")).stored["other"].value == 42
    await compact_after(nodes, SHORT_S)
    assert not nodes.in_memory(other.id)


@pytest.mark.parametrize(("level", "kept"), [(17, 2), (18, 0)], ids=["0.19", "0.20"])
@pytest.mark.parametrize("later_ms", [1_000, 1_500], ids=["the same again", "another"])
async def test_only_a_limit_from_0_20_on_deletes_dead_letters(level, kept, later_ms):
    """The queue's limit is one second. A job has succeeded, and a job and a step have died."""
    async with upgraded(f"age-limit-of-level-{level}") as cluster:
        client, state = cluster.client(), cluster._node.group.state
        await client.update_queue("mail", max_concurrency=3)
        state.load(list(state.dump()))
        await cluster.advance(seconds=3)
        await client.compact()
        assert (len(state.dead), bool(state.workflows.by_id)) == (kept, bool(kept))
        assert len(state.oldest_finished(3)) == kept, "the success has left"

        await client.update_queue("mail", archive_keep_ms=later_ms)
        await cluster.advance(seconds=3)
        await client.compact()
        assert len(state.dead) == len(state.workflows.by_id) == 0
