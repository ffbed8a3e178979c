"""A dead child or workflow step resumes although it has left memory."""

import asyncio

import pytest

from support.archive.durable_runs import Run
from support.raft_harness import virtual
from timeball.client import Cron, NewJob, Retry
from timeball.client.messages import NewStep
from timeball.cluster.archive.storage import reader
from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.schema import workflows

STEPS = {"order": NewStep(queue="mail", retry=Retry(1))}


async def call(parent, queue):
    """Call a child that stores a checkpoint, and return its lease."""
    await parent.wait_for("child", "call", job=NewJob(queue=queue, retry=Retry(1)))
    child = await Run.claim(parent.client, queue)
    await child.write("paid", value=queue)
    return child


async def die(*runs):
    """Fail the first run, and then each parent, which its child's failure wakes."""
    await runs[0].fail()
    for run in runs[1:]:
        await (await Run.claim(run.client, run.delivery.queue)).fail()


async def evict(nodes, *runs, count=2):
    await nodes.run(count, error="Other", queue="other")
    await nodes.run(2, queue="other")
    assert not any(nodes.in_memory(run.id) for run in runs)


async def assert_resumes(nodes, run):
    again = await Run.claim(run.client, run.delivery.queue)
    assert again.delivery.durable is not None, "the checkpoints are gone"
    assert (again.id, again.stored["paid"].value) == (run.id, run.delivery.queue)
    for node in nodes.nodes.values():
        StateMachine().load(node.group.state.dump())  # which checks the invariants
    return again


async def start_run(nodes, client, steps=STEPS):
    """Trigger a schedule that has steps."""
    yearly = Cron("0 3 1 1 *", overlap="buffer_one")
    job = await client.put_job("m", queue="runs", schedule=yearly, steps=steps)
    await nodes.admin("POST", f"/v1/jobs/{job.job_id}/trigger")


def record_reads(nodes, monkeypatch):
    """Return a list that gets the archive's replies."""
    archive, replies = nodes.nodes["a"].group.services.archive, []
    read = archive.read

    async def recorded(*arguments):
        replies.append(await read(*arguments))
        return replies[-1]

    monkeypatch.setattr(archive, "read", recorded)
    return replies


def warnings_in(caplog):
    return [one.getMessage() for one in caplog.records if one.name == "timeball.client"]


@pytest.mark.parametrize("way", ["id", "filter", "bulk", "all by id", "parent in memory"])
@virtual
async def test_replay_resumes_archived_descendants(history_nodes, way):
    nodes = history_nodes(keep=1)
    client = await nodes.ready()
    parent = await Run.start(client, retry=Retry(1))
    child = await call(parent, "ships")
    grandchild = await call(child, "trucks")
    await die(grandchild, child, parent)
    if way != "parent in memory":
        await evict(nodes, parent)
    assert not nodes.in_memory(child.id)
    if way == "filter":
        assert await client.replay_matching(queue="mail") == 1
    elif way == "bulk":
        await client.start_bulk("retry", queue="mail")
    else:
        runs = [parent, child, grandchild] if way == "all by id" else [parent]
        assert {one.status for one in await client.replay([run.id for run in runs])} == {"replayed"}
    await (await assert_resumes(nodes, grandchild)).complete("driven")
    assert (await assert_resumes(nodes, child)).stored["child"].value == "driven"
    assert (await Run.claim(client)).stored["child"].status == "pending"


@pytest.mark.parametrize("archived", [False, True], ids=["parent in memory", "parent archived"])
@virtual
async def test_child_that_was_replayed_alone_does_not_run_again(history_nodes, archived):
    nodes = history_nodes(keep=1)
    client = await nodes.ready()
    parent = await Run.start(client, retry=Retry(1))
    child = await call(parent, "ships")
    await die(child, parent)
    await client.replay([child.id])
    await (await assert_resumes(nodes, child)).complete("shipped")
    await nodes.run(2, queue="other")
    if archived:
        await evict(nodes, parent)
    assert (nodes.in_memory(parent.id), nodes.in_memory(child.id)) == (not archived, False)
    await client.replay([parent.id])
    assert (await Run.claim(client)).stored["child"].value == "shipped"
    StateMachine().load(nodes.nodes["a"].group.state.dump())


@virtual
async def test_child_stays_dead_if_the_replay_drops_its_call(history_nodes):
    nodes = history_nodes(keep=1)
    client = await nodes.ready()
    parent = await Run.start(client, retry=Retry(1))
    child = await call(parent, "ships")
    await die(child, parent)
    await client.replay([parent.id], from_checkpoint="child")
    assert not nodes.in_memory(child.id)
    await asyncio.sleep(0.01)
    assert await nodes.listed(client.dead()) == [child.id]


@virtual
async def test_replay_warns_of_a_child_that_is_gone(history_nodes, caplog):
    nodes = history_nodes(keep=1)
    client = await nodes.ready()
    parent = await Run.start(client, retry=Retry(1))
    child = await call(parent, "ships")
    await die(child, parent)
    await client.purge([child.id])
    assert (await client.replay([parent.id]))[0].status == "replayed"
    [warning] = warnings_in(caplog)
    assert warning.startswith(f"{child.id} is no longer stored")


