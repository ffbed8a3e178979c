"""Decides when the only waiting claim of a queue may be leased ahead.

A queue normally keeps one claim for jobs that are due at once. A worker with a single long-poll
loop has no second claim, so it would wait for a commit after every due time. Its claim is leased
ahead too, and recalled if a job that is due earlier turns up. A queue in which that has happened
keeps its last claim for a while, and so does one that has claims to spare.
"""

# Compiled with mypyc.

from __future__ import annotations

from collections import OrderedDict
from typing import Final

from timeball.cluster.dispatch.claims.waiters import Waiter

KEEP_LAST_MS: Final = 2_000


class LoneClaims:
    """The claims that were leased ahead as the last of their queue. Times are monotonic."""

    def __init__(self) -> None:
        self.bound: dict[str, Waiter] = {}
        self._kept_until_ms: OrderedDict[str, int] = OrderedDict()
        """Queues that keep their last claim, in the order in which that ends."""

    def allows(self, queue: str, now_ms: int) -> bool:
        """Whether the last claim of a queue may be leased ahead."""
        return queue not in self.bound and self._kept_until_ms.get(queue, now_ms) <= now_ms

    def keep_last(self, queue: str, now_ms: int) -> None:
        """Keep the last claim of a queue for `KEEP_LAST_MS`."""
        kept = self._kept_until_ms
        kept[queue] = now_ms + KEEP_LAST_MS
        kept.move_to_end(queue)
        while next(iter(kept.values())) <= now_ms:
            kept.popitem(last=False)

    def forget(self, waiter: Waiter) -> None:
        """A claim is answered, or waits again."""
        if self.bound and self.bound.get(waiter.request.queue) is waiter:
            del self.bound[waiter.request.queue]
