"""Client methods that read, change, pause and hold named limits and their keys."""

from collections.abc import AsyncIterator
from datetime import datetime, timedelta
from typing import Any

from msgspec import UNSET, UnsetType

from timeball.client import messages
from timeball.client.api import facts
from timeball.client.api.base import BaseClient, log_warnings, segment
from timeball.client.definitions.named_limits import AnyLimit, name_and_key
from timeball.client.definitions.times import duration_ms
from timeball.client.messages import Consistency, LimitList, LimitView, RateLimit
from timeball.client.messages.durations import refuse_number
from timeball.client.transport.encoding import encode_request
from timeball.client.transport.flow import HttpCall, Repeat


class LimitCalls(BaseClient):
    """The methods of `Client` for named limits.

    Each takes a name or a `Limit`. It acts on one key if it is given `key` or ``limit.key(…)``, and
    otherwise on the whole limit.
    """

    @facts.reads()
    async def limits(
        self, *, page_size: int = 100, consistency: Consistency = "applied", min_index: int = 0
    ) -> AsyncIterator[LimitView]:
        """Iterate over the named limits by name, including undeclared ones that jobs wait for."""
        query = {"limit": page_size}
        async for page in self._pages("/v1/limits", LimitList, query, consistency, min_index):
            for each in page.limits:
                yield each

    @facts.reads()
    async def limit(
        self,
        limit: AnyLimit,
        *,
        key: object = UNSET,
        consistency: Consistency = "applied",
        min_index: int = 0,
    ) -> LimitView:
        """Return the allowance and the use of a limit, or of one key. Raises `NotFound`."""
        name, text = name_and_key(limit, key)
        fresh = self._freshness(consistency, min_index)
        return await self._get(_path(name), LimitView, key=text, **fresh)

    @facts.reads()
    async def limit_keys(
        self,
        limit: AnyLimit,
        *,
        overridden: bool = False,
        page_size: int = 100,
        consistency: Consistency = "applied",
        min_index: int = 0,
    ) -> AsyncIterator[LimitView]:
        """Iterate over the `page_size` busiest keys: by waiting jobs, running jobs and used rate.

        With `overridden`, iterate instead over all keys that are paused or have their own values.
        """
        path = f"{_path(name_and_key(limit)[0])}/keys"
        query: dict[str, Any] = {"limit": page_size, "overridden": bool(overridden) or None}
        async for page in self._pages(path, LimitList, query, consistency, min_index):
            for each in page.limits:
                yield each

    # A durable task's stored log of its changes depends on `takes`, so that must not change.
    @facts.changes(takes="limit")
    async def set_limit(
        self,
        limit: AnyLimit,
        *,
        key: object = UNSET,
        max_concurrency: int | UnsetType | None = UNSET,
        rate_limit: RateLimit | UnsetType | None = UNSET,
    ) -> LimitView:
        """Give one key its own allowance, such as a customer's plan. Deploys keep it.

        Without a key, change the allowance of all other keys, or create the limit. An omitted
        value is kept, and None means unlimited.

        Raises:
            NotFound: A key was given, and the limit does not exist.
            Overloaded: The cluster has too many limits, or no memory for the key.
        """
        return await self._update_limit(
            limit, key, max_concurrency=max_concurrency, rate_limit=rate_limit
        )

    @facts.changes(takes="limit")
    async def clear_limit(self, limit: AnyLimit, *, key: object = UNSET) -> LimitView:
        """Undo `set_limit`: a key follows its limit again, and a limit its declaration."""
        return await self._update_limit(limit, key, reset=True)

    @facts.changes(takes="limit")
    async def pause_limit(self, limit: AnyLimit, *, key: object = UNSET) -> LimitView:
        """Start nothing that uses the limit or the key, until `resume_limit`."""
        return await self._update_limit(limit, key, paused=True)

    @facts.changes(takes="limit")
    async def resume_limit(self, limit: AnyLimit, *, key: object = UNSET) -> LimitView:
        """End a pause and a hold. Those of the whole limit and of each key are separate."""
        return await self._update_limit(limit, key, paused=False)

    @facts.changes(takes="limit")
    async def hold_limit(
        self, limit: AnyLimit, until: timedelta | datetime, *, key: object = UNSET
    ) -> LimitView:
        """Start nothing that uses the limit or the key for a duration, or until a datetime.

        It never shortens an earlier hold, and lasts at most 31 days. Raises `NotFound`.
        """
        name, text = name_and_key(limit, key)
        when: dict[str, Any] = {"until": until}
        if not isinstance(until, datetime):
            refuse_number(until, "hold_limit")
            # The cluster adds the delay to its own clock. It rejects a negative one, which a
            # computed wait may be.
            when = {"delay_ms": max(duration_ms(until, "until"), 0)}
        body = encode_request(messages.LimitHold(key=text, **when))
        # A hold never shortens another, so a repeat can do no more than end a little later.
        path = f"{_path(name)}/hold"
        return await self._call(HttpCall("POST", path, LimitView, body, repeat=Repeat.ALWAYS_SAFE))

    @facts.changes(takes="limit")
    async def delete_limit(self, name: str) -> LimitView:
        """Delete a limit with all that was set for its keys. Jobs that still name it wait."""
        return await self._call(HttpCall("DELETE", _path(name), LimitView))

    async def _update_limit(self, limit: AnyLimit, key: object, **fields: Any) -> LimitView:
        name, text = name_and_key(limit, key)
        body = encode_request(messages.LimitUpdate(key=text, **fields))
        view: LimitView = await self._call(HttpCall("PATCH", _path(name), LimitView, body))
        log_warnings(list(view.warnings))
        return view


def _path(name: str) -> str:
    return f"/v1/limits/{segment(name)}"
