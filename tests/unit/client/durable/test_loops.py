"""A loop of short waits stays in its worker, and so costs the same for each round."""

import asyncio
from contextlib import AsyncExitStack, asynccontextmanager
from datetime import timedelta

import pytest

from support.auth_nodes import AuthNodes
from support.raft_harness import virtual
from support.tasks.replays import HOUR
from timeball.client import App, Limit, ReceiveTimeout, Retry, Worker, current_execution, task
from timeball.client.durable.replay.idleness import MIN_CHECKPOINTS
from timeball.client.testing import VirtualCluster
from timeball.cluster.api.endpoints.durable import watches

ROUNDS = 40
CHILD_S = 0.05
ONE = Limit("one")


@task
async def short(number: int, seconds: float = CHILD_S) -> int:
    await asyncio.sleep(seconds)
    return number


@asynccontextmanager
async def serving(*tasks, slots=10, **limits):
    async with VirtualCluster(patience_s=60, temporary_store=False) as cluster:
        client = cluster.client()
        if limits:
            await client.update_queue("default", **limits)
        async with Worker(client, tasks=[short, *tasks], concurrency=slots) as worker:
            yield cluster, client, worker


class Loop:
    """A task that calls children in turn. Its first steps make it long enough to stay."""

    def __init__(self, child=short.step, declare=task, rounds=ROUNDS, **options):
        self.leases = 0
        self.rounds = 0

        @declare(name="loop", **options)
        async def loop() -> list[int]:
            self.leases += 1
            run = current_execution()
            await warm_up(run)
            results = []
            try:
                for number in range(rounds):
                    results.append(await run.call("child", child(number)))
                    self.rounds = max(self.rounds, number + 1)
            except asyncio.CancelledError:
                if run.cleaning_up:
                    await run.checkpoint("undo", setattr, self, "undone", len(results))
                raise
            return results

        self.task = loop


async def warm_up(run):
    for _ in range(MIN_CHECKPOINTS):
        await run.checkpoint("step", int)


@pytest.mark.parametrize("kind", ["async", "plain"])
async def test_the_body_of_a_loop_of_children_runs_once_for_each_further_round(kind):
    bodies = []

    async def in_turn(rounds: int) -> None:
        for number in range(rounds):
            bodies.append(number)
            assert await current_execution().call("child", short.step(number)) == number

    def plainly(rounds: int) -> None:
        for number in range(rounds):
            bodies.append(number)
            assert current_execution().sync.call("child", short.step(number)) == number

    loop = task(in_turn if kind == "async" else plainly)
    async with serving(loop, slots=1) as (cluster, client, _):
        began = cluster.now
        await (await loop.submit(client, ROUNDS)).result()
        assert cluster.now - began < timedelta(seconds=ROUNDS * (CHILD_S + 0.02))
    assert len(bodies) == ROUNDS + sum(range(MIN_CHECKPOINTS))


async def test_loops_of_requests_and_of_messages_stay():
    leases = []

    @task
    async def server() -> None:
        leases.append("server")
        run = current_execution()
        await warm_up(run)
        for _ in range(ROUNDS):
            request = await run.receive_request("ask", int)
            await run.checkpoint("think", asyncio.sleep, 0.02)
            await request.reply(request.value + 1)
        with pytest.raises(ReceiveTimeout):
            await run.receive("more", timeout_ms=300)

    @task
    async def asker(server_id: str) -> list[int]:
        leases.append("asker")
        run = current_execution()
        await warm_up(run)
        return [await run.ask("ask", server_id, "ask", n, int) for n in range(ROUNDS)]

    async with serving(server, asker) as (cluster, client, _):
        began = cluster.now
        served = await server.submit(client)
        assert await (await asker.submit(client, served.id)).result() == [*range(1, ROUNDS + 1)]
        assert cluster.now - began < timedelta(seconds=ROUNDS * 0.05)
        await served.result()
    assert sorted(leases) == ["asker", "server"]


