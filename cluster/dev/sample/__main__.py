"""Runs the shop's workers and submits its jobs, against TIMEBALL_URLS, until it is signalled."""

import asyncio
import itertools
import logging
import math
import random
import time
from contextlib import suppress
from datetime import timedelta

from timeball.client import After, Client, RateLimit, Task, TimeballError, Worker, Workflow
from timeball.cluster.dev.sample import tasks

WORKERS = {
    "web-1": ("mail", "payments"),
    "web-2": ("mail", "payments"),
    "batch-1": ("media", "reports"),
}
ORDERS_PER_S = 4
FIRST_ORDERS = 40
"""Submitted at once, so that the first look already finds results and failures."""


async def place_order(client: Client, order: int) -> None:
    """Submit the jobs of one order."""
    # The first orders hit these numbers, because `first` is a multiple of both 400 and 500.
    card = "expired" if order % 400 in (3, 17) else "visa"
    charge = tasks.charge_card.with_options(idempotency_key=f"order-{order}")
    await charge.submit(client, order, random.randrange(500, 20_000), card)
    receipt = tasks.send_receipt.with_options(
        schedule=After(timedelta(milliseconds=random.randrange(3_000))), tags=[f"order:{order}"]
    )
    await receipt.submit(client, order, f"customer{order % 97}@example.com")
    if order % 5 == 0:
        suffix = "tiff" if order % 500 in (5, 10, 25) else "jpg"
        await tasks.resize_image.submit(client, f"uploads/{order}.{suffix}", [160, 640, 1280])


async def place_orders(client: Client) -> None:
    """Submit orders for ever, at a rate that rises and falls."""
    # `timeball dev --sample` runs this, and its user may stop nodes. No failed call may end it.
    with suppress(TimeballError):
        await client.update_queue("media", max_concurrency=4)
        await client.update_queue("mail", rate_limit=RateLimit(executions=20))
    first = int(time.time()) % 100_000 * 2_000  # new idempotency keys after a restart
    for order in itertools.count(first):
        with suppress(TimeballError):  # someone is draining a queue, or stopping a node
            await place_order(client, order)
        if order >= first + FIRST_ORDERS:
            rate = ORDERS_PER_S * (1 + 0.5 * math.sin(time.time() / 30))
            await asyncio.sleep(random.expovariate(rate))


async def run_reports(client: Client) -> None:
    """Start the sales report, a workflow that fans out and in, every half minute."""
    while True:
        regions = tasks.list_regions.step()
        totals = [
            tasks.total_sales.step(name).labelled(name).after(regions) for name in tasks.REGIONS
        ]
        report = tasks.publish_report.step([total.output for total in totals])
        with suppress(TimeballError):
            await Workflow(report, name="sales report").submit(client)
        await asyncio.sleep(30)


async def return_orders(client: Client) -> None:
    """Start a return, a durable task, every half minute. Every other one is left for the user."""
    for is_inspected in itertools.cycle((True, False)):
        job = None
        with suppress(TimeballError):
            job = await tasks.handle_return.submit(client, random.randrange(100_000))
        await asyncio.sleep(30)
        if job is not None and is_inspected:
            with suppress(TimeballError):
                await job.send_message("inspection", "as new")


async def main() -> None:
    """Run until every worker has stopped."""
    # The failures are intended, and are there to be found in the web UI.
    logging.basicConfig(level=logging.INFO, handlers=[logging.NullHandler()])
    everything = [value for value in vars(tasks).values() if isinstance(value, Task)]
    async with Client() as client:
        workers = [
            Worker(client, name=name, tasks=[each for each in everything if each.queue in queues])
            for name, queues in WORKERS.items()
        ]
        sources = (place_orders, run_reports, return_orders)
        producers = [asyncio.create_task(each(client)) for each in sources]
        try:
            # The workers handle the signal. Their jobs only sleep, so they need no grace period.
            await asyncio.gather(*(worker.run(grace_ms=0) for worker in workers))
        finally:
            for producer in producers:
                producer.cancel()
            await asyncio.wait(producers)


if __name__ == "__main__":
    asyncio.run(main())
