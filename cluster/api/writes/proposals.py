"""Submits requests' operations to group commit and measures their commit latency."""

# Compiled with mypyc.

from collections.abc import Callable
from typing import Any, Final

from timeball.cluster.raft.group_commit import GroupCommit
from timeball.cluster.runtime.inline_future import InlineFuture
from timeball.cluster.state.schema.operations import AnyOperation, encode_operation

_OVERHEAD_BYTES: Final = 256
"""Memory that a queued operation takes besides its bytes: the entry header and the waiter."""


class _Proposal(InlineFuture[Any]):
    """The result of one operation, which is written even if its waiter disconnects."""

    def __init__(self, proposals: Proposals, started: float) -> None:
        super().__init__()
        self._proposals: Final = proposals
        self._started: Final = started

    def set_result(self, result: Any) -> None:
        self._proposals.measure(self._started)
        super().set_result(result)


class Proposals:
    """The path from request handlers into the log."""

    def __init__(
        self,
        commit: GroupCommit,
        clock: Callable[[], float],
        observe_ms: Callable[[float], None],
    ) -> None:
        """`observe_ms` is called with the commit latency of each operation."""
        self._commit: Final = commit
        self._clock: Final = clock
        self._observe_ms: Final = observe_ms

    def propose(self, operation: AnyOperation) -> InlineFuture[Any]:
        """Submit one operation. The future holds its result or a consensus error."""
        proposal = _Proposal(self, self._clock())
        # Encode now, while it is in the CPU cache; then one object waits, not several per item.
        encoded = encode_operation(operation)
        self._commit.submit(
            operation,
            proposal,
            # Group commit bounds an entry by its items as well as its bytes.
            weight=operation.item_count(),
            size=len(encoded) + _OVERHEAD_BYTES,
            # Under load, operations on existing work go first.
            is_new_work=operation.is_new_work(),
            encoded=encoded,
        )
        return proposal

    def measure(self, started: float) -> None:
        """Record the latency of an operation that was proposed at `started` and is now applied."""
        self._observe_ms((self._clock() - started) * 1000)
