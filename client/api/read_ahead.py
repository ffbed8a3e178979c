"""Lets a loop over the handles of one batch read many results in each request.

Only a success is read ahead: a dead job may be replayed, but a result can only be erased. So what
was read ahead is dropped as soon as the client sees a later state of the cluster, and otherwise
after `FRESH_MS`. It is then as current as the response of a follower.
"""

from functools import cached_property
from typing import NamedTuple

from timeball.client.api.client import Client
from timeball.client.errors import TimeballError
from timeball.client.messages import MAX_BATCH, ExecutionView, WaitTarget, is_reference
from timeball.client.runtime.running import calling_execution
from timeball.client.transport.injected import raise_if_injected

FRESH_MS = 50
_TIMEOUT_MS = 1_000
"""It is short, because the caller's own wait follows a check that has failed."""
_MAX_SKIPS = 64


class _Read(NamedTuple):
    """The successes that one check has found, and the client's clock and index after it."""

    views: dict[str, ExecutionView]
    at_ms: int = 0
    seen_index: int = 0


class ReadAhead:
    """The executions of one batch. A race between threads can only cost a request.

    Each check asks for twice as many as were used of the previous one, so little is read in vain.
    After a check that was of no use, more and more calls in a row go without one.
    """

    def __init__(self, client: Client, execution_ids: list[str]) -> None:
        self._client = client
        self._ids = execution_ids
        self._read = _Read({})
        self._used = 0
        self._last_place = len(execution_ids)
        self._misses = 0
        self._skips = 0
        self._is_checking = False

    async def take(self, execution_id: str) -> ExecutionView | None:
        """Return the execution if it is known to have succeeded. Otherwise the caller waits."""
        place = self._places.get(execution_id)
        # A task's reads go through its log, which a replay needs.
        if place is None or calling_execution() is not None:
            return None
        is_in_order = place > self._last_place
        self._last_place = place
        view = self._take_fresh(execution_id)
        # While a check is in flight, further callers are concurrent, and `SharedWaits` joins them.
        if view is None and is_in_order and not self._is_checking:
            view = await self._check_from(place)
        if view is not None and is_reference(view.result):
            return await self._client._load_result(view)
        return view

    @cached_property
    def _places(self) -> dict[str, int]:
        return {execution_id: place for place, execution_id in enumerate(self._ids)}

    def _take_fresh(self, execution_id: str) -> ExecutionView | None:
        views, at_ms, seen_index = self._read
        if execution_id not in views:
            return None
        client = self._client
        if client.seen_index != seen_index or client._policy.now_ms() - at_ms > FRESH_MS:
            self._read = _Read({})
            return None
        self._used += 1
        return views.pop(execution_id, None)  # no two callers may get the same mutable result

    async def _check_from(self, place: int) -> ExecutionView | None:
        client = self._client
        if self._skips > 0 or client._shared_waits() is None:
            self._skips -= 1
            return None
        ids = self._ids[place : place + min(2 * self._used + 2, MAX_BATCH)]
        self._is_checking = True
        try:
            targets = [WaitTarget(each) for each in ids]
            ready = (await client._check_waits(targets, min(_TIMEOUT_MS, client.timeout_ms))).ready
        except TimeballError as error:
            raise_if_injected(error)
            ready = []
        finally:
            self._is_checking = False
        views = {
            ids[each.index]: each.execution
            for each in ready
            if each.execution is not None and each.execution.state == "succeeded"
        }
        view = views.pop(ids[0], None)
        self._read = _Read(views, client._policy.now_ms(), client.seen_index)
        self._used = 0 if view is None else 1
        self._misses = 0 if views or view else self._misses + 1
        self._skips = min(self._misses, _MAX_SKIPS)
        return view
