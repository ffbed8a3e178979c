"""The readers that `job.stream` returns: a stream's items as a given type, from a position."""

import time
from collections.abc import AsyncGenerator, Callable, Coroutine, Generator
from contextlib import aclosing
from typing import Any

from timeball.client.api.blocking_waits import check_wait
from timeball.client.api.client import Client
from timeball.client.api.sync_client import SyncClient, run_sync
from timeball.client.definitions.times import Duration, duration_ms
from timeball.client.messages import STREAM_END, Discard, StreamEntry
from timeball.client.outbox.errors import RowPending
from timeball.client.runtime.running import watch_for_call, watching
from timeball.client.values.value_types import ValueType, decode_message

Locate = Callable[[], Coroutine[Any, Any, tuple[Client | SyncClient, str]]]
"""Returns the client that can read a job's streams, and the id of its execution.

Raises `RowPending` after a short wait if the job is still a row in an outbox.
"""


class _Reader[T]:
    def __init__(
        self,
        locate: Locate,
        name: str,
        kind: Any,
        after: str | None,
        follow: bool,
        wait_ms: Duration | None = None,
    ) -> None:
        self.position = after or ""
        self._locate = locate
        self._name = name
        self._type = ValueType(kind)
        self._follow = follow
        self._wait_ms = None if wait_ms is None else duration_ms(wait_ms, "wait_ms")

    async def _entries(self, blocking: bool = False) -> Any:
        began_s = time.monotonic()
        left_ms = self._wait_ms
        while True:
            try:
                client, execution_id = await self._locate()
                break
            except RowPending:
                if blocking:
                    # No client call has checked yet whether this thread may block.
                    check_wait(self._wait_ms)
                if self._wait_ms is not None:
                    left_ms = self._wait_ms - int((time.monotonic() - began_s) * 1_000)
                    if left_ms <= 0:
                        raise
        limit: dict[str, Any] = {} if left_ms is None else {"wait_ms": left_ms}
        return client.stream(
            execution_id, self._name, after=self.position, follow=self._follow, **limit
        )

    def _is_start(self, entry: StreamEntry) -> bool:
        """Return whether an entry only tells a reader that starts at the end where that is."""
        if is_start := self.position == STREAM_END:
            # A reader that resumes from "now" would miss the items in between.
            self.position = entry.position
        return is_start

    def _take(self, entry: StreamEntry) -> T | Discard:
        """The position passes a bad item too, so that a reader can go on after the error."""
        self.position = entry.position
        if entry.discard is not None:
            return entry.discard
        try:
            simple = type(entry.value) in self._type.simple_types
            item: T = entry.value if simple else decode_message(self._type, entry.value)
        except ValueError as error:
            message = f"an item of stream {self._name!r} is not of the given type ({error})"
            raise TypeError(message) from None
        return item


class SyncStreamReader[T](_Reader[T]):
    """Yields the items of a stream, and a `Discard` when some of them no longer count.

    Attributes:
        position: The place after what it has yielded. Pass it as `after` to go on from there.
    """

    def __iter__(self) -> Generator[T | Discard]:
        # The watch must not span a `yield`, or it would apply to the caller's own calls.
        with watching(watch_for_call(is_wait=True)):
            entries = run_sync(self._entries(blocking=True))
        try:
            yield from (self._take(entry) for entry in entries if not self._is_start(entry))
        finally:
            entries.close()


class StreamReader[T](_Reader[T]):
    """Like `SyncStreamReader`, for ``async for``."""

    async def __aiter__(self) -> AsyncGenerator[T | Discard]:
        async with aclosing(await self._entries()) as entries:
            async for entry in entries:
                if not self._is_start(entry):
                    yield self._take(entry)
