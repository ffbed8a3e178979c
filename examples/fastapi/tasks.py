"""The tasks of the FastAPI example. Run them with `timeball worker tasks`."""

from pydantic import BaseModel, Field

from timeball.client import NonRetryable, task

PRICES = {"tea": 350, "coffee": 420}


class Order(BaseModel):
    """The body of the request, and the argument of the task."""

    item: str
    quantity: int = Field(gt=0)


class Receipt(BaseModel):
    """The result of the task."""

    order: Order
    total_cents: int


@task(queue="orders")
async def place_order(order: Order) -> Receipt:
    """Charge for an order."""
    if order.item not in PRICES:
        raise NonRetryable(f"we do not sell {order.item}")
    return Receipt(order=order, total_cents=PRICES[order.item] * order.quantity)