@pytest.mark.parametrize("what", ["slot", "queue", "key", "named limit", "timeout"])
async def test_a_loop_holds_nothing_that_its_child_needs(what):
    options = {
        "key": {"concurrency_key": "k"},
        "named limit": {"limits": [ONE]},
        "timeout": {"timeout_ms": 500},
    }.get(what, {})
    limits = {"queue": {"max_concurrency": 1}, "key": {"max_concurrency_per_key": 1}}.get(what, {})
    child = task(short.function, name="child", **options)
    loop = Loop(child.step, **options)
    slots = 1 if what == "slot" else 10
    async with serving(loop.task, child, slots=slots, **limits) as (cluster, client, _):
        if what == "named limit":
            await client.set_limit("one", max_concurrency=1)
        began = cluster.now
        assert await (await loop.task.submit(client)).result() == [*range(ROUNDS)]
        assert cluster.now - began < timedelta(seconds=ROUNDS * (CHILD_S + 0.02))
    assert loop.leases == 1


@pytest.mark.parametrize("limits", [{"slots": 3}, {"slots": 30, "max_concurrency": 3}], ids=str)
async def test_many_loops_keep_to_the_slots_and_the_limit(limits):
    active = [0]

    async def work() -> None:
        active.append(active[-1] + 1)
        await asyncio.sleep(0.002)
        active.append(active[-1] - 1)

    @task
    async def loop() -> None:
        run = current_execution()
        await warm_up(run)
        for _ in range(4):
            await run.call("child", child.step())
            await run.checkpoint("work", work)

    child = task(work, name="work")
    async with serving(loop, child, **limits) as (_, client, _):
        for job in [await loop.submit(client) for _ in range(12)]:
            await job.result()
    assert (len(active), max(active)) == (1 + 12 * 4 * 2 * 2, 3)


@pytest.mark.parametrize("why", ["a slow child", "its last attempt", "an old node"])
async def test_a_loop_suspends_all_the_same(monkeypatch, why):
    if why == "an old node":
        monkeypatch.setattr(watches, "prefers", lambda *_: False)
    retry = Retry(max_attempts=1 if why == "its last attempt" else 2)
    loop = Loop(lambda n: short.step(n, 5 if why == "a slow child" else 0.1), rounds=3, retry=retry)
    async with serving(loop.task) as (_, client, _):
        assert await (await loop.task.submit(client)).result() == [0, 1, 2]
    assert loop.leases == 4


async def test_a_loop_that_cannot_get_its_slot_back_goes_on_in_another_worker():
    elsewhere = task(short.function, name="elsewhere", queue="other")
    loop = Loop(elsewhere.step)
    async with serving(loop.task, slots=1) as (cluster, client, _), AsyncExitStack() as stack:
        await stack.enter_async_context(Worker(client, tasks=[elsewhere]))
        job = await loop.task.submit(client)
        await cluster.advance(seconds=0.5)
        await short.submit(client, 0, 600)
        await cluster.advance(seconds=0.5)
        await stack.enter_async_context(Worker(client, tasks=[loop.task]))
        assert await job.result(wait_ms=10_000) == [*range(ROUNDS)]
    assert loop.leases == 2


