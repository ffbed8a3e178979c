"""Logs that a worker is ready, and until then what it waits for.

Ready means that it has reached the cluster, which has applied or refused its declarations.
"""

import asyncio
import logging
import os

from timeball.client.api.connection import ConnectionSettings
from timeball.client.transport.outage import remedy
from timeball.client.worker.session import Session

log = logging.getLogger("timeball.worker")

MAX_CLAIM_DELAY_S = 2.0
"""Declarations go first, because a job may block the event loop or recycle the process."""
_FIRST_NOTICE_S = 2.0
_NOTICE_INTERVAL_S = 30.0


def why_not_ready(session: Session) -> str:
    """Return what a worker waits for from the cluster, or ""; from any thread."""
    pending = ", ".join(session.declarer.pending())
    return session.registration.problem or (pending and f"declaring its {pending}")


async def log_readiness(session: Session, name: str, cluster: ConnectionSettings) -> None:
    """Run until the worker is ready."""
    notice_s = _FIRST_NOTICE_S
    while True:
        try:
            async with asyncio.timeout(notice_s):
                await session.declarer.wait_until_settled()
                if session.registration.problem:
                    session.registration.repeat()  # it may be pausing after a failure
                await session.registration.connected.wait()
            break
        except TimeoutError:
            notice_s = _NOTICE_INTERVAL_S
            # The cluster responds, so the advice on its address below would mislead.
            if session.registration.connected.is_set():
                log.info("worker %s is not ready yet: %s", name, why_not_ready(session))
            else:
                log.warning(
                    "worker %s is waiting for the cluster at %s (%s); %s",
                    name,
                    ", ".join(cluster.urls),
                    why_not_ready(session),
                    remedy(may_be_dev=cluster.may_be_dev, is_default=cluster.is_default),
                )
    if not session.stopping:
        log.info("worker %s is ready (process %d)", name, os.getpid())
