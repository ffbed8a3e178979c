"""A full queue makes progress although its started jobs wait for those that have no room."""

import asyncio
from datetime import timedelta

import pytest

from timeball.client import Retry, Worker, Workflow, current_execution, task
from timeball.client.testing import VirtualCluster
from timeball.cluster.state.schema.operations import SetBudget
from timeball.cluster.state.schema.settings import Budget

QUEUE = "default"
LATE = timedelta(days=9)
once = task(retry=Retry(max_attempts=2, initial_delay=LATE, max_delay=LATE))
"""Waiting for room must cost no attempt. The second one would come too late for any test."""


@pytest.fixture
async def cluster():
    async with VirtualCluster(temporary_store=False) as cluster:
        await cluster.client().update_queue(QUEUE, max_bytes=100_000)
        yield cluster


async def text(size: int) -> str:
    return "x" * size


async def store(size: int) -> None:
    await current_execution().checkpoint("value", text, size)


async def results(jobs, within_s: float) -> list:
    return await asyncio.wait_for(asyncio.gather(*(job.result() for job in jobs)), within_s)


@once
async def peer(size: int, recipients: list[str]) -> None:
    """Send a message to each recipient. Without any, wait for one."""
    run = current_execution()
    await store(size)
    for execution_id in recipients:
        await run.client.send_message(execution_id, "go", message_id="go")
    if not recipients:
        await run.receive("go")


@pytest.mark.parametrize(("count", "size", "within_s"), [(4, 20_000, 4.9), (8, 60_000, 60)])
async def test_tasks_that_await_a_child_behind_an_event_end(cluster, count, size, within_s):
    @once
    async def child() -> None:
        await store(size)

    @once
    async def parent() -> None:
        await store(20_000)
        ended = asyncio.Event()
        call = asyncio.ensure_future(current_execution().call("child", child.step()))
        call.add_done_callback(lambda _: ended.set())
        await ended.wait()

    jobs = [await parent.submit(cluster.client()) for _ in range(count)]
    async with Worker(cluster.client(), tasks=[parent, child]):
        assert await results(jobs, within_s) == [None] * count


@pytest.mark.parametrize("idle", [2, 20])
async def test_jobs_that_have_their_requests_pass_those_that_wait_for_one(cluster, idle):
    @once
    async def server() -> None:
        await store(110_000)
        request = await current_execution().receive_request("echo", str)
        await request.reply(request.value)

    client = cluster.client()
    for _ in range(idle):
        await server.submit(client)
    later = server.with_options(delay=timedelta(seconds=3))
    jobs = [await later.submit(client) for _ in range(20)]
    replies = asyncio.gather(*(job.ask("echo", "x", str) for job in jobs))
    await cluster.advance(seconds=1)
    async with Worker(client, tasks=[server], concurrency=1):
        assert await asyncio.wait_for(replies, 60) == ["x"] * 20


@pytest.mark.parametrize(("count", "size"), [(8, 70_000), (25, 20_000)])
async def test_jobs_get_a_message_from_a_later_job_of_their_task(cluster, count, size):
    client = cluster.client()
    jobs = [await peer.submit(client, size, []) for _ in range(count)]
    await peer.with_options(delay=timedelta(seconds=3)).submit(
        client, size, [job.execution_id for job in jobs]
    )
    async with Worker(client, tasks=[peer]):
        assert await results(jobs, 600) == [None] * count
    assert not cluster._node.group.dispatcher.stalled_for_ms(QUEUE)


async def test_a_child_gets_a_message_from_a_sibling_for_which_there_was_no_room(cluster):
    started = []

    @once
    async def first() -> None:
        started.append(current_execution().execution_id)
        await current_execution().receive("go")

    @once
    async def second() -> None:
        await current_execution().client.send_message(started[0], "go")

    @once
    async def parent() -> None:
        run = current_execution()
        await store(110_000)
        await asyncio.gather(run.call("first", first.step()), run.call("second", second.step()))

    job = await parent.submit(cluster.client())
    async with Worker(cluster.client(), tasks=[parent, first, second]):
        assert await results([job], 30) == [None]


async def test_a_waiting_job_gets_a_large_message_although_others_hold_the_overdraft(cluster):
    client = cluster.client()
    job = await peer.submit(client, 10, [])
    for _ in range(4):
        await peer.with_options(delay=timedelta(seconds=1)).submit(client, 110_000, [])
    async with Worker(client, tasks=[peer]):
        await cluster.advance(minutes=1)
        await job.send_message("go", "x" * 60_000)
        assert await results([job], 10) == [None]


async def test_a_workflow_with_large_results_passes_an_older_one_that_waits(cluster):
    @once
    async def large(_earlier: str) -> str:
        return "x" * 60_000

    client = cluster.client()
    await Workflow(peer.step(110_000, [])).submit(client)
    first = large.with_options(delay=timedelta(seconds=1)).step("")
    await Workflow(large.step(first.output)).submit(client)
    async with Worker(client, tasks=[peer, large]):
        await cluster.advance(minutes=1)
    assert cluster._node.group.state.counters.succeeded == 2


async def test_the_intervals_grow_across_a_change_of_the_leader(cluster):
    client, group = cluster.client(), cluster._node.group
    for _ in range(20):
        await peer.submit(client, 110_000, [])
    async with Worker(client, tasks=[peer]):
        await cluster.advance(seconds=80)
        assert (await client.queue(QUEUE)).suspended == 6  # after 0, 5, 5, 8, 16 and 32 s
        assert group.dispatcher.stalled_for_ms(QUEUE) > 70_000
        group.dispatcher.start(group.dispatcher.term)
        await cluster.advance(seconds=50)
        assert (await client.queue(QUEUE)).suspended == 6
        await cluster.advance(seconds=50)
        assert (await client.queue(QUEUE)).suspended == 7


