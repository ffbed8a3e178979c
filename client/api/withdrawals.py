"""Withdraws the claims of `Client.claim` whose caller has stopped waiting.

Closing the connection is not enough: the node may have written its response already, and a proxy
may keep the claim open. Each job that it then gets would lose an attempt without having run.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from typing import Any, TypeVar

from timeball.client.errors import TimeballError
from timeball.client.transport.scopes import PerLoop, current_loop

log = logging.getLogger("timeball.client")

T = TypeVar("T")
Withdraw = Callable[[], Awaitable[Any]]

WITHDRAW_MS = 2_000
"""How long a client tries to withdraw a claim. That outlasts a failover."""
_CANCEL_WAIT_S = 0.1
"""How long a withdrawal delays a cancellation. After that it continues in the background."""


class OwnClaims:
    """The claims whose request id only the client knows, so that nobody else can withdraw them."""

    def __init__(self) -> None:
        self._open: set[Withdraw] = set()
        self._withdrawals: PerLoop[set[asyncio.Task[None]]] = PerLoop(set)

    async def in_loop(self, claiming: Awaitable[T], withdraw: Withdraw) -> T:
        """Return the response to a claim, or withdraw the claim if this is cancelled."""
        self._open.add(withdraw)
        try:
            return await claiming
        except asyncio.CancelledError:
            # A task of its own survives a second cancellation, as from a scope of anyio.
            task = asyncio.create_task(_try_to(withdraw))
            withdrawals = self._withdrawals.get()
            withdrawals.add(task)
            task.add_done_callback(withdrawals.discard)
            await asyncio.wait([task], timeout=_CANCEL_WAIT_S)
            raise
        finally:
            self._open.discard(withdraw)

    async def blocking(self, claiming: Awaitable[T], withdraw: Withdraw) -> T:
        """Like `in_loop`, for a `SyncClient` that Ctrl-C or a signal handler's exit interrupts."""
        try:
            return await claiming
        except (KeyboardInterrupt, SystemExit):
            await _try_to(withdraw)
            raise

    async def finish(self) -> None:
        """Wait for this event loop's withdrawals, before the client closes."""
        if current_loop() is None:
            return
        if self._open:
            await asyncio.sleep(0)  # a claim that was just cancelled starts its withdrawal
        if withdrawals := self._withdrawals.get():
            await asyncio.wait(withdrawals)


async def _try_to(withdraw: Withdraw) -> None:
    try:
        await withdraw()
    except TimeballError as error:
        log.info("could not withdraw a claim; its leases, if any, expire: %s", error)
