"""A full budget or quota drains, with a real node and worker in virtual time."""

import asyncio
import logging
from collections import Counter
from contextlib import asynccontextmanager
from datetime import timedelta

import pytest

from timeball.client import After, Retry, Snooze, Success, Worker, Workflow, current_execution, task
from timeball.client.cli import health
from timeball.client.messages import CheckpointWrite, Suspension
from timeball.client.testing import VirtualCluster
from timeball.cluster.state.schema.operations import SetBudget
from timeball.cluster.state.schema.settings import Budget

KIB, MIB = 1 << 10, 1 << 20
HOUR = timedelta(hours=1)
ONCE = Retry(max_attempts=2, initial_delay=999 * HOUR, max_delay=999 * HOUR)
"""Waiting for room must cost no attempt. The second one would come too late for any test."""
calls: Counter[tuple[int, int]] = Counter()


def produce(number: int, part: int, size: int) -> str:
    calls[number, part] += 1
    return "x" * size


async def aproduce(number: int, part: int, size: int) -> str:
    return produce(number, part, size)


async def store(number: int, parts: int, size: int, first: int = 0) -> None:
    for part in range(first, first + parts):
        await current_execution().checkpoint(f"part {part}", aproduce, number, part, size)


@task(queue="big", retry=ONCE)
async def sleeper(number: int, size: int = 60_000, sleep_ms: int = 20_000) -> None:
    await store(number, 4, size)
    await current_execution().sleep("pause", timedelta(milliseconds=sleep_ms))
    await store(number, 1, 10, first=4)


@task(queue="big", retry=ONCE)
def blocking_sleeper(number: int) -> None:
    run = current_execution().sync
    for part in range(4):
        run.checkpoint("part", produce, number, part, 60_000)
    run.sleep("pause", timedelta(seconds=20))


@task(queue="big", retry=ONCE)
async def late_grower(number: int) -> None:
    await current_execution().sleep("first", timedelta(seconds=10))
    await store(number, 4, 60_000)
    await current_execution().sleep("second", timedelta(seconds=10))


@task(queue="big", retry=ONCE)
async def receiver(number: int) -> None:
    await store(number, 4, 60_000)
    await current_execution().receive("go")
    await store(number, 1, 60_000, first=4)


@task(queue="big", retry=ONCE)
async def plain() -> None:
    pass


@task(queue="other", retry=ONCE)
async def elsewhere() -> None:
    await current_execution().checkpoint("note", aproduce, -1, 0, 10)


class Full:
    """A cluster with a budget, which records the largest sizes that its state reaches."""

    def __init__(self, cluster: VirtualCluster) -> None:
        self.cluster, self.client = cluster, cluster.client()
        self.group = cluster._node.group
        self.state = self.group.state
        self.peaks: Counter[str] = Counter()
        changed = cluster._changed.set
        cluster._changed.set = lambda: (self._measure(), changed())

    def _measure(self) -> None:
        memory = self.state.memory
        sizes = {name: memory.of_queue(name, one).size for name, one in self.state.queues.items()}
        self.peaks |= Counter({**sizes, "": memory.used})

    async def set_budget(self, size: int) -> None:
        await self.group.commit.propose(SetBudget(Budget(size)))

    async def drain(self, succeeded: int, within: timedelta = HOUR) -> None:
        await self.cluster.run_until_idle(within=within)
        counters = self.state.counters
        assert (counters.succeeded, counters.failed, counters.expired) == (succeeded, 0, 0)


@asynccontextmanager
async def full(budget: int, **quotas: int):
    calls.clear()
    logging.disable(logging.WARNING)
    try:
        async with VirtualCluster(temporary_store=False) as cluster:
            world = Full(cluster)
            await world.set_budget(budget)
            for queue, size in quotas.items():
                await world.client.update_queue(queue, max_bytes=size)
            yield world
    finally:
        logging.disable(logging.NOTSET)


async def test_durable_tasks_that_fill_the_budget_finish_while_another_queue_works():
    async with full(6 * MIB) as world:
        for number in range(60):
            await sleeper.submit(world.client, number)
        async with Worker(world.client, tasks=[sleeper, elsewhere]):
            for _ in range(3):
                await world.cluster.advance(seconds=15)
                job = await elsewhere.submit(world.cluster.client(timeout_ms=10))
                await asyncio.wait_for(job.result(), 2)
            await world.drain(63, timedelta(minutes=5))
        assert world.peaks[""] < 6 * MIB
        assert {count for (number, _), count in calls.items() if number >= 0} == {1}


