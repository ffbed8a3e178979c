"""Sends reports without their output to a server that is too old to accept it."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Generic, TypeVar

from msgspec.structs import replace

from timeball.client.errors import InvalidRequest
from timeball.client.messages import Failure, Report, Success

RETRY_S = 10.0
"""How long output is left out after a server has rejected it."""

Outcome = TypeVar("Outcome", Success, Failure)


class OutputFallback(Generic[Outcome]):
    """Wraps `Client.complete` or `Client.fail`. Servers before release 0.4.0 reject `output`."""

    def __init__(self, send: Callable[[Sequence[Outcome]], Awaitable[list[Report]]]) -> None:
        self._send: Callable[[Sequence[Outcome]], Awaitable[list[Report]]] = send
        self._clock = asyncio.get_running_loop().time
        self._omit_until_s = self._clock()

    async def __call__(self, items: Sequence[Outcome]) -> list[Report]:
        """Send a batch of reports."""
        if self._clock() >= self._omit_until_s:
            try:
                return await self._send(items)
            except InvalidRequest as error:
                if not any(one.field.endswith(".output") for one in error.errors):
                    raise
            self._omit_until_s = self._clock() + RETRY_S
        return await self._send([replace(item, output="") for item in items])
