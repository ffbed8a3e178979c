"""How long a worker may keep a lease unstarted, so that limits and expiry apply to real starts.

Workers prefetch jobs with limits, because short jobs would otherwise each wait for a commit. A
window counts a lease up to a short time after its grant, and the worker releases one that has no
slot by then. The reported start moves a cost to its real time. A job that is leased ahead counts
from its due time. A hold or a pause recalls neither kind of lease, so its response waits until they
have started.
"""

# Compiled with mypyc.

from collections.abc import Callable
from typing import Final

from timeball.cluster.dispatch.leases.tracker import Lease
from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.model.expiry import NEVER_MS, expires_ms
from timeball.cluster.state.model.records import Execution
from timeball.cluster.state.model.start_window import MAX_DELIVERY_MS, delivery_ms
from timeball.cluster.state.schema.bounds import MAX_LOOKAHEAD_MS

MAX_UNSTARTED_MS: Final = MAX_LOOKAHEAD_MS + MAX_DELIVERY_MS
"""This long after its grant, a lease that uses a limit has started or will not start."""


def start_within_ms(state: StateMachine, queue: str, leases: list[Lease]) -> int | None:
    """Return how long the leases of a claim may wait for a slot; None if they use no limit."""
    configured = state.configured.get(queue)
    limits = state.limits
    rate = None if configured is None else configured.settings.rate_limit
    # Of a queue's limits, only the rate depends on when a job starts. Concurrency counts leases.
    within_ms = None if rate is None else delivery_ms(rate)
    limited = leases if limits.shares else ()  # without named limits, no lease has a share
    for lease in limited:
        if (share := limits.shares.get(lease.token)) is None:
            continue
        if share.acquired:
            return 0  # the share does not list the keys that it has paid for
        for limit, key in share.places:
            allowed_ms = delivery_ms(limits.rate(limit, key))
            within_ms = allowed_ms if within_ms is None else min(within_ms, allowed_ms)
    return within_ms


def expires_in_ms(leases: list[Lease], clock_ms: Callable[[], int]) -> tuple[int | None, ...]:
    """Return how long each lease of a claim may take to start; () if none has an expiry."""
    for lease in leases:
        if _start_before_ms(lease.execution) != NEVER_MS:
            now_ms = clock_ms()
            times = [_start_before_ms(one.execution) for one in leases]
            # These are durations, because the worker's clock may differ from the leader's.
            return tuple([None if at_ms == NEVER_MS else max(at_ms - now_ms, 0) for at_ms in times])
    return ()


def _start_before_ms(execution: Execution) -> int:
    # The expiry of a cancelled execution is the deadline of its clean-up, which heartbeats enforce.
    return NEVER_MS if execution.cancel_requested else expires_ms(execution)


def is_recalled(state: StateMachine, execution: Execution, now_ms: int) -> bool:
    """Return whether a lease that has not started is stopped by its expiry, a pause or a hold."""
    # A heartbeat's response tells the worker, and the worker then releases the lease.
    # `NEVER_MS` is lower than any real time.
    if NEVER_MS < _start_before_ms(execution) <= now_ms:
        return True
    return is_held_back(state, execution, now_ms)


def is_held_back(state: StateMachine, execution: Execution, now_ms: int) -> bool:
    """Return whether the queue, the tenant or a named limit of a lease is paused or on hold."""
    share = state.limits.shares.get(execution.token)
    if share is not None:
        for limit, key in share.places:
            usage = state.limits.usage(limit, key, now_ms)
            if usage.paused or usage.held_until_ms:
                return True
    return state.is_paused(execution.job.queue) or state.is_held_by_tenant(execution)
