"""The tasks of the FastAPI example. Run them with `timeball worker tasks`."""

import asyncio
from collections.abc import AsyncIterator
from contextvars import ContextVar

from database import Sale, sessions
from pydantic import BaseModel, Field
from sqlalchemy.ext.asyncio import AsyncSession

from timeball import App, NonRetryable, TaskRun, configure, current_execution, on_startup

PRICES = {"tea": 350, "coffee": 420}

configure(default="dir:data/jobs")  # unless TIMEBALL_URLS names another address
jobs = App("cafe", queue="orders")
job_session: ContextVar[AsyncSession] = ContextVar("job_session")


@on_startup
async def run_lifespan() -> AsyncIterator[None]:
    """Run each worker process inside the application's lifespan."""
    from app import app  # here, because that module imports this one

    async with app.router.lifespan_context(app):
        yield


@jobs.around_run
async def in_transaction(_run: TaskRun) -> AsyncIterator[None]:
    """Give each job its own session, and commit it if the task returns."""
    async with sessions.begin() as session:
        job_session.set(session)
        yield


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
    cents = PRICES[order.item] * order.quantity
    await job_session.get().merge(Sale(id=current_execution().idempotency_key, cents=cents))
    return Receipt(order=order, total_cents=cents)
