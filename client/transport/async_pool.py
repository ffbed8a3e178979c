"""The connections of one client in one event loop."""

import asyncio
import contextlib
import os
import socket
from collections import defaultdict, deque
from collections.abc import AsyncGenerator

from aiohappyeyeballs import SocketFactoryType, start_connection

from timeball import _names
from timeball._system import local_sockets
from timeball.client.transport.async_connection import Connection
from timeball.client.transport.connection_queues import ConnectionQueues
from timeball.client.transport.http1 import CONNECT_TIMEOUT_MS, MAX_IDLE_S, Endpoints

NEXT_ADDRESS_S = 0.25
"""Delay before a host's next address is tried as well (RFC 8305)."""


class AsyncPool:
    """Opens connections, keeps idle ones, and closes all of them when its loop ends."""

    def __init__(
        self, endpoints: Endpoints, connections: int, open_socket: SocketFactoryType | None = None
    ) -> None:
        self.loop = asyncio.get_running_loop()
        self.queues = ConnectionQueues(self.loop, connections)
        self._endpoints = endpoints
        self._open_socket = open_socket
        self._pid = os.getpid()
        self._open: set[Connection] = set()
        self._idle: defaultdict[str, deque[Connection]] = defaultdict(deque)
        self._lifetime: AsyncGenerator[None] | None = None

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
            # Taking the newest lets the surplus of a burst grow old, and be closed above.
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
        for connection in (failed, *self._idle[url]):
            if connection.address == failed.address:
                connection.close()

    async def connect(self, url: str, until_s: float, tls_until_s: float) -> Connection:
        """Open a connection: TCP by the first loop time, and TLS by the second. Raises OSError."""
        self._endpoints.prefetch()
        endpoint = self._endpoints[url]
        found = await _names.resolve(endpoint.host, endpoint.port, until_s - self.loop.time())
        try:
            addresses = self._endpoints.in_order(url, found)
            return await self._connect(url, addresses, until_s, tls_until_s)
        except OSError:
            # The node may have moved to another address, so its name is looked up again.
            _names.expire(endpoint.host, endpoint.port)
            raise

    async def adopt(self, sock: socket.socket) -> Connection:
        """Make a connection of a socket to a directory's node. Raises OSError."""
        await self._begin_lifetime()
        connection = Connection(sock, self._open)
        await local_sockets.adopt(sock, lambda: connection)
        return connection

    async def _begin_lifetime(self) -> None:
        if self._lifetime is None:
            # The loop tracks a generator only once it has started, and only by a weak reference.
            self._lifetime = _close_with_loop(self._open, self._pid)
            await anext(self._lifetime)

    async def _connect(
        self, url: str, addresses: list[_names.AddressInfo], until_s: float, tls_until_s: float
    ) -> Connection:
        await self._begin_lifetime()
        endpoint = self._endpoints[url]
        tls = self._endpoints.trust.context() if endpoint.tls else None
        latest_s = self.loop.time() + CONNECT_TIMEOUT_MS / 1_000
        async with asyncio.timeout_at(min(until_s, latest_s)) as limit:
            sock = await start_connection(
                addresses, happy_eyeballs_delay=NEXT_ADDRESS_S, socket_factory=self._open_socket
            )
            try:
                sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                connection = Connection(sock, self._open)
            except OSError:
                sock.close()
                raise
            try:
                if not limit.expired():
                    limit.reschedule(min(tls_until_s, latest_s))
                await self.loop.create_connection(
                    lambda: connection,
                    sock=sock,
                    ssl=tls,
                    # A URL's host may end with a dot, but the names in a certificate do not.
                    server_hostname=endpoint.host.rstrip(".") if tls else None,
                )
            except BaseException:
                # This address accepts TCP, so it would win the next race of addresses too.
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


async def _close_with_loop(connections: set[Connection], pid: int) -> AsyncGenerator[None]:
    """Close the connections when their loop shuts down or their client is garbage collected.

    asyncio has no shutdown callback, but `asyncio.run` closes all suspended async generators.
    """
    try:
        yield
    finally:
        # A forked child shares these sockets, and their shutdown would break the parent's calls.
        if os.getpid() == pid:
            await _close_all(connections)


async def _close_all(connections: set[Connection]) -> None:
    _abort_all(connections)
    for _ in range(2):  # a transport closes its socket in the next iteration, TLS one later
        await asyncio.sleep(0)


def _abort_all(connections: set[Connection]) -> None:
    for connection in list(connections):
        connection.close()
