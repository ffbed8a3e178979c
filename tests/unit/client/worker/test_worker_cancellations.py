"""How soon a cancellation reaches a running task, in virtual time."""

import asyncio

import pytest

from support.auth_nodes import AuthNodes
from support.raft_harness import virtual
from timeball.client import Worker, Workflow, current_execution, task
from timeball.client.errors import NotFound, Overloaded
from timeball.cluster.services import completion_waiters

PROMPT_S = 0.1


class Sleeper:
    """A task that runs until it is cancelled, and notes when that happened."""

    def __init__(self):
        self.started, self.stopped_s = asyncio.Event(), []

        @task(name="sleeper")
        async def sleeper() -> None:
            self.started.set()
            try:
                await asyncio.sleep(3_600)
            finally:
                self.stopped_s.append(asyncio.get_running_loop().time())

        self.task = sleeper

    async def delays_s(self, cancelling):
        """Return how long after the cancellation's response each run stopped."""
        self.stopped_s.clear()
        await cancelling
        cancelled_s = asyncio.get_running_loop().time()
        await asyncio.sleep(4)
        return [each - cancelled_s for each in self.stopped_s]


@pytest.mark.parametrize("running_s", [0, 0.06, 1, 10.05, 25])
@pytest.mark.parametrize("through", ["leader", "follower"])
@virtual
async def test_cancel_reaches_a_worker_whose_slots_are_all_busy(through, running_s):
    nodes, sleeper = await AuthNodes("abc").start(), Sleeper()
    await nodes.serving()
    is_leader = through == "leader"
    name = next(name for name, node in nodes.nodes.items() if node.group.serving == is_leader)
    client = nodes.client()
    client.cancellations = nodes.client(node=name).cancellations
    async with Worker(client, tasks=[sleeper.task], concurrency=1):
        job = await sleeper.task.submit(client)
        await sleeper.started.wait()
        await asyncio.sleep(running_s)
        (delay_s,) = await sleeper.delays_s(client.cancel(job.job_id))
    assert delay_s < PROMPT_S


@pytest.mark.parametrize("way", ["bulk", "workflow", "parent", "failover"])
@virtual
async def test_every_kind_of_cancellation_is_prompt(way):
    nodes = await AuthNodes("abc").start()
    client, sleeper = nodes.client(), Sleeper()

    @task(name="parent", queue="parents")
    async def parent() -> None:
        await current_execution().call("child", sleeper.task.step())

    async with Worker(client, tasks=[sleeper.task, parent], concurrency=50):
        if way == "bulk":
            await sleeper.task.submit_many(client, [()] * 50)
            cancelling = nodes.admin(
                "POST", "/v1/bulk", {"action": "cancel", "filter": {"queue": "default"}}
            )
        elif way == "workflow":
            run = await Workflow(sleeper.task.step()).submit(client)
            cancelling = client.cancel_workflow(run.workflow_id)
        else:
            job = await (parent if way == "parent" else sleeper.task).submit(client)
            cancelling = client.cancel(job.job_id)
        await asyncio.sleep(1)
        if way == "failover":
            nodes.kill(next(name for name, node in nodes.nodes.items() if node.group.serving))
            await asyncio.sleep(16)  # it went silent, so the request to it must time out
        delays_s = await sleeper.delays_s(cancelling)
    assert len(delays_s) == (50 if way == "bulk" else 1)
    assert max(delays_s) < PROMPT_S


@virtual
async def test_heartbeat_delivers_the_cancellation_if_the_wait_for_it_fails():
    async def no_route(*_, **__):
        raise NotFound("no route")

    client, sleeper = (await AuthNodes().start()).client(), Sleeper()
    client.cancellations = no_route
    async with Worker(client, tasks=[sleeper.task]):
        job = await sleeper.task.submit(client)
        await asyncio.sleep(1)
        (delay_s,) = await sleeper.delays_s(client.cancel(job.job_id))
    assert delay_s > PROMPT_S


@virtual
async def test_worker_with_only_short_jobs_does_not_wait_for_cancellations():
    @task(name="short")
    async def short() -> None:
        await asyncio.sleep(0.01)

    client = (await AuthNodes().start()).client()
    client.cancellations = None  # a call would stop the worker with a TypeError
    async with Worker(client, tasks=[short]) as worker:
        for _ in range(20):
            await (await short.submit(client)).result()
    assert worker.counts["completed"] == 20


@virtual
async def test_cancellations_are_kept_between_requests_and_hidden_from_other_queues(monkeypatch):
    nodes = await AuthNodes().start()
    client, other = nodes.client(), nodes.client(await nodes.create_key("x", "work", queues=["x"]))
    job = await client.create()
    (delivery,) = (await client.claim(worker="w", wait_ms=1_000)).executions
    await client.cancel(job.job_id)
    seen = await client.cancellations("w", wait_ms=5_000)
    assert seen.tokens == [delivery.token]
    assert (await client.cancellations("w", after=seen.applied_index, wait_ms=50)).tokens == []
    assert (await client.cancellations("v")).tokens == (await other.cancellations("w")).tokens == []
    monkeypatch.setattr(completion_waiters, "MAX_WAITING", 0)
    with pytest.raises(Overloaded):
        await client.cancellations("w", wait_ms=50)