@pytest.mark.parametrize("kind", [sleeper, blocking_sleeper, late_grower])
async def test_quota_bounds_the_checkpoints_of_its_queue(kind):
    async with full(16 * MIB, big=MIB) as world:
        for number in range(24):
            await kind.submit(world.client, number)
        async with Worker(world.client, tasks=[kind]):
            await world.cluster.advance(seconds=15)
            assert world.peaks["big"] < 1.125 * MIB + 2 * 250_000
            await world.drain(24)
        assert world.peaks["big"] < 1.125 * MIB + 2 * 250_000
        assert set(calls.values()) == {1}


async def test_workers_that_share_a_full_queue_run_each_function_once():
    async with full(16 * MIB, big=MIB) as world:
        for number in range(30):
            await sleeper.submit(world.client, number)
        async with (
            Worker(world.client, tasks=[sleeper], concurrency=4),
            Worker(world.client, tasks=[sleeper], concurrency=4),
        ):
            await world.drain(30)
        assert set(calls.values()) == {1}


@pytest.mark.parametrize("settings", [{"max_concurrency": 1}, {"max_concurrency_per_key": 1}])
async def test_waiting_for_room_takes_no_concurrency_limit(settings):
    async with full(16 * MIB, big=300 * KIB) as world:
        await world.client.update_queue("big", **settings)
        for number in range(12):
            await sleeper.with_options(concurrency_key=f"key {number % 2}").submit(
                world.client, number
            )
        async with Worker(world.client, tasks=[sleeper]):
            await world.drain(12)


@pytest.mark.parametrize("limit", ["budget", "quota"])
async def test_accepted_work_drains_when_a_limit_falls_to_one_byte(limit):
    async with full(16 * MIB) as world:
        for number in range(12):
            await sleeper.submit(world.client, number)
            await late_grower.submit(world.client, number + 100)
        async with Worker(world.client, tasks=[sleeper, late_grower]):
            await world.cluster.advance(seconds=5)
            if limit == "budget":
                await world.set_budget(1)
            else:
                await world.client.update_queue("big", max_bytes=1)
            await world.drain(24)


async def test_plain_jobs_run_beside_tasks_that_sleep_for_days_in_a_full_queue():
    async with full(16 * MIB, big=MIB) as world:
        for number in range(20):
            await sleeper.submit(world.client, number, sleep_ms=3 * 86_400_000)
        job = await plain.with_options(schedule=After(delay_ms=60_000)).submit(world.client)
        async with Worker(world.client, tasks=[sleeper, plain]):
            await asyncio.wait_for(job.result(), 61)
            claimed = world.state.counters.claimed
            await world.cluster.advance(minutes=5)
            assert world.state.counters.claimed == claimed, "nothing polls for room"


async def test_receiver_finishes_although_the_others_in_its_full_queue_wait_for_ever():
    async with full(16 * MIB, big=MIB) as world:
        jobs = [await receiver.submit(world.client, number) for number in range(12)]
        async with Worker(world.client, tasks=[receiver]):
            for _ in jobs:
                await world.cluster.advance(seconds=5)
                views = [await world.client.execution(job.execution_id) for job in jobs]
                job = next(job for job, view in zip(jobs, views, strict=True) if view.waiting_for)
                await world.client.send_message(job.execution_id, "go", "x" * 60_000)
                # If both holders wait for ever, it needs the last resort.
                await asyncio.wait_for(job.result(), 15)
                jobs = [other for other in jobs if other is not job]
            await world.drain(12)


@pytest.mark.parametrize("queues", [("big", "big"), ("big", "small"), ("small", "big")])
async def test_parents_that_fill_their_queues_get_the_results_of_their_children(queues):
    @task(retry=ONCE)
    async def member(number: int, queue: str, depth: int) -> str:
        await store(number, 2, 60_000, first=2 * depth)
        if depth:
            child = member.with_options(queue=queue).step(number, queues[depth % 2], depth - 1)
            await current_execution().call("child", child)
        return "x" * 60_000

    async with full(16 * MIB, big=MIB, small=64 * KIB) as world:
        for number in range(10):
            first, second = queues[number % 2], queues[1 - number % 2]
            await member.with_options(queue=first).submit(world.client, number, second, 2)
        served = [member.with_options(queue=queue) for queue in sorted(set(queues))]
        async with Worker(world.client, tasks=served, concurrency=4):
            await world.drain(30)
        assert world.peaks["big"] < 3 * MIB
        assert world.peaks["small"] < 2 * MIB


