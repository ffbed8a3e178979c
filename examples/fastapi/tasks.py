"""The tasks of the FastAPI example. Run them with `timeball worker tasks`."""

import asyncio

from pydantic import BaseModel, Field

from timeball import App, NonRetryable, current_execution

PRICES = {"tea": 350, "coffee": 420}

jobs = App("cafe", queue="orders")


class Order(BaseModel):
    """The body of the request, and the argument of the task."""

    item: str
    quantity: int = Field(gt=0, le=100)


class Receipt(BaseModel):
    """The result of the task."""

    order: Order
    total_cents: int


@jobs.task
async def prepare(order: Order) -> Receipt:
    """Make the cups one by one. Cancelling the job interrupts it at the `await`."""
    if order.item not in PRICES:
        raise NonRetryable(f"we do not sell {order.item}")
    for done in range(1, order.quantity + 1):
        await asyncio.sleep(0.5)
        current_execution().progress({"done": done, "total": order.quantity})
    return Receipt(order=order, total_cents=PRICES[order.item] * order.quantity)
