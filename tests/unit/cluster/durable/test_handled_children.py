"""A dead child whose parent has handled its failure is left alone, and a dead parent's go on."""

import asyncio

import pytest

from support.archive.durable_runs import Run
from support.raft_harness import virtual
from timeball.client import NewJob, Retry
from timeball.client.messages import NotificationCondition, NotificationJob

ONCE = Retry(1)


async def failed_booking(client, depth=1):
    """Return the lease of a parent that has just learned of the failure, and the hotel's id."""
    parent = await Run.start(client, "trips", retry=ONCE)
    queues = ["agents", "hotels"][-depth:]
    for queue in queues:
        await parent.wait_for("book", "call", job=NewJob(queue=queue, retry=ONCE))
        parent = await Run.claim(client, queue)
    hotel_id = parent.id
    for queue in reversed(["trips", *queues[:-1]]):
        await parent.fail()
        parent = await Run.claim(client, queue)
    return parent, hotel_id


async def retry_hotels(client, way):
    """Return how many were replayed."""
    if way == "filter":
        return await client.replay_matching(queue="hotels")
    action = await client.wait_for_bulk((await client.start_bulk("retry", queue="hotels")).bulk_id)
    assert action.changed or [one.reason for one in action.left_alone] == ["handled_by_parent"]
    return action.changed


@pytest.mark.parametrize("way", ["filter", "bulk"])
@pytest.mark.parametrize("depth", [1, 2])
@pytest.mark.parametrize("archived", [False, True])
@pytest.mark.parametrize("end", ["succeeds", "undoes and dies", "dies"])
@virtual
async def test_child_is_replayed_by_filter_only_if_its_parent_died_of_it(
    history_nodes, way, depth, archived, end
):
    nodes = history_nodes(keep=1 if archived else 100)
    client = await nodes.ready()
    parent, hotel_id = await failed_booking(client, depth)
    if end != "dies":
        await parent.write("cancel flight")
    await (parent.complete() if end == "succeeds" else parent.fail())
    await nodes.run(2, error="Other", queue="other")
    await nodes.run(2, queue="other")
    assert nodes.in_memory(hotel_id) is not archived
    assert await retry_hotels(client, way) == (end == "dies")


@virtual
async def test_handled_child_is_replayed_by_its_id_with_a_warning(history_nodes, caplog):
    client = await history_nodes(keep=100).ready()
    parent, hotel_id = await failed_booking(client)
    await parent.complete()
    assert await client.replay_matching(queue="hotels") == 0
    assert "handled_by_parent" in caplog.text
    assert (await client.replay([hotel_id]))[0].status == "replayed"
    assert f"the parent of {hotel_id} has handled its failure" in caplog.text


@pytest.mark.parametrize("handled", [True, False])
@virtual
async def test_child_needs_attention_only_if_its_parent_died_of_it(history_nodes, handled):
    client = await history_nodes(keep=100).ready()
    await client.put_notification_rule(
        "r", "job_died", NotificationJob(queue="tell"), group_ms=1_000
    )
    parent, _ = await failed_booking(client, depth=2)
    await (parent.complete() if handled else parent.fail())
    await asyncio.sleep(10)
    titles = [one.title for one in (await client.findings()).findings if one.subject == "dead"]
    assert titles == ([] if handled else ["3 dead letters in the last hour"])
    told = await client.claim(worker="w", queue="tell", max_executions=10)
    assert ("hotels" in repr(told)) is not handled


@pytest.mark.parametrize("depth", [1, 2])
@pytest.mark.parametrize("archived", [False, True])
@pytest.mark.parametrize("end", ["dies", "is cancelled", "handles it"])
@virtual
async def test_death_of_a_child_that_nobody_handles_is_reported_once(
    history_nodes, depth, archived, end
):
    nodes = history_nodes(keep=2 if archived else 100)
    client = await nodes.ready()
    hotels = NotificationCondition("job_died", queues=("hotels",))
    await client.put_notification_rule("r", hotels, NotificationJob(queue="tell"), group_ms=1_000)
    parent, hotel_id = await failed_booking(client, depth)
    if end == "handles it":
        await parent.write("cancel flight")
    await nodes.run(3, error="Other", queue="other")
    assert nodes.in_memory(hotel_id) is not archived
    if end == "is cancelled":
        await client.cancel(parent.delivery.job_id)
    await parent.fail()
    await nodes.run(3, error="Other", queue="other")
    await asyncio.sleep(10)
    told = await client.claim(worker="w", queue="tell", max_executions=10)
    counts = [one.payload["notification"]["count"] for one in told.executions]
    assert counts == ([] if end == "handles it" else [1])


@virtual
async def test_reported_death_is_not_repeated_when_a_later_child_of_its_name_dies(history_nodes):
    nodes = history_nodes(keep=3)
    client = await nodes.ready()
    hotels = NotificationCondition("job_died", queues=("hotels",))
    await client.put_notification_rule("r", hotels, NotificationJob(queue="tell"), group_ms=5_000)
    parent, first_id = await failed_booking(client)
    await parent.fail()
    await client.replay([parent.id], from_checkpoint="book")
    parent = await Run.claim(client, "trips")
    await parent.wait_for("book", "call", job=NewJob(queue="hotels", retry=ONCE))
    await (await Run.claim(client, "hotels")).fail()
    await nodes.run(2, error="Other", queue="other")
    assert not nodes.in_memory(first_id)
    await (await Run.claim(client, "trips")).complete()
    counts = []
    for _ in range(2):
        for one in (await client.claim(worker="w", queue="tell", wait_ms=20_000)).executions:
            counts.append(one.payload["notification"]["count"])
            await Run(client, one).complete()
    assert sum(counts) == 1


@pytest.mark.parametrize("archived", [False, True])
@virtual
async def test_children_of_a_dead_parent_are_counted_and_cancelled_on_request(
    history_nodes, archived
):
    nodes = history_nodes(keep=1 if archived else 100)
    client = await nodes.ready()
    parent = await Run.start(client, retry=ONCE)
    calls = [await parent.write(name, "call", job=NewJob(queue="ships")) for name in "ab"]
    await parent.fail()
    await nodes.run(2, error="Other", queue="other")
    assert nodes.in_memory(parent.id) is not archived

    async def states():
        return [(await client.execution(one.checkpoint.child_id)).state for one in calls]

    response = await client.cancel(parent.delivery.job_id)
    assert (response.status, response.children) == ("finished", 2)
    assert await states() == ["scheduled"] * 2
    assert (await client.cancel(parent.delivery.job_id, children=True)).children == 2
    assert await states() == ["cancelled"] * 2


@pytest.mark.parametrize("is_handled", [False, True])
@virtual
async def test_missed_deadline_of_a_child_is_reported_unless_handled(history_nodes, is_handled):
    client = await history_nodes().ready()
    hotels = NotificationCondition("job_died", queues=("hotels",))
    await client.put_notification_rule("r", hotels, NotificationJob(queue="tell"), group_ms=1_000)
    parent = await Run.start(client, "trips", retry=ONCE)
    await parent.wait_for("book", "call", job=NewJob(queue="hotels", deadline_ms=100))
    await asyncio.sleep(1)
    parent = await Run.claim(client, "trips")
    await (parent.complete() if is_handled else parent.fail())
    await asyncio.sleep(3)
    told = await client.claim(worker="w", queue="tell", max_executions=10)
    titles = [one.payload["notification"]["title"] for one in told.executions]
    assert titles == ([] if is_handled else ["1 job missed its deadline: a job in queue hotels"])
