"""What requests put into the log: one operation at a time, awaited by the request that asks."""

# Compiled with mypyc.

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from timeball.cluster.raft.group_commit import GroupCommit
from timeball.cluster.runtime.promise import Promise
from timeball.cluster.state.model.sizes import count_items
from timeball.cluster.state.schema.operations import (
    BEGINNING,
    AnyOperation,
    encode_operation,
    unwrapped,
)

_HELD_BYTES: Final = 256
"""What an operation counts for beside its own bytes: the head of its entry, and who waits."""


class _Verdict(Promise[Any]):
    """The verdict on one operation. Who waits may go: what has come whole is still written."""

    __slots__ = ("_began", "_proposals")

    def __init__(self, proposals: Proposals, began: float) -> None:
        super().__init__()
        self._proposals: Final = proposals
        self._began: Final = began

    def set_result(self, result: Any) -> None:
        self._proposals.measure(self._began)
        super().set_result(result)


class Proposals:
    """The way of requests into the log of their node."""

    def __init__(
        self,
        commit: GroupCommit,
        clock: Callable[[], float],
        observe_ms: Callable[[float], None],
    ) -> None:
        """`observe_ms` is told how long each verdict took."""
        self._commit: Final = commit
        self._clock: Final = clock
        self._observe_ms: Final = observe_ms

    def propose(self, operation: AnyOperation) -> Promise[Any]:
        """Put one operation into the log; its verdict, or one of the errors of consensus."""
        verdict = _Verdict(self, self._clock())
        # Now, while caches hold it; and what waits is one object instead of some for each item.
        encoded = encode_operation(operation)
        self._commit.submit(
            operation,
            verdict,
            weight=count_items(operation),
            size=len(encoded) + _HELD_BYTES,
            is_new_work=isinstance(unwrapped(operation), BEGINNING),
            encoded=encoded,
        )
        return verdict

    def measure(self, began: float) -> None:
        """What was proposed then has its verdict now."""
        self._observe_ms((self._clock() - began) * 1000)
