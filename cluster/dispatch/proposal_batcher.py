"""Batches the operations that dispatch proposes, and retries them until they are applied.

Expiries, starts, releases and timetable steps each name what they depend on (a token or a
timestamp), so proposing one twice is harmless.
"""

# Compiled with mypyc.

import asyncio
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from timeball.cluster.dispatch.interfaces import Context

BYTES_PER_ITEM: Final = 32
"""Log bytes per unit of weight. Larger items weigh more."""


def _one(_item: object) -> int:
    return 1


def _at_any_time() -> int:
    return 0


class ProposalBatcher[T]:
    """Items of one kind on their way into the log, at most one per record.

    - `build` turns a batch of items into one operation.
    - `wanted` says whether an item is still needed. Failed items are retried while it is.
    - `ended` is called for every batch that was built, whatever its outcome.
    - `settled` is called after that for a batch that was applied, with its results.
    - `as_of` returns the time at which the items were decided. The entry's log time will not be
      earlier.
    """

    def __init__(
        self,
        kind: str,
        context: Context,
        *,
        build: Callable[[Sequence[T]], object],
        wanted: Callable[[T], bool],
        settled: Callable[[Sequence[T], Sequence[object]], None] | None = None,
        ended: Callable[[Sequence[T]], None] | None = None,
        weigh: Callable[[T], int] = _one,
        as_of: Callable[[], int] = _at_any_time,
    ) -> None:
        self.kind = kind
        self.context = context
        self.build = build
        self.wanted = wanted
        self.settled = settled
        self.ended = ended
        self.weigh = weigh
        self.as_of = as_of
        self._items: deque[T] = deque()
        self._scheduled = False
        self._closed = False

    def put(self, item: T) -> None:
        """Propose the item together with all others of this loop iteration."""
        self._items.append(item)
        if not self._scheduled:
            self._scheduled = True
            self.context.timers.call_soon(self._flush)

    def close(self) -> None:
        """Forget everything; nothing is proposed any more."""
        self._closed = True
        self._items.clear()

    def _flush(self) -> None:
        self._scheduled = False
        while self._items:
            batch, weight = self._next_batch()
            if not batch:
                return
            verdict = self.context.commit.propose(
                self.build(batch),
                weight=weight,
                size=64 + BYTES_PER_ITEM * weight,
                as_of_ms=self.as_of(),
            )
            verdict.add_done_callback(partial(self._on_result, batch))

    def _next_batch(self) -> tuple[list[T], int]:
        batch: list[T] = []
        total = 0
        most = self.context.settings.items_per_operation
        while self._items:
            item = self._items[0]
            # The state may have changed since `put`, and `weigh` and `build` may need what is gone.
            if not self.wanted(item):
                self._items.popleft()
                continue
            weight = self.weigh(item)
            # An item that is heavier than the limit goes alone, or it would block all behind it.
            if batch and total + weight > most:
                break
            batch.append(self._items.popleft())
            total += weight
        return batch, total

    def _on_result(self, batch: list[T], verdict: asyncio.Future[object]) -> None:
        # This comes first, or asyncio would log the error of a closed batcher as never retrieved.
        error = verdict.exception()
        if self._closed:
            return
        if self.ended is not None:
            self.ended(batch)
        if error is None:
            if self.settled is not None:
                answers = verdict.result()
                assert isinstance(answers, list)
                assert len(answers) == len(batch), "one verdict for each item"
                self.settled(batch, answers)
            return
        context = self.context
        context.instruments.proposal_failed(self.kind, len(batch))
        # Any error is retried. If the leadership is lost, the owner closes this batcher.
        context.timers.call_later(context.settings.retry_ms, partial(self._retry, batch))

    def _retry(self, batch: list[T]) -> None:
        if self._closed:
            return
        for item in batch:
            if self.wanted(item):
                self.put(item)
