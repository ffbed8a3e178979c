"""Progress renews a durable task's attempts, and a task can hold its concurrency key."""

import asyncio
from contextlib import nullcontext
from datetime import timedelta

import pytest

from timeball.client import ChildFailed, Retry, TaskFailed, Worker, current_execution, task
from timeball.client.testing import VirtualCluster


@pytest.fixture
async def cluster():
    async with VirtualCluster(patience_s=60) as cluster:
        yield cluster


async def test_twenty_checkpoints_of_which_five_fail_once_succeed(cluster):
    flaky, failures = {3, 7, 11, 15, 19}, []

    async def step(number: int) -> None:
        if number in flaky:
            flaky.remove(number)
            raise ConnectionError

    @task
    async def steps() -> None:
        for number in range(20):
            await current_execution().checkpoint(f"step {number}", step, number)

    steps.on_failure(failures.append)
    async with Worker(cluster.client(), tasks=[steps]):
        await (await steps.submit(cluster.client())).result()
    assert not flaky
    assert not failures


async def test_a_task_that_stores_nothing_new_dies_and_calls_on_failure_once(cluster):
    attempts, failures = [], []

    @task(retry=Retry(2))
    async def stuck() -> None:
        run = current_execution()
        attempts.append(run.attempt)
        for number in range(min(len(attempts), 3)):
            await run.checkpoint(f"step {number}", int)
        raise ConnectionError

    stuck.on_failure(lambda _: failures.append(len(attempts)))
    async with Worker(cluster.client(), tasks=[stuck]):
        with pytest.raises(TaskFailed):
            await (await stuck.submit(cluster.client())).result()
    assert (attempts, failures) == ([1, 2, 2, 2], [4])


async def run_orders(cluster, parent, *others, count=3, limit=1, **options):
    client = cluster.client()
    await client.update_queue("default", max_concurrency_per_key=limit)
    keyed = parent.with_options(concurrency_key="account", priority=8, **options)
    jobs = [await keyed.submit(client, number) for number in range(count)]
    async with Worker(client, tasks=[parent, *others], concurrency=10):
        await cluster.advance(minutes=10)
    views = [await client.execution(job.execution_id) for job in jobs]
    assert [view.state for view in views] == ["succeeded"] * count
    return views


@pytest.mark.parametrize("hold_key", [None, False, True])
async def test_tasks_of_one_key_take_turns_if_they_hold_it(cluster, caplog, hold_key):
    effects = []

    @task
    async def ship() -> None:
        await asyncio.sleep(1)

    @task
    async def order(number: int) -> None:
        run = current_execution()
        await run.checkpoint("begin", effects.append, f"begin {number}")
        await run.call("ship", ship.step())
        await run.checkpoint("end", effects.append, f"end {number}")

    options = {} if hold_key is None else {"hold_key": hold_key}
    views = await run_orders(cluster, order, ship, **options)
    in_turn = [f"{what} {number}" for number in range(3) for what in ("begin", "end")]
    assert (effects == in_turn) is bool(hold_key)
    assert [len(view.warnings) for view in views] == [hold_key is None] * 3
    assert ("set hold_key=True" in caplog.text) is (hold_key is None)


@pytest.mark.parametrize("limit", [1, 2])
@pytest.mark.parametrize("children_hold", [False, True])
async def test_descendants_with_the_key_run_within_its_limit(cluster, limit, children_hold):
    running, most, priorities = [], [], set()

    @task
    async def leaf() -> None:
        run = current_execution()
        job = await run.client.job(run.job_id)
        priorities.add((job.concurrency_key, job.priority))
        running.append(1)
        most.append(len(running))
        await asyncio.sleep(1)
        running.pop()

    @task(hold_key=children_hold)
    async def middle() -> None:
        run = current_execution()
        await asyncio.gather(*(run.call("leaf", leaf.step(), inherit=True) for _ in range(2)))

    @task(hold_key=True)
    async def order(number: int) -> None:
        run = current_execution()
        await asyncio.gather(*(run.call("part", middle.step(), inherit=True) for _ in range(3)))
        await run.sleep("pause", timedelta(seconds=10 + number))

    await run_orders(cluster, order, middle, leaf, limit=limit)
    assert (len(most), max(most), priorities) == (18, limit, {("account", 8)})


@pytest.mark.parametrize(
    ("routes", "limit", "failures"),
    [
        ("ab ba", 1, 1),
        ("ab bc ca", 1, 1),
        ("ab bc", 1, 0),
        ("ab ba", 2, 0),
        ("ab ab ba ba", 2, 1),
    ],
)
@pytest.mark.parametrize("is_nested", [False, True])
async def test_one_of_the_holders_that_wait_for_each_other_fails(
    cluster, routes, limit, failures, is_nested
):
    @task
    async def credit() -> None:
        pass

    @task
    async def forward(to: str) -> None:
        await current_execution().call("credit", credit.with_options(concurrency_key=to).step())

    @task(hold_key=True)
    async def transfer(to: str) -> str:
        run = current_execution()
        await run.sleep("pause", timedelta(minutes=1))
        direct = credit.with_options(concurrency_key=to).step()
        try:
            await run.call("credit", forward.step(to) if is_nested else direct)
        except ChildFailed as error:
            return str(error)
        return ""

    client = cluster.client()
    await client.update_queue("default", max_concurrency_per_key=limit)
    jobs = [
        await transfer.with_options(concurrency_key=source).submit(client, to)
        for source, to in routes.split()
    ]
    async with Worker(client, tasks=[transfer, forward, credit], concurrency=10):
        errors = [await job.result(wait_ms=timedelta(minutes=10)) for job in jobs]
    assert ["take keys in one order" in error for error in errors if error] == [True] * failures


@pytest.mark.parametrize("idle", ["a", "b", "ab"])
@pytest.mark.parametrize("has_limit", [False, True])
async def test_a_cycle_through_a_holder_that_cannot_suspend_ends(cluster, idle, has_limit):
    @task
    async def credit() -> None:
        pass

    @task(hold_key=True)
    async def transfer(source: str, to: str) -> str:
        run = current_execution()
        await run.sleep("pause", timedelta(seconds=10))
        await run.sleep("in turn", timedelta(seconds=5 if source == "a" else 10))
        call = run.call("credit", credit.with_options(concurrency_key=to).step())
        try:
            async with run.timeout("credit", timedelta(seconds=20)) if has_limit else nullcontext():
                await (next(asyncio.as_completed([call])) if source in idle else call)
        except (ChildFailed, TimeoutError) as error:
            return str(error)
        return ""

    client = cluster.client()
    await client.update_queue("default", max_concurrency_per_key=1)
    jobs = [
        await transfer.with_options(concurrency_key=source).submit(client, source, to)
        for source, to in ("ab", "ba")
    ]
    async with Worker(client, tasks=[transfer, credit], concurrency=10):
        errors = [await job.result(wait_ms=timedelta(minutes=1)) for job in jobs]
    (error,) = filter(None, errors)
    assert ("has expired" if has_limit else "take keys in one order") in error
