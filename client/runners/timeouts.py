"""Computes when a runner must stop an attempt so that its report still arrives in time.

The cluster ends an attempt at the job's `timeout_ms`, counted from the claim, and may then deliver
the execution to another worker at once. A runner therefore stops earlier, by the time it needs to
stop the attempt and report why. No two attempts overlap, and the report is accepted.
"""

from __future__ import annotations

from typing import NamedTuple

REPORT_MS = 1_000
"""Time reserved for the report; at most a tenth of the job's timeout."""
_PART = 5
"""At most 1/_PART of the job's timeout is reserved for stopping and reporting."""


class Timeouts(NamedTuple):
    """The attempt is stopped after `run_ms` (None: never) and killed `grace_ms` later."""

    run_ms: int | None
    grace_ms: int


def attempt_timeouts(timeout_ms: int, own_ms: int | None, grace_ms: int) -> Timeouts:
    """Compute the timeouts of one attempt.

    `timeout_ms` is the job's limit (0: none) and `own_ms` the runner's (None: none). `grace_ms` is
    the time between asking the attempt to stop and killing it.
    """
    if timeout_ms == 0:
        return Timeouts(own_ms, grace_ms)
    run_ms = timeout_ms - min(grace_ms + REPORT_MS, timeout_ms // _PART)
    if own_ms is not None:
        run_ms = min(own_ms, run_ms)
    over_ms = timeout_ms - min(REPORT_MS, timeout_ms // (2 * _PART))
    return Timeouts(run_ms, min(grace_ms, over_ms - run_ms))
