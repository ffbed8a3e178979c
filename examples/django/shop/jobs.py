"""The shop's `App`: the defaults, middleware and hooks that all its tasks share."""

import logging
import time
from datetime import timedelta

from shop.models import OrderEvent
from shop.request_ids import request_id
from timeball import App, Retry, TaskRun
from timeball.client import ExecutionContext, OutgoingJob
from timeball.client.middleware import Handle

log = logging.getLogger(__name__)

SLOW_S = 5.0


async def warn_if_slow(context: ExecutionContext, call_next: Handle) -> object:
    """Middleware that logs each attempt which takes longer than `SLOW_S`."""
    began = time.monotonic()
    try:
        return await call_next(context)
    finally:
        if (took_s := time.monotonic() - began) > SLOW_S:
            log.warning("execution %s took %.1f s", context.execution_id, took_s)


app = App(
    "shop",
    queue="shop",
    retry=Retry(max_attempts=4),
    timeout=timedelta(minutes=1),
    middleware=[warn_if_slow],
)


@app.before_enqueue
def send_request_id(job: OutgoingJob) -> None:
    """Store the id in the job. The steps and follow-ups of that job inherit it."""
    job.headers.setdefault("request_id", request_id.get())


@app.before_run
def restore_request_id(run: TaskRun) -> None:
    """Give the task's logs the id of the request that caused it."""
    request_id.set(run.headers.get("request_id", ""))


@app.after_run
def record_order_event(run: TaskRun) -> None:
    """Keep the history of each order. A plain hook can use the ORM, also around an async task."""
    if "order_id" in run.arguments:
        OrderEvent.objects.create(
            order_id=run.arguments["order_id"],
            task=run.task.name,
            outcome="ok" if run.error is None else type(run.error).__name__,
            request_id=run.headers.get("request_id", ""),
        )