@pytest.mark.parametrize(
    "what", ["execution", "queue", "cluster", "limit", "hold", "quiet", "drain", "stop"]
)
async def test_a_loop_leaves_its_worker_when_that_would_not_resume_it(what):
    app = App("shop", version="1")
    elsewhere = task(short.function, name="elsewhere", queue="other")
    loop = Loop(elsewhere.step, app.task, limits=[ONE] if what in ("limit", "hold") else None)
    async with (
        VirtualCluster(patience_s=60, temporary_store=False) as cluster,
        Worker(client := cluster.client(), tasks=[elsewhere]),
        Worker(client, tasks=[loop.task], name="w") as worker,
    ):
        await client.set_limit("one", max_concurrency=1)
        job = await loop.task.submit(client)
        await cluster.advance(seconds=0.5)
        await {
            "execution": lambda: client.pause_execution(job.execution_id),
            "queue": lambda: client.pause_queue("default"),
            "cluster": client.pause_cluster,
            "limit": lambda: client.pause_limit("one"),
            "hold": lambda: client.hold_limit("one", HOUR),
            "quiet": lambda: client.quiet_worker("w"),
            "drain": lambda: client.drain_version("shop@1"),
            "stop": worker.stop,
        }[what]()
        rounds = loop.rounds
        await cluster.advance(seconds=5)
        view = await client.execution(job.execution_id)
        assert (view.state, loop.leases) == ("scheduled", 1)
        assert 0 < rounds <= loop.rounds <= rounds + 1


async def test_a_loop_of_messages_stops_while_its_tenant_is_paused():
    got = []

    @task
    async def loop() -> None:
        await warm_up(run := current_execution())
        for _ in range(10):
            got.append(await run.receive("number", int))  # noqa: PERF401

    async with serving(loop) as (cluster, client, _):
        job = await loop.with_options(tenant="acme").submit(client)
        await cluster.advance(seconds=CHILD_S)
        await client.pause_tenant("acme")
        for number in range(10):
            await client.send_message(job.id, "number", number)
            await cluster.advance(seconds=CHILD_S)
        assert got == []
        await client.resume_tenant("acme")
        await job.result()
    assert got == [*range(10)]


async def test_a_pinned_loop_stays_in_its_draining_version():
    elsewhere = task(short.function, name="elsewhere", queue="other")
    loop = Loop(elsewhere.step, App("shop", version="1").task, pinned=True)
    async with serving(loop.task, elsewhere) as (cluster, client, _):
        job = await loop.task.submit(client)
        await cluster.advance(seconds=0.5)
        await client.drain_version("shop@1")
        assert await job.result() == [*range(ROUNDS)]
    assert loop.leases == 1


@pytest.mark.parametrize("how", ["cancel", "deadline"])
async def test_a_loop_that_is_cancelled_while_it_stays_cleans_up(how):
    options = {"deadline": timedelta(seconds=0.525)} if how == "deadline" else {}
    loop = Loop(cleanup_timeout=HOUR, **options)
    async with serving(loop.task) as (cluster, client, _):
        job = await loop.task.submit(client)
        await cluster.advance(seconds=0.525)
        if how == "cancel":
            await job.cancel()
        await cluster.advance(seconds=2)
        assert await job.state() == "cancelled"
    assert 0 < loop.undone == loop.rounds <= 11


@pytest.mark.parametrize("limit", ["run.timeout", "asyncio.timeout"])
async def test_a_time_limit_around_a_loop_expires_on_time(limit):
    @task
    async def loop() -> int:
        run = current_execution()
        await warm_up(run)
        rounds = 0
        stored = limit == "run.timeout"
        try:
            async with (
                run.timeout("all", timedelta(seconds=1.02)) if stored else asyncio.timeout(1.02)
            ):
                while True:
                    await run.call("child", short.step(rounds, 0.1))
                    rounds += 1
        except TimeoutError:
            await run.checkpoint("count", int, rounds)
        await run.sleep("replay", HOUR)
        return rounds

    async with serving(loop, slots=1) as (_, client, _):
        assert await (await loop.submit(client)).result(wait_ms=2 * HOUR) in (9, 10)


@virtual
async def test_a_loop_goes_on_through_a_failover():
    nodes = await AuthNodes("abc").start()
    await nodes.serving()
    client = nodes.client()
    loop = Loop()
    async with Worker(client, tasks=[loop.task, short]):
        job = await loop.task.submit(client)
        await nodes.wait(lambda: loop.rounds >= 5)
        nodes.kill(next(name for name, node in nodes.nodes.items() if node.group.serving))
        assert await job.result() == [*range(ROUNDS)]
    assert loop.leases <= 3
