"""The cluster-wide rate limit on catch-up runs, which prevents a flood after a long outage.

It is a token bucket that refills with log time, stored as one number: the time at which it will be
full again (the generic cell rate algorithm of ITU-T I.371, in its virtual scheduling form).
"""

# Compiled with mypyc.

from __future__ import annotations

from typing import Final

from timeball.cluster.state.store import Store

BURST_S: Final = 10
"""The bucket holds this many seconds' worth of runs."""


def available(store: Store, now_ms: int) -> int:
    """Return how many catch-up runs are allowed now. A rate of 0 means no limit."""
    rate = store.settings.catch_up_per_s
    if not rate:
        return store.settings.max_pending
    owed_us = max(store.catch_up_us - now_ms * 1_000, 0)
    return max(BURST_S * rate - -(-owed_us * rate // 1_000_000), 0)


def spend(store: Store, runs: int) -> None:
    """Charge the budget for `runs` catch-up runs."""
    rate = store.settings.catch_up_per_s
    if rate and runs:
        now_us = store.log_time_ms * 1_000
        store.catch_up_us = max(store.catch_up_us, now_us) + -(-runs * 1_000_000 // rate)
