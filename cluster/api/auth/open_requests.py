"""Ends long polls whose API key has been revoked, has expired or can no longer be verified."""

from __future__ import annotations

import asyncio
from typing import Protocol

from timeball.client.errors import TimeballError
from timeball.cluster.api.auth.principal import Principal

CHECK_INTERVAL_S = 0.25
"""How soon a waiting request ends. It gets no data meanwhile: keys are also checked on delivery."""


class OpenRequest(Protocol):
    """A request that has not been responded to yet."""

    def interrupt(self, error: TimeballError) -> None:
        """Respond with `error` now, if this is a long poll."""


class OpenRequests:
    """The authenticated requests in progress, by principal."""

    def __init__(self) -> None:
        self._requests: dict[Principal, set[OpenRequest]] = {}
        self._timer: asyncio.TimerHandle | None = None

    def add(self, principal: Principal, request: OpenRequest) -> None:
        """Watch a request until it is removed."""
        self._requests.setdefault(principal, set()).add(request)
        if self._timer is None:
            self._schedule()

    def remove(self, principal: Principal, request: OpenRequest) -> None:
        """Stop watching a request."""
        requests = self._requests[principal]
        requests.remove(request)
        if not requests:
            del self._requests[principal]

    def _schedule(self) -> None:
        self._timer = asyncio.get_running_loop().call_later(CHECK_INTERVAL_S, self._check)

    def _check(self) -> None:
        self._timer = None
        if self._requests:
            self._schedule()
        for principal, requests in list(self._requests.items()):
            try:
                principal.revalidate()
            except TimeballError as error:
                for request in list(requests):
                    request.interrupt(error)
