"""The readers that `job.stream` returns: a stream's items as a given type, from a position."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable, Coroutine, Generator
from contextlib import aclosing
from typing import Any, Generic, TypeVar

from timeball.client.api.sync_client import run_sync
from timeball.client.messages import Discard, StreamEntry
from timeball.client.values.value_types import ValueType, decode_message

T = TypeVar("T")

Locate = Callable[[], Coroutine[Any, Any, tuple[Any, str]]]
"""Returns the client that can read a job's streams, and the id of its execution."""


class _Reader(Generic[T]):
    def __init__(
        self, locate: Locate, name: str, kind: Any, after: str | None, follow: bool
    ) -> None:
        self.position = after or ""
        self._locate = locate
        self._name = name
        self._type = ValueType(kind)
        self._follow = follow

    def _entries(self, client: Any, execution_id: str) -> Any:
        return client.stream(execution_id, self._name, after=self.position, follow=self._follow)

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


class SyncStreamReader(_Reader[T]):
    """Yields the items of a stream, and a `Discard` when some of them no longer count.

    Attributes:
        position: The place after what it has yielded. Pass it as `after` to go on from there.
    """

    def __iter__(self) -> Generator[T | Discard, None, None]:
        entries = self._entries(*run_sync(self._locate()))
        try:
            yield from map(self._take, entries)
        finally:
            entries.close()


class StreamReader(_Reader[T]):
    """Like `SyncStreamReader`, for ``async for``."""

    async def __aiter__(self) -> AsyncGenerator[T | Discard, None]:
        async with aclosing(self._entries(*await self._locate())) as entries:
            async for entry in entries:
                yield self._take(entry)