async def test_endless_recursion_in_a_queue_with_a_quota_leaves_room_for_other_queues():
    @task(queue="big", retry=ONCE)
    async def recurse(depth: int) -> None:
        await store(depth, 8, 60_000)
        await current_execution().call("deeper", recurse.step(depth + 1))

    async with full(16 * MIB, big=MIB) as world:
        await recurse.submit(world.client, 0)
        async with Worker(world.client, tasks=[recurse, elsewhere]):
            await world.cluster.advance(seconds=30)
            await asyncio.wait_for((await elsewhere.submit(world.client)).result(), 1)
        assert world.peaks["big"] < 11.2 * MIB


async def test_small_child_of_large_parents_is_not_held_back_for_a_table_like_theirs():
    @task(queue="big", retry=ONCE)
    async def descend(depth: int) -> None:
        if depth:
            await store(depth, 60, 60_000)
            await current_execution().call("deeper", descend.step(depth - 1))

    async with full(64 * MIB, big=64 * KIB) as world:
        await descend.submit(world.client, 2)
        async with Worker(world.client, tasks=[descend]):
            await world.drain(3, within=timedelta(seconds=4))  # before the last resort helps


async def test_worker_that_repeats_a_refused_write_in_its_only_slot_loses_the_lease():
    """Workers of earlier releases do so, and ignore the advice to suspend."""

    async def work(client) -> None:
        while True:
            claimed = await client.claim(worker="w", queue="big", wait_ms=5_000, lease_ms=3_600_000)
            for delivery in claimed.executions:
                await run(client, delivery)

    async def run(client, delivery) -> None:
        hold = (delivery.execution_id, delivery.token)
        stored = {one.name for one in delivery.durable.checkpoints} if delivery.durable else ()
        first, second = (CheckpointWrite(*hold, name, "sleep", delay_ms=5_000) for name in "ab")
        values = [CheckpointWrite(*hold, str(part), value="x" * 60_000) for part in range(4)]
        for write in [first, *values, second]:
            if write.name in stored:
                continue
            (result,) = await client.write_checkpoints([write])
            while result.status == 429:
                await asyncio.sleep(1)
                (result,) = await client.write_checkpoints([write])
            if result.verdict == "stale":
                return
            if write.kind == "sleep":
                await client.suspend([Suspension(*hold, waiting_for=[write.name])])
                return
        await client.complete([Success(*hold)])

    async with full(16 * MIB, big=MIB) as world:
        for _ in range(12):
            await plain.submit(world.client)
        worker = asyncio.create_task(work(world.client))
        await world.drain(12, timedelta(minutes=3))
        worker.cancel()
        assert world.peaks["big"] < 1.125 * MIB + 2 * 250_000


async def test_new_leader_learns_again_which_executions_need_room():
    async with full(16 * MIB, big=MIB) as world:
        for number in range(20):
            await sleeper.submit(world.client, number)
        async with Worker(world.client, tasks=[sleeper], concurrency=8):
            await world.cluster.advance(seconds=10)
            world.group.dispatcher.start(world.group.dispatcher.term)
            await world.drain(20)
        assert world.peaks["big"] < 1.125 * MIB + 2 * 250_000
        assert set(calls.values()) == {1}


async def test_quota_bounds_the_results_that_workflows_keep():
    @task(queue="big", retry=ONCE)
    async def step(number: int, part: int, _earlier: str) -> str:
        return produce(number, part, 60_000)

    async with full(16 * MIB, big=MIB) as world:
        for number in range(30):
            last = step.step(number, 0, "")
            for part in range(1, 4):
                last = step.step(number, part, last.output)
            await Workflow(last).submit(world.client)
        async with Worker(world.client, tasks=[step], concurrency=4):
            await world.drain(120)
        assert world.peaks["big"] < 1.0625 * MIB + 250_000
        assert sum(calls.values()) < 150


@pytest.mark.parametrize("error", [lambda: RuntimeError("x" * 4_000), lambda: Snooze(HOUR)])
async def test_quota_bounds_the_errors_and_snoozes_of_plain_jobs(error):
    @task(queue="big", retry=Retry(backoff="list", delays_ms=[3_600_000]))
    async def failing() -> None:
        raise error()

    async with full(16 * MIB, big=100 * KIB) as world:
        for _ in range(80):
            await failing.submit(world.client)
        async with Worker(world.client, tasks=[failing]):
            await world.cluster.advance(seconds=1)
        assert world.state.counters.claimed == 80
        assert world.peaks["big"] < 140 * KIB


@task(queue="big", retry=ONCE)
async def splitter(count: int) -> None:
    for _ in range(count):
        current_execution().follow_up(plain.step())


