"""Stops a worker when its queues are empty, for `timeball worker --until-empty`.

A queue is not empty while any worker runs one of its jobs, because that job may create more or be
delivered again. So the processes of a supervisor need not coordinate: they stop together.
"""

from __future__ import annotations

import asyncio

from timeball.client.api.client import Client
from timeball.client.errors import OutcomeUnknown, Overloaded, TimeballError, Unavailable
from timeball.client.worker.session import Session
from timeball.client.worker.shared import log

CHECK_S = 0.5
EMPTY_CHECKS = 3
"""In a row. The next step of a workflow, or an outbox's row, becomes a job a moment later."""


async def stop_when_empty(session: Session, client: Client, worker: str) -> None:
    """Request the stop. An outage delays it, and any other error stops the worker with it."""
    empty_checks, finished = 0, 0
    while empty_checks < EMPTY_CHECKS:
        await asyncio.sleep(CHECK_S)
        try:
            is_empty = await _are_empty(session, client, worker)
        except (Unavailable, OutcomeUnknown, Overloaded):
            is_empty = False
        except TimeballError as error:
            log.error("cannot check for empty queues, which needs release 0.15: %s", error)
            session.error = session.error or error
            break
        before, finished = finished, sum(one.slots.finished for one in session.fetchers.values())
        is_idle = finished == before and not session.held()
        empty_checks = empty_checks + 1 if is_empty and is_idle else 0
    else:
        log.info("worker %s stops, because its queues are empty", worker)
    session.request_stop(session.grace_ms)


async def _are_empty(session: Session, client: Client, worker: str) -> bool:
    if session.held():
        return False
    for queue in session.fetchers:
        if not (await client.queue_slots(queue, worker=worker)).is_empty:
            return False
    return True
