"""What requests put into the log: one operation at a time, awaited by the request that asks."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any, Final

from timeball.cluster.raft.commit import GroupCommit
from timeball.cluster.state.operations import BEGINNING, AnyOperation, encode_operation
from timeball.cluster.state.sizes import count_items

_HELD_BYTES: Final = 256
"""What an operation counts for beside its own bytes: the head of its entry, and who waits."""


class _Verdict:
    """The verdict on one operation, and the future that its request awaits.

    Who waits may go: what has come whole is written all the same. So a future that was cancelled
    does not count as told.
    """

    __slots__ = ("_began", "_proposals", "_told", "awaited")

    def __init__(self, proposals: Proposals, awaited: asyncio.Future[Any], began: float) -> None:
        self._proposals: Final = proposals
        self.awaited: Final = awaited
        self._began: Final = began
        self._told = False

    def done(self) -> bool:
        return self._told

    def set_result(self, result: object) -> None:
        self._told = True
        self._proposals.measure(self._began)
        if not self.awaited.done():
            self.awaited.set_result(result)

    def set_exception(self, exception: BaseException) -> None:
        self._told = True
        if not self.awaited.done():
            self.awaited.set_exception(exception)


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
        self._loop: asyncio.AbstractEventLoop | None = None
        """To ask which loop runs is a system call each time."""

    def propose(self, operation: AnyOperation) -> asyncio.Future[Any]:
        """Put one operation into the log; its verdict, or one of the errors of consensus."""
        if self._loop is None:
            self._loop = asyncio.get_running_loop()
        verdict = _Verdict(self, self._loop.create_future(), self._clock())
        # Now, while caches hold it; and what waits is one object instead of some for each item.
        encoded = encode_operation(operation)
        self._commit.submit(
            operation,
            verdict,
            weight=count_items(operation),
            size=len(encoded) + _HELD_BYTES,
            begins=isinstance(operation, BEGINNING),
            encoded=encoded,
        )
        return verdict.awaited

    def measure(self, began: float) -> None:
        """What was proposed then has its verdict now."""
        self._observe_ms((self._clock() - began) * 1000)
