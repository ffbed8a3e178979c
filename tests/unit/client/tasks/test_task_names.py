"""Task names and the list of workers, through the public client and real workers."""

import asyncio

import msgspec
import pytest

from support.old_states import upgraded
from timeball.client import Every, InvalidRequest, NewJob, Retry, Worker, task
from timeball.client.testing import VirtualCluster
from timeball.cluster.api.parsing.tasks import MAX_TASKS_PER_QUEUE

ONCE = Retry(max_attempts=1)


@task(retry=ONCE)
async def old() -> str:
    return "old"


@task(retry=ONCE)
async def new() -> str:
    return "new"


@task
async def slow() -> None:
    await asyncio.sleep(3_600)


@pytest.fixture
async def cluster():
    async with VirtualCluster() as cluster:
        yield cluster


async def listed(items):
    return [item async for item in items]


async def test_a_new_task_waits_for_a_new_worker_without_using_an_attempt(cluster):
    client = cluster.client()
    async with Worker(client, tasks=[old]):
        waiting, behind = await new.submit(client), await old.submit(client)
        await cluster.advance(minutes=2)
        assert (await client.execution(behind.execution_id)).result == "old"
        assert (await client.execution(waiting.execution_id)).attempts == []
        assert (await client.queue("default")).waiting_for_worker == {"new": 1}
        async with Worker(client, tasks=[old, new]):
            view = await client.wait(waiting.execution_id)
    assert (view.task, view.result, len(view.attempts)) == ("new", "new", 1)
    assert (await client.queue("default")).waiting_for_worker == {}


@pytest.mark.parametrize(
    ("fields", "name"),
    [
        ({"payload": {"task": "send"}}, "send"),
        ({"payload": {"task": "é\n", "args": {"to": 1}, "headers": {}}}, "é\n"),
        ({"payload": [1], "task": "resize"}, "resize"),
        ({"payload": {"task": "send"}, "task": "send", "tags": ["t"]}, "send"),
        ({"payload": {"task": "buy milk", "owner": "ann"}}, ""),
        ({"payload": {"task": 7}}, ""),
        ({"payload": {"task": "x" * 201}}, ""),
    ],
)
async def test_job_execution_delivery_and_event_views_include_the_task_name(cluster, fields, name):
    client = cluster.client()
    created = await client.create(**fields)
    (delivery,) = (await client.claim(worker="w")).executions
    await client.cancel(created.job_id)
    events = await listed(client.events(after="oldest", follow=False))
    job, execution = await client.job(created.job_id), await client.execution(created.execution_id)
    assert len(events) >= 4
    assert {one.task for one in (job, execution, delivery, *events)} == {name}


async def test_lists_and_events_are_filtered_by_task(cluster):
    client = cluster.client()
    wanted, other = await old.submit(client), await new.submit(client)
    for items in (
        client.jobs(task="old"),
        client.executions(task="old"),
        client.events(after="oldest", task="old", follow=False),
    ):
        assert [one.job_id for one in await listed(items)] == [wanted.job_id]
    assert await listed(client.executions(job=other.job_id, task="old")) == []
    with pytest.raises(InvalidRequest, match="task: expected 1 to 200 characters"):
        await listed(client.jobs(task="x" * 201))


async def test_task_name_that_contradicts_the_payload_is_rejected(cluster):
    with pytest.raises(InvalidRequest, match="task: differs from the task that the payload calls"):
        await cluster.client().create(payload=old.envelope(), task="new")


async def test_task_name_follows_a_changed_payload(cluster):
    client = cluster.client()
    called, named = await old.submit(client), await client.create(task="resize")
    for job, payload, name in (
        (called, new.envelope(), "new"),
        (called, "no call", ""),
        (named, "other data", "resize"),
    ):
        await client.update_job(job.job_id, payload=payload)
        assert (await client.job(job.job_id)).task == name
    for each in (old, new):
        await client.put_job("nightly", schedule=Every(interval_ms=60_000), payload=each.envelope())
        assert (await client.job_by_name("nightly")).task == each.name


async def test_task_names_per_queue_are_limited_without_rejecting_a_payload(cluster):
    client = cluster.client()
    names = [f"id-{number}" for number in range(MAX_TASKS_PER_QUEUE + 1)]
    *_, fits, beyond = await client.create_many([NewJob(payload={"task": one}) for one in names])
    assert (await client.job(fits.job_id)).task == names[-2]
    assert (await client.job(beyond.job_id)).task == ""
    with pytest.raises(InvalidRequest, match="limit of 1,000 different tasks"):
        await client.create(task="another")
    await client.create(task=names[0])
    await client.create(queue="other", task="another")


async def test_call_from_before_task_names_runs_and_keeps_its_idempotency_key():
    """At level 3, `old` was submitted with the key "k"."""
    async with upgraded("keyed-call-without-task") as cluster:
        client = cluster.client()
        (first,) = await listed(client.jobs())
        repeat = await old.with_options(idempotency_key="k").submit(client)
        async with Worker(client, tasks=[old]):
            view = await client.wait(repeat.execution_id)
    assert (repeat.job_id, view.task, view.result) == (first.job_id, "", "old")


async def test_workers_are_listed_with_what_they_run_until_they_stop(cluster):
    client = cluster.client()
    worker = Worker(client, tasks=[slow, old], name="python", concurrency=12)
    created = await slow.submit_many(client, [()] * 12)
    worker.start()
    await cluster.advance(minutes=2)
    await client.claim(worker="http", queue="other")
    http, python = await listed(client.workers(page_size=1))
    assert msgspec.structs.astuple(http)[:7] == ("http", "", "", ["other"], [], None, 0)
    assert (python.queues, python.tasks) == (["default"], ["old", "slow"])
    assert (python.running, python.concurrency, len(python.executions)) == (12, 12, 10)
    assert python.host
    assert python.version
    assert python.last_seen_at > cluster.now.isoformat()[:14] + "01:50"
    held = await listed(client.worker_executions("python", page_size=5))
    assert sorted(one.job_id for one in held) == [one.job_id for one in created]
    assert await listed(client.workers(queue="other")) == [http]
    assert await listed(client.workers(name="http")) == [http]
    await worker.stop(0)
    assert await listed(client.workers()) == [http]
    await cluster.advance(seconds=31)
    assert await listed(client.workers()) == []


async def test_an_idle_worker_writes_nothing_to_the_log(cluster):
    client, state = cluster.client(), cluster._node.group.state
    before = state.applied_index
    async with Worker(client, tasks=[old], name="first"):
        await cluster.advance(minutes=2)
    # Only the first worker records that its queue is served, and declares its task.
    assert (state.applied_index, list(state.served)) == (before + 2, ["default"])
    assert [one.name for one in state.declarations.tasks] == [old.name]

    before = state.applied_index
    async with Worker(client, tasks=[old], name="w"):
        await cluster.advance(minutes=2)
        assert [one.name for one in await listed(client.workers())] == ["w"]
        assert state.applied_index == before


async def test_instructing_an_unknown_worker_warns(cluster):
    client = cluster.client()
    async with Worker(client, tasks=[old], name="w"):
        await cluster.advance(seconds=1)
        assert (await client.quiet_worker("w")).warnings == []
        await cluster.advance(minutes=1)
        assert [one.instruction for one in await listed(client.workers())] == ["quiet"]
    (warning,) = (await client.terminate_worker("typo")).warnings
    assert "no current worker is named 'typo'" in warning
    assert (await client.resume_worker("typo")).warnings == []
    assert len((await client.resume_worker("typo")).warnings) == 1
