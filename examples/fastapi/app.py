"""A FastAPI application that starts a job, shows it, and cancels it. Run `uvicorn app:app`."""

from datetime import timedelta
from typing import Annotated, Any

from database import Sale, lifespan, sessions
from fastapi import Depends, FastAPI, Header, HTTPException, Request
from fastapi.responses import JSONResponse
from sqlalchemy import func, select
from tasks import Order, prepare

from timeball import NotFound, TaskFailed, configure
from timeball.client import OutcomeUnknown, Unavailable

configure(failover_wait=timedelta(seconds=3))  # an outage of the cluster must not block the site
app = FastAPI(lifespan=lifespan)

User = Annotated[str, Header()]
"""Stands in for your authentication: the header `User` is simply believed."""

owners: dict[str, str] = {}
"""The user of each job id. A real application keeps this in its database."""


def owned_id(order_id: str, user: User) -> str:
    """Return the id from the URL if it is this user's. Ids can be guessed."""
    if owners.get(order_id) != user:
        raise HTTPException(404, "no such order")
    return order_id


OwnedId = Annotated[str, Depends(owned_id)]


@app.exception_handler(NotFound)
def job_not_found(_request: Request, _error: NotFound) -> JSONResponse:
    """Respond for a job that has left the cluster's history, or belongs to another task."""
    return JSONResponse({"detail": "no such order"}, 404)


@app.exception_handler(Unavailable)
@app.exception_handler(OutcomeUnknown)
def cluster_is_down(_request: Request, _error: Exception) -> JSONResponse:
    """Respond for the views that need the cluster. The others keep working."""
    return JSONResponse({"detail": "please try again later"}, 503)


@app.get("/sales")
async def get_sales() -> dict[str, int]:
    """Show the total that the jobs have recorded."""
    async with sessions() as session:
        return {"cents": await session.scalar(select(func.sum(Sale.cents))) or 0}


@app.post("/orders", status_code=202)
async def create_order(order: Order, user: User) -> dict[str, str]:
    """Respond as soon as the cluster in TIMEBALL_URLS has stored the job."""
    job = await prepare.aenqueue(order)
    owners[job.id] = user
    return {"id": job.id}


@app.get("/orders/{order_id}")
async def get_order(job_id: OwnedId) -> dict[str, Any]:
    """Show the state and the progress, and the receipt or the error once there is one."""
    job = await prepare.ajob(job_id)
    state = await job.state()
    shown = {"state": state, "progress": await job.progress()}
    if state in ("succeeded", "dead"):
        try:
            shown["receipt"] = await job.result()
        except TaskFailed as failure:
            shown["error"] = failure.message
    return shown


@app.delete("/orders/{order_id}", status_code=202)
async def cancel_order(job_id: OwnedId) -> None:
    """Cancel the order. If it is running, its task stops a moment later."""
    job = await prepare.ajob(job_id)
    if not await job.cancel():
        raise HTTPException(409, "the order has already ended")