async def test_a_stalled_queue_leaves_room_for_other_queues(cluster):
    client = cluster.client()
    await cluster._node.group.commit.propose(SetBudget(Budget(1_000_000)))
    for _ in range(30):
        await peer.submit(client, 60_000, [])
    async with Worker(client, tasks=[peer]):
        await cluster.advance(minutes=3)
    assert 400_000 < (await client.queue(QUEUE)).used_bytes < 570_000
    await cluster.client(timeout_ms=10).create(queue="other", payload="x" * 100_000)


async def test_a_parent_whose_children_all_wait_gets_one_more_at_a_time(cluster):
    @once
    async def parent() -> None:
        run = current_execution()
        await asyncio.gather(*(run.call(f"child {n}", peer.step(1, [])) for n in range(10)))

    client = cluster.client()
    await client.update_queue(QUEUE, max_pending=2)
    await parent.submit(client)
    async with Worker(client, tasks=[parent, peer]):
        await cluster.advance(seconds=2)
        before = cluster._node.group.state.counters.created
        await cluster.advance(seconds=12)
    assert 1 <= cluster._node.group.state.counters.created - before <= 2


async def test_a_child_can_leave_a_message_for_its_parent_that_fills_the_queue(cluster):
    @once
    async def parent() -> None:
        run = current_execution()
        await store(110_000)
        await run.call("child", peer.step(1, [run.execution_id]))
        await run.receive("go")

    job = await parent.submit(cluster.client())
    async with Worker(cluster.client(), tasks=[parent, peer]):
        assert await results([job], 30) == [None]


@once
async def split(counts: list[int], queue: str = QUEUE) -> None:
    """Create a tree of follow-ups, with one of `counts` for each of its levels."""
    for _ in range(counts[0] if counts else 0):
        current_execution().follow_up(split.with_options(queue=queue).step(counts[1:]))


@pytest.mark.parametrize("count", [3, 300])
async def test_follow_ups_of_an_awaited_job_may_exceed_the_quota(cluster, count):
    @once
    async def parent() -> None:
        await store(300_000)
        await current_execution().call("child", split.step([count]))

    await parent.submit(cluster.client())
    async with Worker(cluster.client(), tasks=[parent, split]):
        await cluster.advance(seconds=20)
    assert cluster._node.group.state.counters.succeeded == count + 2


async def test_a_tree_of_follow_ups_that_is_wider_than_the_quota_ends(cluster):
    await cluster.client().update_queue(QUEUE, max_pending=2)
    await split.submit(cluster.client(), [6, 3, 2])
    async with Worker(cluster.client(), tasks=[split]):
        await cluster.advance(minutes=8)
    assert cluster._node.group.state.counters.succeeded == 1 + 6 + 18 + 36


async def test_many_follow_ups_get_through_while_other_jobs_of_their_task_end(cluster):
    client = cluster.client()
    await client.update_queue("other", max_pending=2)
    job = await split.submit(client, [10], "other")
    async with Worker(client, tasks=[split]):
        for _ in range(10):
            await split.submit(client, [])
            await cluster.advance(seconds=2)
        assert await results([job], 1) == [None]


async def test_follow_ups_that_multiply_get_through_at_growing_intervals(cluster):
    @once
    async def double(data: str) -> None:
        for _ in range(2):
            current_execution().follow_up(double.step(data))

    await double.submit(cluster.client(), "x" * 60_000)
    async with Worker(cluster.client(), tasks=[double]):
        await cluster.advance(minutes=5)
    assert 5 <= cluster._node.group.state.counters.succeeded <= 8


async def test_follow_ups_for_which_the_cluster_has_no_room_use_no_attempt(cluster):
    client, group = cluster.client(), cluster._node.group
    await group.commit.propose(SetBudget(Budget(400_000)))
    await client.update_queue(QUEUE, max_bytes=10_000)
    job = await split.submit(client, [200])
    async with Worker(client, tasks=[split]):
        await cluster.advance(minutes=75)
        assert group.state.counters.created == 1
        assert group.dispatcher.stalled_for_ms(QUEUE)
        await client.update_queue(QUEUE, max_bytes=300_000)
        assert await results([job], 600) == [None]


async def test_job_with_one_attempt_fails_rather_than_run_again_for_its_follow_ups(cluster):
    client = cluster.client()
    await cluster._node.group.commit.propose(SetBudget(Budget(400_000)))
    await client.update_queue(QUEUE, max_bytes=10_000)
    job = await split.with_options(retry=Retry(max_attempts=1)).submit(client, [200])
    async with Worker(client, tasks=[split]):
        await cluster.advance(minutes=1)
    view = await client.execution(job.id)
    assert (view.state, len(view.attempts)) == ("dead", 1)


async def test_added_steps_that_are_uploaded_in_parts_may_exceed_the_quota(cluster):
    @once
    async def expand(data: str) -> None:
        if not data:
            current_execution().add_steps(*(expand.step(f"{n}" * 30_000) for n in range(20)))

    await Workflow(expand.step("")).submit(cluster.client())
    async with Worker(cluster.client(), tasks=[expand]):
        await cluster.advance(seconds=20)
    assert cluster._node.group.state.counters.succeeded == 21


async def test_a_chain_of_calls_with_large_tables_ends(cluster):
    @once
    async def descend(depth: int) -> str:
        for _ in range(4):
            await store(900_000)
        run = current_execution()
        return await (run.call("next", descend.step(depth - 1)) if depth else text(50_000))

    job = await descend.submit(cluster.client(), 3)
    async with Worker(cluster.client(), tasks=[descend]):
        assert await results([job], 600) == ["x" * 50_000]
