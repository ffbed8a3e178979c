"""What a client does about a freeze: a time in which its process did not run.

Under `docker pause` or SIGSTOP the monotonic clock goes on, so all timers are overdue afterwards.
That says nothing about the node, which may have been frozen too, and then keeps its leases (see
`dispatch/leases/tracker.py`). So a client gives nothing up for a freeze before it has asked again:

    a request    loses only the attempt that the freeze has hit, and is retried
    a wait       repeats the poll that the freeze has hit; see `WaitLimit`
    a lease      is in doubt until the next heartbeat, or is released if its job has not started

The `timeout` of a job still counts a freeze, which may be its own C code holding the GIL.

A suspended machine needs no rule where its monotonic clock stands, as on Linux: none of these
limits reads the wall clock. Where that clock goes on, a suspension is a freeze.
"""

_MAX_LAG_MS = 500
"""A busy process may notice the end of a time limit this much later."""
_MAX_REPEATED_POLLS = 3


def frozen_ms(took_ms: int, limit_ms: int) -> int:
    """Return for how long a step with this limit was certainly frozen; 0 if it has kept it."""
    late_ms = took_ms - limit_ms
    return late_ms if late_ms > _MAX_LAG_MS else 0


def has_missed_heartbeat(unchecked_ms: int, lease_ms: int) -> bool:
    """Whether a worker was frozen. Otherwise it checks a lease three times in its duration."""
    return unchecked_ms > lease_ms // 2


class WaitLimit:
    """When a wait ends. A freeze may have begun at any time in a poll, so the poll does not count.

    After a few freezes only their certain part is excused, or a wait in an event loop that is
    blocked again and again would never end.
    """

    def __init__(self, by_ms: int) -> None:
        self.by_ms = by_ms
        self._freezes = 0

    def excuse(self, poll_ms: int, frozen_ms: int) -> None:
        """Note that a poll took `poll_ms`, of which `frozen_ms` are known to be a freeze."""
        if frozen_ms:
            self._freezes += 1
            self.by_ms += poll_ms if self._freezes <= _MAX_REPEATED_POLLS else frozen_ms
