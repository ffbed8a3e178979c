"""Opens the connections on which a node forwards requests."""

import asyncio
import errno
import socket
from collections import defaultdict
from contextlib import nullcontext
from functools import partial
from typing import Any

import aiohttp
from aiohttp.abc import AbstractResolver, ResolveResult

from timeball import _names

MAX_HANDSHAKES = 4
TURN_TIMEOUT_S = 3.0
"""How long a request waits for its turn to connect: less than a client's attempt."""
LOOKUP_TIMEOUT_S = 3.0
"""The limits of most requests end the wait sooner."""


class _Resolver(AbstractResolver):
    """Gives aiohttp the addresses that the rest of the process uses."""

    async def resolve(
        self,
        host: str,
        port: int = 0,
        family: socket.AddressFamily = socket.AF_UNSPEC,  # noqa: ARG002 (the connector asks for any)
    ) -> list[ResolveResult]:
        found = await _names.resolve(host, port, LOOKUP_TIMEOUT_S)
        return [
            ResolveResult(
                hostname=host,
                host=_names.numeric_host(info),
                port=port,
                family=info[0],
                proto=info[2],
                flags=socket.AI_NUMERICHOST,
            )
            for info in found
        ]

    async def close(self) -> None:
        """It holds nothing."""


class PacedConnector(aiohttp.TCPConnector):
    """Opens a few connections to a node at a time. Claims have their own turns.

    After a failover, the claims of all workers need a new connection at once. Those handshakes
    would hold this node's loop beyond the election timeout.
    """

    def __init__(self, limit: int, reserved_from: float) -> None:
        """`limit` is the most connections in use. For `reserved_from`, see `FilePlan`."""
        super().__init__(
            limit=limit,
            keepalive_timeout=30,
            resolver=_Resolver(),
            # `_names` has the process's cache, which `connect` can expire.
            use_dns_cache=False,
            socket_factory=partial(_new_socket, reserved_from),
        )
        self._turns: defaultdict[tuple[str, bool], asyncio.Semaphore] = defaultdict(
            lambda: asyncio.Semaphore(MAX_HANDSHAKES)
        )

    async def connect(self, req: aiohttp.ClientRequest, *args: Any, **kwargs: Any) -> Any:
        # With separate turns, a flood of claims does not delay creates and reports.
        turns = self._turns[req.url.raw_authority, req.url.raw_path == "/v1/claims"]
        try:
            async with asyncio.timeout(TURN_TIMEOUT_S) if turns.locked() else nullcontext():
                await turns.acquire()
        except TimeoutError as error:  # nothing was sent
            raise aiohttp.ConnectionTimeoutError from error
        try:
            return await super().connect(req, *args, **kwargs)
        except BaseException:  # a timeout arrives here as a cancellation
            # The node's machine may have been replaced, so its name is looked up again.
            _names.expire(req.url.raw_host or "", req.url.port or 0)
            raise
        finally:
            turns.release()


def _new_socket(reserved_from: float, address: aiohttp.AddrInfoType) -> socket.socket:
    family, kind, protocol, _, _ = address
    new = socket.socket(family, kind, protocol)
    # A new file gets the lowest free descriptor, so this keeps the highest ones for the node's
    # storage and peers. The forwarder reports EMFILE as an overload.
    if new.fileno() >= reserved_from:
        new.close()
        raise OSError(errno.EMFILE, "the remaining open files are reserved")
    return new
