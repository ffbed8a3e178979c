"""Bounds how long a node honours an API key that has been revoked or has expired.

A node that is cut off, far behind or just restarted does not know of recent revocations. So it
honours replicated keys only for a limited time after a strong read last confirmed its state. While
keys are in use, that read is repeated in the background and no request waits for it.
"""

# Compiled with mypyc.

import asyncio
import math
from functools import partial
from typing import Final, Protocol

from timeball.client.errors import TimeballError, Unavailable
from timeball.cluster.api.auth.permissions import Principal
from timeball.cluster.api.errors.problems import ELECTION_MS
from timeball.cluster.raft.errors import ConsensusError
from timeball.cluster.raft.interface import Replica
from timeball.cluster.runtime.idle import IdlePacer
from timeball.cluster.runtime.timers import Handle

MAX_AGE_S: Final = 10.0
"""The longest time for which any node can still honour a key after its revocation."""
REFRESH_AGE_S: Final = 2.0

CHECK_INTERVAL_S = 0.25
"""How soon a waiting request ends. It gets no data meanwhile: keys are also checked on delivery."""


class KeyFreshness:
    """When this node's state was last known to be current. At most one read is in flight."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._confirmed_s = -math.inf
        self._reading: asyncio.Future[bool] | None = None
        """Whether the read in flight has succeeded."""

    def is_fresh(self) -> bool:
        """Return whether replicated keys may be honoured now, and keep it that way if possible."""
        age_s = asyncio.get_running_loop().time() - self._confirmed_s
        # Beyond `MAX_AGE_S` a new request calls `confirm`, which starts its own read.
        if REFRESH_AGE_S < age_s <= MAX_AGE_S:
            self._read()
        return age_s <= MAX_AGE_S

    async def confirm(self) -> None:
        """Wait until the state has every write that was acknowledged before this call.

        Callers share reads, so a flood of wrong keys cannot crowd out other strong reads. Raises
        Unavailable.
        """
        if self._reading is not None:  # it began before this call, and may miss a write
            await asyncio.shield(self._reading)
        # The shield keeps a client that disconnects from cancelling the read that others share.
        if not await asyncio.shield(self._read()):
            raise cannot_verify(self._replica.obstacle)

    def _read(self) -> asyncio.Future[bool]:
        if self._reading is not None:
            return self._reading
        loop = asyncio.get_running_loop()
        started_s = loop.time()
        outcome: asyncio.Future[bool] = loop.create_future()
        try:
            read = asyncio.ensure_future(self._replica.read(0, strong=True))
        except ConsensusError:
            outcome.set_result(False)
        else:
            self._reading = outcome
            read.add_done_callback(partial(self._finished, outcome, started_s))
        return outcome

    def _finished(
        self, outcome: asyncio.Future[bool], started_s: float, read: asyncio.Future[None]
    ) -> None:
        self._reading = None
        succeeded = not read.cancelled() and read.exception() is None
        if succeeded:
            # A read covers only the writes before its start. A key may have been revoked since.
            self._confirmed_s = started_s
        outcome.set_result(succeeded)


def cannot_verify(obstacle: str | None = None) -> Unavailable:
    """Return the error for a key that this node can neither accept nor reject."""
    reason = obstacle or "it is behind or cannot reach a majority of the nodes"
    return Unavailable(
        f"this node cannot verify the API key, because {reason}: retry, or use a key from the"
        " configuration file",
        retry_after_ms=ELECTION_MS,
    )


class OpenRequest(Protocol):
    """A request that has not been responded to yet."""

    def interrupt(self, error: TimeballError) -> None:
        """Respond with `error` now, if this is a long poll."""


class OpenRequests:
    """The authenticated requests in progress. Ends long polls whose key is no longer honoured."""

    def __init__(self) -> None:
        self._requests: dict[Principal, set[OpenRequest]] = {}
        self._timer: Handle | None = None
        self.pacer = IdlePacer()
        """A node replaces it with its own."""

    def add(self, principal: Principal, request: OpenRequest) -> None:
        """Watch a request until it is removed."""
        requests = self._requests.get(principal)
        if requests is None:
            requests = set()
            self._requests[principal] = requests
        requests.add(request)
        if self._timer is None:
            self._schedule()

    def remove(self, principal: Principal, request: OpenRequest) -> None:
        requests = self._requests[principal]
        requests.remove(request)
        if not requests:
            del self._requests[principal]

    def _schedule(self) -> None:
        self._timer = self.pacer.call_later(CHECK_INTERVAL_S, self._check)

    def _check(self) -> None:
        self._timer = None
        if self._requests:
            self._schedule()
        for principal, requests in list(self._requests.items()):
            try:
                principal.revalidate()
            except TimeballError as error:
                # An interrupted request removes itself, which changes the collections.
                for request in list(requests):
                    request.interrupt(error)
