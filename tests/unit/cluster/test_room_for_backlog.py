"""A directory's memory is for waiting jobs and their keys."""

import asyncio

import pytest

from support.clock_nodes import Nodes
from support.raft_harness import virtual
from timeball import App, NonRetryable
from timeball.client import NewJob
from timeball.client.testing import VirtualCluster
from timeball.cluster.runtime.resources import MIB, MemoryPlan
from timeball.cluster.state.schema.operations import SetBudget
from timeball.cluster.state.schema.settings import Budget

SMALL = 100_000
OF_DIRECTORY = Budget(100 * SMALL, retention_bytes=SMALL)
app = App("shop", queue="shop")


@app.task(name="store")
async def store(text: str, fails: bool) -> None:
    if fails:
        raise NonRetryable("declined")


@pytest.fixture
async def cluster():
    async with VirtualCluster(tasks=app) as started:
        yield started


def keyed(count):
    return [NewJob(queue="other", idempotency_key=f"user-{number}") for number in range(count)]


@virtual
async def test_leader_sets_both_budgets_of_its_plan():
    nodes = Nodes()
    plan = MemoryPlan.of(4_096 * MIB, "").only_for_backlog_beyond(512 * MIB)
    nodes.memory = dict.fromkeys("abc", plan)
    await nodes.start()
    await asyncio.sleep(5)
    budget = (await nodes.serving()).group.state.memory.budget
    assert (budget.max_bytes, budget.retention_bytes) == (1_460 * MIB, 113 * MIB)
    assert plan.events == MemoryPlan.of(512 * MIB, "").events


def test_small_machine_keeps_its_plan():
    plan = MemoryPlan.of(256 * MIB, "")
    assert plan.only_for_backlog_beyond(512 * MIB) == plan


@pytest.mark.parametrize("fails", [False, True])
async def test_backlog_may_exceed_the_budget_of_retention_and_history_may_not(cluster, fails):
    group = cluster._node.group
    await group.commit.propose(SetBudget(OF_DIRECTORY))
    jobs = await store.aenqueue_many([("x" * 10_000, fails)] * 40)
    assert {job.status for job in jobs} == {"created"}
    await cluster.advance(seconds=5)
    assert group.state.memory.used <= SMALL // 2
    assert await jobs[0].state() == ("dead" if fails else "succeeded")


async def test_keys_may_exceed_the_budget_of_retention(cluster):
    client, group = cluster.client(), cluster._node.group
    await group.commit.propose(SetBudget(OF_DIRECTORY))
    await client.create_many(keyed(1_000))
    assert group.state.keys.size > SMALL
    assert {job.status for job in await client.create_many(keyed(1_000))} == {"duplicate"}
