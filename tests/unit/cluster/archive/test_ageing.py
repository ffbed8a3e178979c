"""What piles up over months: waiting runs, ended schedules and old dead letters."""

from datetime import timedelta

import pytest

from support.archive.durable_runs import Run
from support.raft_harness import virtual
from timeball import App, Every, NonRetryable, Workflow, current_execution
from timeball.client import NewJob
from timeball.client.testing import VirtualCluster
from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.schema.bounds import TRIM_STEP
from timeball.cluster.state.schema.operations import SetBudget
from timeball.cluster.state.schema.settings import Budget

HOUR = timedelta(hours=1)
app = App("shop", queue="shop")


@app.task(name="confirm")
async def confirm(sleeps: bool = False) -> None:
    run = current_execution()
    await (run.sleep("trial", 999 * HOUR) if sleeps else run.receive("clicked"))


@app.task(name="charge")
async def charge(order: int) -> None:
    if order:
        raise NonRetryable("declined")


@pytest.fixture
async def cluster():
    async with VirtualCluster(tasks=app) as started:
        yield started


async def fill_to(group, pct):
    await group.commit.propose(SetBudget(Budget()))  # each entry applies retention
    await group.commit.propose(SetBudget(Budget(group.state.memory.used * 100 // pct)))


async def about_waiting(client):
    return [x for x in (await client.findings()).findings if "for a message" in x.detail]


@pytest.mark.parametrize("limit", ["budget", "full budget", "max_pending", "max_bytes"])
async def test_runs_that_fill_a_limit_while_they_wait_for_a_message_are_named(cluster, limit):
    client, group = cluster.client(), cluster._node.group
    jobs = [await confirm.aenqueue(sleeps=number >= 31) for number in range(35)]
    await cluster.advance(HOUR)
    await jobs[0].send_message("clicked")
    await cluster.advance(HOUR)
    assert not await about_waiting(client)
    if "budget" in limit:
        await fill_to(group, 70 if limit == "budget" else 99)
        assert "30 runs of the task confirm" in (await client.cluster()).memory_warning
    else:
        quota = 40 if limit == "max_pending" else (await client.queue("shop")).used_bytes * 5 // 4
        await client.update_queue("shop", **{limit: quota})
    detail = (await about_waiting(client))[-1].detail
    assert "30 runs of the task confirm in queue shop" in detail
    assert "timeball job cancel --queue shop --task confirm --state suspended" in detail
    (twin := StateMachine()).load(group.state.dump())
    assert len(twin.durable.receiving["shop", "confirm"]) == 30

    await client.start_bulk("cancel", queue="shop", task="confirm", state="suspended")
    await cluster.advance(HOUR)
    assert not await about_waiting(client)
    assert not group.state.durable.receiving


async def test_a_few_waiting_runs_are_not_blamed_for_a_backlog(cluster):
    await confirm.aenqueue()
    await (client := cluster.client()).create_many([NewJob(queue="other")] * 200)
    await cluster.advance(seconds=5)
    await fill_to(cluster._node.group, 70)
    assert "let jobs finish" in (await client.cluster()).memory_warning
    assert not await about_waiting(client)


@virtual
async def test_a_limited_key_learns_only_of_the_waiting_runs_in_its_queues(history_nodes):
    nodes = history_nodes()
    client = await nodes.ready()
    mail, other = [
        nodes.client(key=await nodes.create_key(queue, "read", queues=[queue]))
        for queue in ("mail", "other")
    ]
    for _ in range(20):
        await (await Run.start(client)).wait_for("m", "receive", message="m")
    await client.start_bulk("move", queue="mail", to_queue="other")
    await nodes.wait(lambda: "mail" not in nodes.nodes["a"].group.state.queues)
    await fill_to(nodes.nodes["a"].group, 90)
    assert (len(await about_waiting(mail)), len(await about_waiting(other))) == (0, 1)


async def test_ended_schedules_leave_before_idempotency_keys(cluster):
    client, group = cluster.client(), cluster._node.group
    for number in range(TRIM_STEP + 100):  # so they leave in several entries
        await charge.aput_schedule(f"u{number}", Every(HOUR, max_runs=1), 0)
    await cluster.advance(days=8)
    jobs = [NewJob(queue="other", idempotency_key=f"order-{number}") for number in range(100)]
    await client.create_many(jobs)
    await client.start_bulk("cancel", queue="other")
    await cluster.advance(HOUR)
    memory, keys = group.state.memory, group.state.keys
    assert group.state.ended_schedules.size > memory.used // 2
    await group.commit.propose(SetBudget(Budget(7 * keys.size)))
    await group.commit.propose(SetBudget(Budget()))
    created = group.state.counters.created
    await client.create_many(jobs)
    assert group.state.counters.created == created


async def test_ended_schedules_leave_before_dead_letters_and_failed_workflows(cluster):
    state = cluster._node.group.state
    for number in range(40):
        await charge.aput_schedule(f"u{number}", Every(HOUR, max_runs=1), 0)
        await Workflow(charge.step(7)).aenqueue()
    await cluster.advance(days=8)
    await fill_to(cluster._node.group, 53)
    assert len(state.dead) == len(state.workflows.failed.by_id) == 40
    assert len(state.ended_schedules.by_name) < 40


@pytest.mark.parametrize("page_size", [1, 2, 3, 100])
async def test_a_search_finds_each_dead_letter_once_whatever_its_age(cluster, page_size):
    client, ids = cluster.client(), []
    for days in (1, 1, 14, 1, 1):
        ids.insert(0, (await charge.aenqueue(order=1042)).execution_id)
        await charge.aenqueue(order=7)
        await cluster.advance(days=days)

    async def found(query="order=1042", **filters):
        search = client.search_executions(query, page_size=page_size, **filters)
        return [one.execution_id async for one in search]

    assert await found() == await found(state="dead") == await found("declined 1042") == ids
    assert len(await found(None, task="charge")) == 10
    assert await found(finished_before=cluster.now - timedelta(10)) == ids[2:]
    assert await found(state="succeeded") == await found(queue="other") == []
    await client.purge([ids.pop()])
    assert await found() == ids