async def test_queue_that_is_full_of_jobs_with_follow_ups_drains():
    async with full(16 * MIB) as world:
        await world.client.update_queue("big", max_pending=32)
        for _ in range(32):
            await splitter.submit(world.client, 3)
        async with Worker(world.client, tasks=[splitter, plain], concurrency=1):
            await world.drain(128)


@pytest.mark.parametrize(("quotas", "cause"), [({"big": MIB}, "quota"), ({}, "memory budget")])
async def test_status_and_attention_list_name_the_limit_that_is_full(quotas, cause):
    async with full(4 * MIB, **quotas) as world:
        for number in range(30):
            await sleeper.submit(world.client, number, sleep_ms=60_000)
        async with Worker(world.client, tasks=[sleeper]):
            await world.cluster.advance(seconds=40)
            view = await world.client.cluster()
            (problem,) = health.problems(view)
            findings = (await world.client.findings()).findings
            details = [one.detail for one in findings if "API key" not in one.title]
            assert len(details) == 2
            assert all(cause in text and "worker" not in text for text in [problem, *details])
            assert "worker" not in (view.memory_warning or "")
            await world.drain(30)
        assert not health.problems(await world.client.cluster())


async def test_a_holder_of_the_overdraft_does_not_block_the_job_that_it_waits_for():
    @task(queue="big", retry=ONCE)
    async def waiter(number: int, other_id: str) -> None:
        await store(number, 4, 60_000)
        await current_execution().wait_for("other", other_id)

    async with full(64 * MIB, big=100_000) as world:
        other = await sleeper.with_options(delay=timedelta(minutes=1)).submit(world.client, 0)
        for number in range(1, 4):
            await waiter.submit(world.client, number, other.id)
        async with Worker(world.client, tasks=[sleeper, waiter]):
            await world.drain(4)


@pytest.mark.parametrize("through", ["itself", "a child", "another job"])
async def test_the_job_that_a_holder_waits_for_passes_others_that_wait_for_room(through):
    job_ids = []

    @task(queue="big", retry=ONCE)
    async def relay() -> None:
        await current_execution().wait_for("last", job_ids[-1])

    @task(queue="big", retry=ONCE)
    async def holder(relay_id: str) -> None:
        run = current_execution()
        await store(0, 4, 60_000)
        if through == "a child":
            await run.call("child", relay.step())
        else:
            await run.wait_for("other", relay_id or job_ids[-1])

    @task(queue="big", retry=ONCE)
    async def grower(number: int) -> None:
        await store(number, 4, 60_000)

    async with full(64 * MIB, big=100_000) as world:
        later = grower.with_options(delay=timedelta(minutes=1))
        job_ids += [(await later.submit(world.client, number)).id for number in range(1, 5)]
        relay_id = (await relay.submit(world.client)).id if through == "another job" else ""
        await holder.submit(world.client, relay_id)
        async with Worker(world.client, tasks=[relay, holder, grower], concurrency=1):
            await world.drain(5 + (through != "itself"))


@task(queue="other", retry=ONCE)
async def asker(job_id: str) -> None:
    assert await current_execution().ask("question", job_id, "echo", "x" * 500, str) == "x" * 500


@task(queue="other", retry=ONCE)
def blocking_asker(job_id: str) -> None:
    assert current_execution().sync.ask("question", job_id, "echo", "x" * 500, str) == "x" * 500


@pytest.mark.parametrize("kind", [asker, blocking_asker])
async def test_an_ask_without_room_leaves_its_slot_to_the_recipient(kind):
    @task(queue="big", retry=ONCE)
    async def echo() -> None:
        for _ in range(6):
            request = await current_execution().receive_request("echo", str)
            await request.reply(request.value)

    async with full(64 * MIB) as world:
        job = await echo.with_options(delay=timedelta(seconds=5)).submit(world.client)
        for _ in range(6):
            await kind.submit(world.client, job.id)
        await world.client.update_queue("big", max_bytes=1_000)
        async with Worker(world.client, tasks=[echo, kind], concurrency=1):
            await world.cluster.advance(seconds=4)
            assert not world.state.leased, "the slot is free before the recipient is due"
            await world.drain(7, timedelta(seconds=25))


