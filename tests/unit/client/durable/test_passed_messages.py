"""What `send_or_start` sends to a job that is about to return goes to the key's next job."""

import asyncio
import random
from contextlib import asynccontextmanager
from datetime import timedelta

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
