"""Checks that a peer's HTTP address leads to that peer, so that requests can be forwarded to it.

The peer has named its data directory's random id over the authenticated Raft connection. The same
id must come back from its address. A probe carries no API key, because the address may be anyone's.
"""

import asyncio
from collections.abc import Awaitable, Callable
from http import HTTPStatus
from typing import NamedTuple

from timeball.client.errors import Unavailable
from timeball.cluster.http.messages import Request, Response

Ask = Callable[[str, Request], Awaitable[Response]]

INSTANCE_PATH = "/v1/cluster/instance"
INTERVAL_S = 2.0
RETRY_S = 0.5
MAX_MISSES = 3
"""A node that is busy, or that is starting or stopping, may miss fewer probes in a row."""


def instance_text(incarnation: int) -> bytes:
    """Return the body that a node sends for `INSTANCE_PATH`."""
    return b"%x\n" % incarnation


class ProbeTarget(NamedTuple):
    """An address, and the id of the node that should be there."""

    url: str
    incarnation: int


class AddressProbe:
    """Checks one target until `stop`. At first it is neither `reached` nor has a `failure`."""

    def __init__(self, target: ProbeTarget, ask: Ask) -> None:
        self.target = target
        self.reached = False
        self.failure: str | None = None
        self.is_foreign = False
        """Whether something else responds at the address."""
        self._ask = ask
        self._task = asyncio.create_task(self._run())

    def stop(self) -> None:
        self._task.cancel()

    @property
    def error(self) -> BaseException | None:
        """What has ended the checks, if a bug has."""
        task = self._task
        return task.exception() if task.done() and not task.cancelled() else None

    async def _run(self) -> None:
        misses = 0
        while True:
            try:
                self.reached = await self._is_target()
                self.is_foreign = not self.reached
                misses = 0
                foreign = f"{self.target.url}: another node or program responds there"
                self.failure = foreign if self.is_foreign else None
            except Unavailable as error:
                # `is_foreign` stays as it is: only the right answer lets the address get API keys
                # again.
                if (misses := misses + 1) >= MAX_MISSES:
                    self.reached = False
                    self.failure = error.detail
            await asyncio.sleep(INTERVAL_S if self.reached and not misses else RETRY_S)

    async def _is_target(self) -> bool:
        url, incarnation = self.target
        response = await self._ask(url, Request("GET", INSTANCE_PATH))
        # The right node answers so when it is overloaded or stopping. It must not count as foreign.
        if response.status >= HTTPStatus.TOO_MANY_REQUESTS:
            raise Unavailable(f"{url}: the response has status {response.status}")
        return response.body == instance_text(incarnation)