async def test_a_holder_that_waits_for_a_request_does_not_block_its_askers():
    @task(queue="big", retry=ONCE)
    async def echo() -> None:
        for _ in range(6):
            request = await current_execution().receive_request("echo", str)
            await request.reply(request.value)

    @task(queue="big", retry=ONCE)
    async def neighbour(job_id: str) -> None:
        await current_execution().ask("question", job_id, "echo", "x" * 500, str)

    async with full(64 * MIB) as world:
        job = await echo.submit(world.client)
        for _ in range(6):
            await neighbour.submit(world.client, job.id)
        await world.client.update_queue("big", max_bytes=1_000)
        async with Worker(world.client, tasks=[echo, neighbour], concurrency=1):
            await world.drain(7, timedelta(minutes=3))


async def serve(requests: int = 1, parts: int = 0) -> None:
    await store(0, parts, 60_000)
    for _ in range(requests):
        request = await current_execution().receive_request("echo", str)
        await request.reply(request.value)


@task(queue="big", retry=ONCE)
async def large_asker(job_id: str, parts: int = 4) -> None:
    await store(1, parts, 60_000)
    await current_execution().ask("question", job_id, "echo", "x", str)


@pytest.mark.parametrize("names", ["aaaaa", "aabbc"])
async def test_several_holders_that_wait_for_requests_do_not_block_their_askers(names):
    servers = {name: task(serve, name=name, queue="big", retry=ONCE) for name in names}
    async with full(64 * MIB) as world:
        jobs = [await servers[name].submit(world.client, 2) for name in names]
        for job in jobs * 2:
            await large_asker.submit(world.client, job.id, 0)
        await world.client.update_queue("big", max_bytes=1_000)
        async with Worker(world.client, tasks=[*servers.values(), large_asker], concurrency=1):
            await world.drain(15, timedelta(minutes=10))


async def test_holders_that_ask_do_not_block_a_recipient_that_has_not_started():
    server = task(serve, queue="big", retry=ONCE)
    async with full(64 * MIB, big=100_000) as world:
        # Not a whole second: each of its tries would come just as the holders' snoozes end.
        job = await server.with_options(delay=timedelta(seconds=60.5)).submit(world.client, 3, 4)
        for _ in range(3):
            await large_asker.submit(world.client, job.id)
        async with Worker(world.client, tasks=[server, large_asker], concurrency=1):
            await world.drain(4, timedelta(minutes=10))


async def test_holders_that_wait_for_replies_do_not_block_the_job_that_they_have_asked():
    job_ids = []

    @task(queue="big", retry=ONCE)
    async def peer(role: str) -> None:
        run = current_execution()
        if role == "ask":
            asking = asyncio.ensure_future(run.ask("question", job_ids[0], "echo", "x", str))
            await run.sleep("sent", timedelta(seconds=10))
            await store(1, 4, 60_000)
            await run.checkpoint("until the others are in line", asyncio.sleep, 70)
            await asking
        else:
            await (serve(2, 4) if role == "serve" else store(2, 4, 60_000))

    async with full(64 * MIB, big=100_000) as world:
        for delay in (timedelta(seconds=30), timedelta(seconds=40)):
            job = await peer.with_options(delay=delay).submit(world.client, "grow")
            await job.send_message("so that it ranks like the one that is asked")
        later = peer.with_options(delay=timedelta(minutes=1))
        job_ids.append((await later.submit(world.client, "serve")).id)
        for _ in range(2):
            await peer.submit(world.client, "ask")
        async with Worker(world.client, tasks=[peer]):
            await world.drain(5, timedelta(minutes=10))


async def test_quota_bounds_the_tasks_that_wait_for_messages():
    async with full(16 * MIB, big=MIB) as world:
        for number in range(12):
            await receiver.submit(world.client, number)
        async with Worker(world.client, tasks=[receiver]):
            await world.cluster.advance(minutes=1)
        assert MIB < world.peaks["big"] < 1.9 * MIB


async def test_the_grandchild_of_a_holder_passes_others_that_wait_for_room():
    @task(queue="other", retry=ONCE)
    async def middle() -> None:
        await current_execution().call("grandchild", node.step("leaf"))

    @task(queue="big", retry=ONCE)
    async def node(role: str) -> None:
        run = current_execution()
        if role == "root":
            await store(0, 4, 60_000)
            await run.checkpoint("until the others are in line", asyncio.sleep, 90)
            busy = run.checkpoint("until the grandchild is in line", asyncio.sleep, 10)
            await asyncio.gather(run.call("child", middle.step()), busy)
        else:
            await store(1, 4, 60_000)

    async with full(64 * MIB, big=100_000) as world:
        for _ in range(3):
            await node.with_options(delay=timedelta(minutes=1)).submit(world.client, "leaf")
        await node.submit(world.client, "root")
        async with Worker(world.client, tasks=[node, middle]):
            await world.drain(6)