@virtual
async def test_bulk_retry_warns_of_a_child_that_is_gone(history_nodes):
    client = await history_nodes().ready()
    parent = await Run.start(client, retry=Retry(1))
    child = await call(parent, "ships")
    await die(child, parent)
    await client.purge([child.id])
    action = await client.wait_for_bulk((await client.start_bulk("retry", queue="mail")).bulk_id)
    assert (action.state, action.changed) == ("finished", 1)
    assert action.detail.startswith(f"{child.id} is no longer stored")


@pytest.mark.parametrize("scheduled", [False, True], ids=["retry", "replay of its occurrence"])
@virtual
async def test_workflow_resumes_an_archived_step_and_its_child(history_nodes, scheduled):
    nodes = history_nodes(keep=8 if scheduled else 1)
    client = await nodes.ready()
    if scheduled:
        await start_run(nodes, client)
    else:
        workflow_id = (await client.create_workflow(STEPS)).workflow_id
    step = await Run.claim(client)
    await step.write("paid", value="mail")
    child = await call(step, "ships")
    await die(child, step)
    await evict(nodes, child, step, count=8)
    if scheduled:
        await client.purge_matching(queue="other")
        assert await client.replay_matching(queue="runs") == 1
    else:
        assert not (await client.retry_workflow(workflow_id)).warnings
    await (await assert_resumes(nodes, child)).complete("shipped")
    assert (await assert_resumes(nodes, step)).stored["child"].value == "shipped"


@virtual
async def test_run_without_checkpoints_is_replayed_however_many_letters_there_are(history_nodes):
    nodes = history_nodes(keep=1)
    client = await nodes.ready()
    await start_run(nodes, client)
    await (await Run.claim(client)).fail()
    assert await client.replay_matching(queue="runs") == 1


@virtual
async def test_steps_of_a_replayed_run_keep_their_checkpoints_while_it_waits(history_nodes):
    nodes = history_nodes(keep=8)
    client = await nodes.ready()
    await start_run(nodes, client)
    step = await Run.claim(client)
    await step.write("paid", value="mail")
    await step.fail()
    await start_run(nodes, client)
    later = await Run.claim(client)
    assert await client.replay_matching(queue="runs") == 1
    for _ in range(12):  # more dead letters and failed workflows than memory keeps
        await client.create_workflow({"other": NewStep(queue="other", retry=Retry(1))})
        await (await Run.claim(client, "other")).fail()
    assert await nodes.listed(client.dead(queue="mail")) == [step.id]
    assert len(nodes.nodes["a"].group.state.dead) <= 8
    await later.complete()
    await assert_resumes(nodes, step)


@virtual
async def test_retention_spares_the_steps_of_a_retry_that_takes_several_entries(
    history_nodes, monkeypatch
):
    nodes = history_nodes(keep=1)
    client = await nodes.ready()
    workflow_id = (await client.create_workflow(dict.fromkeys("abcd", STEPS["order"]))).workflow_id
    steps = [await Run.claim(client) for _ in range(4)]
    for step in steps:
        await step.write("paid", value="mail")
        await step.fail()
    monkeypatch.setattr(workflows, "WORK_PER_ENTRY", 1)
    monkeypatch.setattr(workflows, "WORK_PER_TOUCHED", 0)
    await client.retry_workflow(workflow_id)
    StateMachine().load(nodes.nodes["a"].group.state.dump())
    assert {(await Run.claim(client)).id for _ in steps} == {step.id for step in steps}


@virtual
async def test_workflow_retry_warns_of_a_step_that_is_gone(history_nodes):
    client = await history_nodes().ready()
    workflow_id = (await client.create_workflow(STEPS)).workflow_id
    step = await Run.claim(client)
    await step.fail()
    await client.purge([step.id])
    [warning] = (await client.retry_workflow(workflow_id)).warnings
    assert warning.startswith(f"{step.id} is no longer stored")


@virtual
async def test_retry_reads_its_archived_steps_together(history_nodes, monkeypatch):
    """On a busy cluster, each read first waits for the archive's next write."""
    nodes = history_nodes(keep=1)
    client = await nodes.ready()
    workflow_id = (await client.create_workflow(dict.fromkeys("abcde", STEPS["order"]))).workflow_id
    await nodes.finish(5, error="Boom")
    await evict(nodes)
    replies = record_reads(nodes, monkeypatch)
    assert not (await client.retry_workflow(workflow_id)).warnings
    assert [len(one.rows) for one in replies] == [5]


@virtual
async def test_replay_by_id_holds_few_large_letters_at_once(history_nodes, monkeypatch):
    nodes = history_nodes(keep=1)
    client = await nodes.ready()
    runs = [await Run.start(client, retry=Retry(1)) for _ in range(3)]
    for run in runs:
        await run.write("paid", value="mail")
        await run.fail()
    await evict(nodes, *runs)
    monkeypatch.setattr(reader, "PAGE_BYTES", 1)
    replies = record_reads(nodes, monkeypatch)
    results = await client.replay([runs[0].id, "1-1", runs[1].id, runs[2].id])
    assert [one.status for one in results] == ["replayed", "unknown", "replayed", "replayed"]
    assert [len(one.rows) for one in replies[:3]] == [1, 1, 1]
