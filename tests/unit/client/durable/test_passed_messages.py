"""What `send_or_start` sends to a job that is about to return goes to the key's next job."""

import asyncio
import random
from contextlib import asynccontextmanager, suppress
from datetime import UTC, datetime, timedelta

import pytest

from timeball.client import ReceiveTimeout, Worker, current_execution, task, use_client
from timeball.client.testing import VirtualCluster

saved: dict[str, list[list[int]]] = {}


async def save(customer: str, items: list[int]) -> None:
    await asyncio.sleep(3)
    saved.setdefault(customer, []).append(items)


@task
async def cart(customer: str, closes: bool = False) -> None:
    run = current_execution()
    items = []
    while True:
        try:
            items.append(await run.receive("add", int, timeout=timedelta(seconds=5)))
        except ReceiveTimeout:
            if not closes or await run.close_inbox():
                break
    await run.checkpoint("save", save, customer, items)


@asynccontextmanager
async def shop():
    saved.clear()
    async with (
        VirtualCluster(temporary_store=False) as cluster,
        Worker(cluster.client(), tasks=[cart], concurrency=50),
    ):
        with use_client(cluster.client()):
            yield cluster


async def send(customer, item, name="add", *, closes=False, **options):
    return await cart.asend_or_start(customer, name, item, args=(customer, closes), **options)


@pytest.mark.parametrize("closes", [False, True])
async def test_each_item_of_each_key_is_saved_once_and_in_order(closes):
    rng = random.Random(1)

    async def click(customer):
        for item in range(8):
            await send(customer, item, closes=closes)
            await asyncio.sleep(rng.uniform(0, 9))

    customers = [f"customer {number}" for number in range(10)]
    async with shop() as cluster:
        await asyncio.gather(*map(click, customers))
        await cluster.advance(minutes=1)
    for customer in customers:
        assert [item for items in saved[customer] for item in items] == list(range(8))
    assert sum(map(len, saved.values())) > 2 * len(customers)


async def item_or_checkout(run):
    return (await run.first(run.receive("checkout"), run.receive("add", int)))[1]


async def item_in_time(run):
    with suppress(TimeoutError):
        async with run.timeout("idle", timedelta(seconds=5)):
            return await run.receive("add", int)


@pytest.mark.parametrize("is_step", [True, False])
@pytest.mark.parametrize("next_item", [item_or_checkout, item_in_time])
async def test_a_message_that_a_withdrawn_receive_has_taken_is_passed_on(next_item, is_step):
    @task(queue="baskets")
    async def basket() -> None:
        run = current_execution()
        items = []
        while item := await next_item(run):
            items.append(item)
        await (run.checkpoint("save", save, "ann", items) if is_step else save("ann", items))

    async with shop() as cluster:
        async with Worker(cluster.client(), tasks=[basket]):
            await basket.asend_or_start("ann", "add", 1)
            await asyncio.sleep(1)
        if next_item is item_or_checkout:
            await basket.asend_or_start("ann", "checkout")
        await asyncio.sleep(10)  # no worker is free when the wait ends
        await basket.asend_or_start("ann", "add", 2)
        async with Worker(cluster.client(), tasks=[basket]):
            await cluster.advance(minutes=1)
            if next_item is item_or_checkout:
                await basket.asend_or_start("ann", "checkout")
            await cluster.advance(minutes=1)
    assert saved == {"ann": [[1], [2]]}


async def test_a_message_that_is_always_withdrawn_starts_no_endless_chain():
    @task
    async def closed() -> None:
        run = current_execution()
        await run.sleep("pause", timedelta(seconds=5))
        await run.first(run.receive("add"), run.sleep("closing", datetime(2020, 1, 1, tzinfo=UTC)))

    async with shop() as cluster, Worker(cluster.client(), tasks=[closed]):
        await closed.asend_or_start("key", "add")
        await cluster.advance(minutes=1)
        assert len([job async for job in cluster.client().jobs(task="closed")]) == 1


async def test_a_repeat_of_a_passed_message_is_recognised():
    async with shop() as cluster:
        first = await send("ann", 1)
        await asyncio.sleep(6)
        assert (await send("ann", 2, message_id="m")).id == first.id
        await first.result()
        assert (await send("ann", 2, message_id="m")).id != first.id
        await cluster.advance(minutes=1)
    assert saved == {"ann": [[1], [2]]}


async def test_a_message_that_the_task_never_receives_starts_no_endless_chain():
    async with shop() as cluster:
        await send("ann", 1)
        await asyncio.sleep(1)
        await send("ann", 2, "misspelt")
        await cluster.advance(minutes=5)
    assert saved == {"ann": [[1], []]}


async def test_other_messages_keep_no_such_chain_going():
    @task
    async def talker() -> None:
        run = current_execution()
        await run.client.send_message(run.execution_id, "own")
        await run.receive("own")
        await run.sleep("pause", timedelta(seconds=10))

    async with shop() as cluster, Worker(cluster.client(), tasks=[talker]):
        await talker.asend_or_start("key", "misspelt")
        await cluster.advance(minutes=1)
        assert len([job async for job in cluster.client().jobs(task="talker")]) == 1


async def test_a_message_to_one_job_starts_no_other():
    async with shop() as cluster:
        job = await send("ann", 1)
        await asyncio.sleep(6)
        await job.send_message("add", 2)
        await cluster.advance(minutes=1)
    assert saved == {"ann": [[1]]}
