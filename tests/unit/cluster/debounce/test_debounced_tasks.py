"""Debouncing as users see it: a client, a worker and a node in virtual time."""

import asyncio
from datetime import datetime, timedelta

import pytest

from timeball.client import (
    After,
    Conflict,
    Debounce,
    Idempotency,
    InvalidRequest,
    NewJob,
    Worker,
    Workflow,
    current_execution,
    task,
)
from timeball.client.testing import VirtualCluster

SECOND = timedelta(seconds=1)
KEYED = Debounce("k", delay_ms=1_000)


@pytest.fixture
async def cluster():
    async with VirtualCluster() as cluster:
        yield cluster


@pytest.fixture
def client(cluster):
    return cluster.client()


@task(debounce=Debounce(delay_ms=5 * SECOND, max_wait_ms=60 * SECOND, per="product"))
async def reindex(product: int, version: int) -> tuple[int, int]:
    return product, version


async def test_each_product_is_reindexed_once_and_every_handle_gets_that_result(cluster, client):
    async with Worker(client, tasks=[reindex]):
        first = await reindex.submit(client, 1, 1)
        waiting = asyncio.create_task(first.result())
        await cluster.advance(4 * SECOND)
        last_at = cluster.now
        others = await reindex.submit_many(client, [(1, 2), (2, 1), (1, 3)])
        await cluster.run_until_idle()
    assert [one.merged for one in others] == [True, False, True]
    assert [await waiting, *[await one.result() for one in others]] == [
        (1, 3), (1, 3), (2, 1), (1, 3),
    ]  # fmt: skip
    (attempt,) = (await client.execution(first.execution_id)).attempts
    due_at = datetime.fromisoformat(others[2].next_fires[0])
    assert last_at + 5 * SECOND <= due_at <= datetime.fromisoformat(attempt.claimed_at)


async def test_run_for_submits_during_a_run_starts_when_that_one_ends(cluster, client):
    seen = []

    @task(debounce=Debounce(delay_ms=SECOND, key="all"))
    async def slow(number: int) -> None:
        seen.append(f"start {number}")
        await asyncio.sleep(10)
        seen.append(f"end {number}")

    async with Worker(client, tasks=[slow]):
        first = await slow.submit(client, 1)
        await cluster.advance(2 * SECOND)
        second, _ = await slow.submit_many(client, [(2,), (3,)])
        await cluster.advance(2 * SECOND)
        assert (await client.job(second.job_id)).waits_for == first.job_id
        await cluster.run_until_idle()
    assert seen == ["start 1", "end 1", "start 3", "end 3"]


async def test_submit_takes_a_due_job_out_of_the_ready_queue(cluster, client):
    first = await client.create(payload=1, debounce=KEYED)
    await cluster.advance(2 * SECOND)
    second = await client.create(payload=2, debounce=KEYED)
    assert not (await client.claim(worker="w")).executions
    view = await client.job(first.job_id)
    assert (view.debounce, view.next_fires) == (KEYED, second.next_fires)
    await cluster.advance(2 * SECOND)
    assert [one.payload for one in (await client.claim(worker="w")).executions] == [2]


async def test_debounce_key_is_scoped_to_the_queue_task_and_concurrency_key(client):
    scopes = [{}, {"queue": "other"}, {"task": "a"}, {"task": "b"}, {"concurrency_key": "c"}]
    created = await client.create_many([NewJob(debounce=KEYED, **scope) for scope in scopes * 2])
    assert [one.merged for one in created] == [False] * 5 + [True] * 5


async def test_follow_ups_are_debounced(cluster, client):
    @task
    async def edit(version: int) -> None:
        current_execution().follow_up(reindex.step(7, version))

    async with Worker(client, tasks=[edit, reindex]):
        for version in range(3):
            await edit.submit(client, version)
            await cluster.advance(SECOND)
        await cluster.run_until_idle()
    assert [one.result async for one in client.executions(task="reindex")] == [[7, 2]]


@pytest.mark.parametrize(
    ("options", "field"),
    [
        ({"schedule": After(delay_ms=5)}, "schedule"),
        ({"expires_after_ms": 5}, "expires_after_ms"),
        (
            {"idempotency_key": "a", "idempotency": Idempotency(until="job_ends")},
            "idempotency.until",
        ),
        ({"debounce": Debounce("k")}, "debounce.delay_ms"),
        ({"debounce": Debounce(delay_ms=5)}, "debounce.key"),
        ({"debounce": Debounce("k", delay_ms=5, max_wait_ms=4)}, "debounce.max_wait_ms"),
        (
            {"debounce": Debounce("k", delay_ms=5, per="a.c"), "payload": {"a": {"b": 1}}},
            "debounce.per",
        ),
    ],
)
async def test_invalid_debounced_job_is_refused_with_its_field(client, options, field):
    with pytest.raises(InvalidRequest) as refused:
        await client.create(**{"debounce": KEYED, **options})
    assert [error.field for error in refused.value.errors] == [field]


async def test_debounced_job_cannot_be_a_step_or_get_an_expiry(client):
    with pytest.raises(InvalidRequest, match="not allowed for a step"):
        await Workflow(reindex.step(1, 1)).submit(client)
    created = await client.create(debounce=KEYED)
    with pytest.raises(Conflict, match="would drop the submits"):
        await client.update_job(created.job_id, expires_after_ms=5)


def test_task_with_parameters_must_say_which_calls_replace_each_other():
    unstated = Debounce(delay=SECOND)
    with pytest.raises(TypeError, match=r'per="product".*key="all"'):
        task(debounce=unstated)(reindex.function)
    with pytest.raises(TypeError, match="must say which calls"):
        reindex.with_options(debounce=unstated)
    task(name="sweep", debounce=unstated)(lambda: None)


@pytest.mark.parametrize(
    ("stated", "options", "merged"),
    [
        ({}, {}, [False, False, True]),
        ({"key": "all"}, {}, [False, True, True]),
        ({}, {"concurrency_key": "shop"}, [False, True, True]),
    ],
)
async def test_cluster_merges_different_calls_only_if_told_to(client, stated, options, merged):
    debounce = Debounce(delay=SECOND, **stated)
    calls = [{"task": "index", "args": {"product": product}} for product in (7, 8, 7)]
    jobs = [await client.create(payload=call, debounce=debounce, **options) for call in calls]
    assert [job.merged for job in jobs] == merged


def test_task_refuses_a_debounce_that_does_not_fit_its_function():
    with pytest.raises(TypeError, match="no such parameter"):
        task(debounce=Debounce(delay_ms=5, per="prodcut"))(reindex.function)
    with pytest.raises(TypeError, match="key must be a string"):
        reindex.with_options(debounce=Debounce(5_000))


async def test_omitted_argument_is_merged_with_its_explicit_default(client):
    @task(debounce=Debounce(delay_ms=SECOND, per=("product", "full")))
    def check(product: int, full: bool = False, note: str = "") -> None: ...

    created = await check.submit_many(client, [(1,), (1, False), (1, True), (2,)])
    assert [one.merged for one in created] == [False, True, False, False]
    assert check.envelope(1).args == {"product": 1, "full": False}


@pytest.mark.parametrize(("per", "default"), [("product", object()), ("product.id", None)])
async def test_default_that_cannot_be_a_debounce_value_stays_omitted(client, per, default):
    @task(debounce=Debounce(delay_ms=SECOND, per=per))
    def check(product=default) -> None: ...

    created = await check.submit_many(client, [(), (), ({"id": 1},)])
    assert [one.merged for one in created] == [False, True, False]
