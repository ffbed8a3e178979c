"""The connections of one client in one event loop."""

from __future__ import annotations

import asyncio
import contextlib
import ipaddress
import os
import socket
from collections import defaultdict, deque
from collections.abc import AsyncGenerator, Sequence

from aiohappyeyeballs import AddrInfoType, start_connection

from timeball._system import local_sockets
from timeball.client.transport.async_connection import Connection
from timeball.client.transport.gates import Gates
from timeball.client.transport.http1 import CONNECT_TIMEOUT_MS, MAX_IDLE_S, Endpoint, Endpoints

DNS_TTL_S = 10.0
NEXT_ADDRESS_S = 0.25
"""Delay before a host's next address is tried as well (RFC 8305)."""


class AsyncPool:
    """Opens connections, keeps idle ones, and closes all of them when its loop ends."""

    def __init__(self, endpoints: Endpoints, connections: int) -> None:
        self.loop = asyncio.get_running_loop()
        self.gates = Gates(self.loop, connections)
        self._endpoints = endpoints
        self._pid = os.getpid()
        self._open: set[Connection] = set()
        self._idle: defaultdict[str, deque[Connection]] = defaultdict(deque)
        self._lookups: dict[Endpoint, tuple[float, asyncio.Task[Sequence[AddrInfoType]]]] = {}
        self._lifetime: AsyncGenerator[None, None] | None = None

    def now_s(self) -> float:
        """Read the clock of all time limits."""
        return self.loop.time()

    def take(self, url: str) -> Connection | None:
        """Remove and return the most recently used idle connection to a node."""
        idle = self._idle[url]
        oldest_s = self.loop.time() - MAX_IDLE_S
        while idle and idle[0].idle_since_s < oldest_s:
            idle.popleft().close()
        while idle:
            connection = idle.pop()
            if connection.is_open:
                return connection
        return None

    def put(self, url: str, connection: Connection) -> None:
        """Keep a connection for the next request, or close it if its exchange did not finish."""
        if connection.release():
            connection.idle_since_s = self.loop.time()
            self._idle[url].append(connection)
        else:
            connection.close()

    def avoid(self, url: str, failed: Connection) -> None:
        """Close a connection and the idle ones to its address, and prefer other addresses."""
        self._endpoints.avoid(url, failed.address)
        self._forget_lookup(url)
        for connection in (failed, *self._idle[url]):
            if connection.address == failed.address:
                connection.close()

    def _forget_lookup(self, url: str) -> None:
        """Look the host up again for the next connection: its machines may have been replaced."""
        _, lookup = self._lookups.get(self._endpoints[url], (0.0, None))
        if lookup is not None and lookup.done():
            del self._lookups[self._endpoints[url]]

    async def connect(self, url: str, until_s: float) -> Connection:
        """Open a connection, by this loop time. Raises OSError."""
        try:
            return await self._connect(url, until_s)
        except OSError:
            self._forget_lookup(url)
            raise

    async def adopt(self, sock: socket.socket) -> Connection:
        """Make a connection of a socket to a directory's node. Raises OSError."""
        await self._begin_lifetime()
        connection = Connection(sock, self._open)
        await local_sockets.adopt(sock, lambda: connection)
        return connection

    async def _begin_lifetime(self) -> None:
        if self._lifetime is None:
            self._lifetime = _close_with_loop(self._open, self._pid)
            await anext(self._lifetime)

    async def _connect(self, url: str, until_s: float) -> Connection:
        await self._begin_lifetime()
        endpoint = self._endpoints[url]
        tls = self._endpoints.trust.context() if endpoint.tls else None
        async with asyncio.timeout_at(until_s) as limit:
            addresses = self._endpoints.in_order(url, await self._resolve(endpoint))
            limit.reschedule(min(until_s, self.loop.time() + CONNECT_TIMEOUT_MS / 1_000))
            sock = await start_connection(addresses, happy_eyeballs_delay=NEXT_ADDRESS_S)
            try:
                sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                connection = Connection(sock, self._open)
            except OSError:
                sock.close()
                raise
            try:
                await self.loop.create_connection(
                    lambda: connection,
                    sock=sock,
                    ssl=tls,
                    server_hostname=endpoint.host.rstrip(".") if tls else None,
                )
            except BaseException:
                self._endpoints.avoid(url, connection.address)
                # The transport closes the socket, but over TLS only later. Closing it here would
                # let the next socket reuse a descriptor that the loop is still watching.
                with contextlib.suppress(OSError):
                    sock.shutdown(socket.SHUT_RDWR)
                raise
        return connection

    async def close(self) -> None:
        """Close all connections, from any loop; requests in flight fail."""
        if self.loop is asyncio.get_running_loop():
            await _close_all(self._open)
        else:
            with contextlib.suppress(RuntimeError):  # that loop is closed
                self.loop.call_soon_threadsafe(_abort_all, self._open)

    async def _resolve(self, endpoint: Endpoint) -> Sequence[AddrInfoType]:
        """Return a host's addresses. Concurrent connects share one lookup."""
        host, port = endpoint.host, endpoint.port
        if _is_address(host):
            flags = socket.AI_NUMERICHOST
            return socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=flags)
        expires_s, lookup = self._lookups.get(endpoint, (0.0, None))
        if lookup is None or (lookup.done() and (_failed(lookup) or expires_s < self.loop.time())):
            found = self.loop.getaddrinfo(host, port, type=socket.SOCK_STREAM)
            lookup = self.loop.create_task(found)
            lookup.add_done_callback(_failed)  # retrieves the error if all callers have left
            self._lookups[endpoint] = self.loop.time() + DNS_TTL_S, lookup
        if not lookup.done():
            await asyncio.wait([lookup])  # unlike `shield`, it logs nothing if all callers leave
        return lookup.result()


def _is_address(host: str) -> bool:
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True


def _failed(lookup: asyncio.Task[Sequence[AddrInfoType]]) -> bool:
    return lookup.cancelled() or lookup.exception() is not None


async def _close_with_loop(connections: set[Connection], pid: int) -> AsyncGenerator[None, None]:
    """Close the connections when their loop shuts down or their client is garbage collected.

    asyncio has no shutdown callback, but `asyncio.run` closes all suspended async generators.
    """
    try:
        yield
    finally:
        if os.getpid() == pid:
            await _close_all(connections)


async def _close_all(connections: set[Connection]) -> None:
    _abort_all(connections)
    for _ in range(2):  # a transport closes its socket in the next iteration, TLS one later
        await asyncio.sleep(0)


def _abort_all(connections: set[Connection]) -> None:
    for connection in list(connections):
        connection.close()
