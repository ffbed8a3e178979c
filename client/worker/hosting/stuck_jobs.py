"""Logs what the attention list has of a worker's queues. Nobody watches a directory's web UI."""

import asyncio
from contextlib import suppress

from timeball.client.api.client import Client
from timeball.client.errors import TimeballError
from timeball.client.messages import Finding
from timeball.client.worker.session import Session
from timeball.client.worker.shared import log

CHECK_S = 35.0
"""A little longer than the waits that the node takes for ordinary, so one check finds an old job.
Other programs that start with this one have their workers by then."""
_REST_FACTOR = 100
"""The node examines every schedule for a check. That may take about 1 % of its time."""
_FORGET_S = 3_600.0
"""A finding that comes back after this long is a new one."""


async def log_stuck_jobs(session: Session, client: Client) -> None:
    """Log each finding once, until cancelled."""
    clock = asyncio.get_running_loop().time
    seen_s: dict[object, float] = {}
    took_s = 0.0
    while True:
        await asyncio.sleep(max(CHECK_S, _REST_FACTOR * took_s))
        began_s = clock()
        with suppress(TimeballError):  # the worker logs an outage itself
            findings = (await client.findings()).findings
            took_s = clock() - began_s
            for finding in findings:
                # The texts are no part of the key, because their counts and durations change.
                key = finding.subject, finding.id, finding.cause, finding.stuck_in
                if key not in seen_s and _is_to_log(finding, session):
                    log.warning("%s: %s", finding.title, finding.detail)
                seen_s[key] = began_s
            seen_s = {key: at_s for key, at_s in seen_s.items() if began_s - at_s < _FORGET_S}


def _is_to_log(finding: Finding, session: Session) -> bool:
    if session.stopping or session.fetchers.keys().isdisjoint(finding.stuck_in):
        return False
    # A handler that has outlasted its timeout has been logged, with its stack and the same remedy.
    logged = [lease.delivery.job_id for lease in session.stopping_handlers.stuck()]
    return finding.subject != "schedules" or finding.id not in logged
