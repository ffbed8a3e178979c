"""The shop's tasks. They only sleep, log and sometimes fail."""

import asyncio
import logging
import random
from datetime import timedelta

from timeball.client import (
    Cron,
    Every,
    NonRetryable,
    ReceiveTimeout,
    Retry,
    RetryLater,
    current_execution,
    task,
)

log = logging.getLogger("shop")

UNCLAIMED = timedelta(hours=1)
"""Jobs expire after this long, so that a queue that is left paused stays bounded."""


class CardDeclined(NonRetryable):
    """The bank refused the payment."""


async def _take(seconds: float) -> None:
    await asyncio.sleep(seconds * random.lognormvariate(0, 0.4))


@task(queue="mail", retry=Retry(max_attempts=4, initial_ms=2_000), expires_after_ms=UNCLAIMED)
async def send_receipt(order: int, to: str) -> dict[str, str]:
    """Send an order's receipt. The mail server sometimes drops the connection."""
    log.info("connecting to smtp.example.com for order %d", order)
    await _take(0.15)
    if random.random() < 0.05:
        raise ConnectionResetError("smtp.example.com closed the connection")
    return {"message_id": f"<{order}@shop.example.com>", "to": to}


@task(queue="payments", priority=8, expires_after_ms=UNCLAIMED)
async def charge_card(order: int, cents: int, card: str) -> dict[str, object]:
    """Charge a card. An expired one becomes a dead letter at once."""
    log.info("charging %d cents for order %d", cents, order)
    await _take(0.4)
    if card == "expired":
        log.warning("the gateway responded with 402")
        raise CardDeclined(f"the card of order {order} has expired")
    if random.random() < 0.03:
        raise RetryLater(after_ms=5_000, message="the gateway's rate limit is reached")
    return {"charge": f"ch_{order}", "cents": cents}


@task(queue="media", retry=Retry(max_attempts=3), timeout_ms=30_000, expires_after_ms=UNCLAIMED)
async def resize_image(path: str, widths: list[int]) -> list[str]:
    """Make thumbnails. A TIFF file fails every attempt."""
    log.info("downloading %s", path)
    await _take(0.3)
    # The KeyError for a TIFF file is intended: it gives the web UI a dead letter to show.
    decoder = {"jpg": "libjpeg", "png": "libpng"}[path.rpartition(".")[2]]
    for done, width in enumerate(widths, start=1):
        log.info("scaling to %d pixels with %s", width, decoder)
        await _take(0.4)
        current_execution().progress({"done": done, "total": len(widths)})
    return [f"{width}/{path}" for width in widths]


async def _print_label(order: int) -> str:
    log.info("printing the return label of order %d", order)
    await _take(0.5)
    return f"RET-{order}"


@task(queue="payments", expires_after_ms=UNCLAIMED)
async def refund(order: int) -> dict[str, str]:
    """Pay an order back."""
    await _take(2)
    return {"refund": f"re_{order}"}


@task(queue="payments", expires_after_ms=UNCLAIMED)
async def handle_return(order: int) -> dict[str, str]:
    """A durable task: wait for the parcel, and for the message `inspection` with a condition."""
    run = current_execution()
    # The task is replayed after its waits, and the checkpoint keeps it from printing again.
    label = await run.checkpoint("print label", _print_label, order)
    await run.sleep("parcel in transit", timedelta(seconds=20))
    try:
        condition = await run.receive("inspection", str, timeout_ms=timedelta(minutes=5))
    except ReceiveTimeout:
        condition = "not inspected"
    paid = await run.call("refund", refund.step(order))
    return {"label": label, "condition": condition, **paid}


@task(queue="reports", schedule=Every(timedelta(seconds=20), overlap="skip"))
async def rebuild_search_index() -> int:
    """Run for most of its interval, reporting progress."""
    for percent in range(0, 100, 5):
        current_execution().progress({"percent": percent})
        await _take(0.7)
    return 18_240


@task(queue="reports", schedule=Cron("*/15 * * * * *"), retry=Retry(max_attempts=2))
async def sync_inventory() -> dict[str, int]:
    """Fetch the stock levels from a warehouse that is often slow."""
    log.info("requesting https://warehouse.example.com/stock")
    await _take(1)
    if random.random() < 0.25:
        raise TimeoutError("warehouse.example.com did not respond in time")
    return {"changed": random.randrange(40)}


@task(queue="payments", schedule=Cron("*/5 * * * *"))
async def expire_carts() -> int:
    """Release the stock of abandoned carts."""
    await _take(0.5)
    return random.randrange(12)


@task(queue="reports", schedule=Cron("0 3 * * *", "Europe/Berlin"))
async def back_up_database() -> None:
    """Run every night."""
    await _take(20)


@task(queue="mail", schedule=Cron("0 9 * * MON-FRI", "America/New_York"))
async def send_digest() -> None:
    """Run on working days."""
    await _take(5)


@task(queue="reports", expires_after_ms=UNCLAIMED)
async def list_regions() -> list[str]:
    """Begin the sales report."""
    await _take(1)
    return REGIONS


@task(queue="reports", expires_after_ms=UNCLAIMED)
async def total_sales(region: str) -> int:
    """Add up the sales of one region."""
    log.info("adding up %s", region)
    await _take(4)
    return random.randrange(10_000, 90_000)


@task(queue="mail", expires_after_ms=UNCLAIMED)
async def publish_report(totals: list[int]) -> dict[str, object]:
    """End the sales report."""
    await _take(1)
    return {"url": "https://shop.example.com/reports/sales", "total": sum(totals)}


REGIONS = ["americas", "europe", "africa", "asia", "oceania"]
