"""A FastAPI application that enqueues a task and reports its result. Run `uvicorn app:app`."""

from fastapi import FastAPI, HTTPException, Response
from tasks import Order, Receipt, place_order

from timeball.client import InvalidRequest, NotFound, TaskFailed

app = FastAPI()


@app.post("/orders", status_code=202)
async def create_order(order: Order) -> dict[str, str]:
    """Respond as soon as the cluster has stored the job."""
    job = await place_order.aenqueue(order)  # to the cluster in TIMEBALL_URLS
    return {"id": job.execution_id}


@app.get("/orders/{order_id}")
async def get_order(order_id: str, response: Response) -> Receipt | None:
    """Wait up to five seconds for the receipt; 202 means that the order is still pending."""
    try:
        return await place_order.aget_result(order_id, wait_ms=5_000)
    except TimeoutError:
        response.status_code = 202
        return None
    except TaskFailed as failure:
        raise HTTPException(409, failure.message) from None
    except (NotFound, InvalidRequest):
        raise HTTPException(404, "no such order") from None
