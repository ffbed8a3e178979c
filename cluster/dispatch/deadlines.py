"""Proposes the cancellation of executions whose deadlines have passed, whatever they are doing.

It reads the state's index, so a new leader has nothing to rebuild. One batch is in flight at a
time, because its executions stay in the index until it is applied.
"""

from collections.abc import Callable, Sequence
from itertools import chain, islice

from timeball.cluster.dispatch.interfaces import Context
from timeball.cluster.dispatch.proposal_batcher import ProposalBatcher
from timeball.cluster.state.model.records import Execution
from timeball.cluster.state.schema.operations import CancelOverdue

_SPAN_MS = 10_000
"""The deadlines of one batch are this close together, so that a backlog is not sorted whole."""


class DeadlineTimer:
    """The deadlines of all executions, on the due-time clock."""

    def __init__(self, context: Context, wake: Callable[[], None]) -> None:
        """`wake` asks for a call of `advance`."""
        self._index = context.state.deadlines.by_time
        self._batch_size = context.settings.items_per_operation
        self._wake = wake
        self._in_flight = False
        self._decided_ms = 0
        # A whole list is one item, so the operation has one result. Retrying all of it is safe,
        # because the state cancels only what is overdue.
        self._batches: ProposalBatcher[list[Execution]] = ProposalBatcher(
            "deadline", context,
            build=lambda batches: CancelOverdue([(x.job.id, x.nominal_ms) for x in batches[0]]),
            wanted=lambda _: True, weigh=len, settled=self._settled, as_of=lambda: self._decided_ms,
        )  # fmt: skip

    def advance(self, now_ms: int) -> None:
        """Propose the next batch, if one is due."""
        if (next_ms := self.next_ms()) is not None and next_ms <= now_ms:
            until_ms = min(now_ms, next_ms + _SPAN_MS)
            overdue = chain.from_iterable(bucket for _, bucket in self._index.upto(until_ms))
            self._in_flight = True
            # The state judges deadlines by log time. An entry with an earlier one would cancel
            # nothing, and the batch would be proposed again.
            self._decided_ms = now_ms
            self._batches.put(list(islice(overdue, self._batch_size)))

    def next_ms(self) -> int | None:
        """When to call `advance` next."""
        return None if self._in_flight else self._index.first()

    def close(self) -> None:
        """Stop at the end of the term."""
        self._batches.close()

    def _settled(self, _batches: Sequence[list[Execution]], _results: Sequence[object]) -> None:
        self._in_flight = False
        self._wake()
