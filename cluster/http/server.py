"""The HTTP listener: binds an address, tracks its connections and shuts down gracefully."""

# Compiled with mypyc.

import asyncio
import logging
import socket
import sys
from collections import Counter
from collections.abc import Callable, Mapping
from email.utils import formatdate
from typing import cast

from timeball._system import local_sockets, sockets
from timeball.cluster.http.buffers import BufferPool
from timeball.cluster.http.connection import PART_BYTES, Connection, ConnectionOwner
from timeball.cluster.http.handshakes import HandshakeQueue
from timeball.cluster.http.head_cache import HeadCache
from timeball.cluster.http.interface import Application
from timeball.cluster.http.parser import RequestParser
from timeball.cluster.http.tls import ServerTls, TlsLayer
from timeball.cluster.runtime.listeners import close_listeners
from timeball.cluster.runtime.resources import FilePlan, raise_open_files_limit

_log = logging.getLogger(__name__)

MAX_CONNECTIONS = 20_000
"""Twice the limit on waiting claims, so that idle workers cannot crowd out other requests."""
CONNECTIONS_PER_PEER = 4_000
"""The default limit per client address. It exceeds the forwarding pool of a node, which may share
its address with clients.
"""
BACKLOG = 1024
LISTENERS = 16 if sockets.SHARES_LISTENERS else 1
"""Listeners on the one address. uvloop accepts one connection per listener and loop iteration, so
with a single one a burst of connections would overflow the backlog of a busy node.
"""
CONNECTION_BYTES = 16 * 1024
TLS_CONNECTION_BYTES = 32 * 1024
"""What a connection takes apart from the buffer pools, with a request in flight."""
MAX_EXCESS = 100
"""Connections above a limit, each for one request. A further one takes the place of the oldest."""
CLOSE_GRACE_S = 0.1
"""How long closing connections may take to flush their write buffers."""


class HttpServer(ConnectionOwner):
    """Listens on one address and serves the application."""

    def __init__(
        self,
        application: Application,
        host: str,
        port: int,
        *,
        wall_clock_ms: Callable[[], int] | None = None,
        dual_stack: bool = False,
        connections_per_peer: int = CONNECTIONS_PER_PEER,
        connection_bytes: int = MAX_CONNECTIONS * TLS_CONNECTION_BYTES,
        requests: BufferPool | None = None,
        responses: BufferPool | None = None,
        tls: ServerTls | None = None,
        headers: Mapping[str, str] | None = None,
    ) -> None:
        """Without a clock, responses have no Date header (RFC 9110, section 6.6.1).

        With `dual_stack`, the host `::` accepts IPv4 too. Every response has the `headers`.
        """
        self.application = application
        self._rules = application.request_rules()
        self._heads = HeadCache(self._rules.varying_headers)
        self.draining = False
        """No new connections are accepted, and open ones close after their current response."""
        self._host = host
        self._port = port
        self._dual_stack = dual_stack and host == "::"
        self._tls = tls
        self._handshakes = HandshakeQueue()
        self._wall_clock_ms = wall_clock_ms
        self._socket: socket.socket | None = None
        self._listeners: list[asyncio.Server] = []
        self._connections: dict[Connection, None] = {}
        """In order of arrival, so that iterating over them is deterministic."""
        self._excess: dict[Connection, None] = {}
        """Those above a limit, oldest first, until they are closed to make room."""
        self._admitted = 0
        """The number of the others. `_by_peer` counts the same ones."""
        each = CONNECTION_BYTES if tls is None else TLS_CONNECTION_BYTES
        self.max_connections = connection_bytes // each
        self._files = FilePlan.of(sys.maxsize)
        """The plan for the real limit, once the address is bound."""
        self._max_per_peer = connections_per_peer
        self._by_peer: Counter[str] = Counter()
        self.requests = requests or BufferPool()
        self.responses = responses or BufferPool()
        self._progress: asyncio.Event | None = None
        """Exists while a caller waits for connections to finish."""
        self._fixed_lines = "".join(
            f"{name}: {value}\r\n" for name, value in (headers or {}).items()
        )
        self._dated_lines = ""
        self._date_s = -1

    @property
    def open_requests(self) -> int:
        """The number of requests that are in flight, or whose body is arriving."""
        return sum(connection.busy for connection in self._connections)

    @property
    def open_connections(self) -> int:
        """The number of connections, including those above a limit."""
        return len(self._connections)

    def bind(self, bound: socket.socket | None = None) -> None:
        """Bind the address, or take a bound socket, without accepting yet. Raises OSError."""
        self._files = FilePlan.of(raise_open_files_limit())
        self.max_connections = min(self.max_connections, self._files.connections, MAX_CONNECTIONS)
        if bound is not None:
            self._socket = bound
            return
        family = socket.AF_INET6 if ":" in self._host else socket.AF_INET
        # The socket is bound before `start`, so that an address in use fails at once.
        self._socket = socket.create_server(
            (self._host, self._port), family=family, dualstack_ipv6=self._dual_stack
        )
        # Or the kernel would hold megabytes for each slow reader, which a cgroup counts too.
        sockets.limit_unsent(self._socket, PART_BYTES)

    async def start(self) -> None:
        """Accept connections on the bound address."""
        assert self._socket is not None, "bind() comes first"
        loop = asyncio.get_running_loop()
        factory = local_sockets.guarded(self._socket, self._make_connection)
        for _ in range(LISTENERS):
            # Each listener closes its socket, so each gets a copy.
            listener = await loop.create_server(factory, sock=self._socket.dup(), backlog=BACKLOG)
            self._listeners.append(listener)

    def _make_connection(self) -> asyncio.BaseProtocol:
        # Both classes are compiled, so they cannot inherit from a protocol.
        connection = Connection(self)
        if self._tls is None:
            return cast(asyncio.BaseProtocol, connection)
        return cast(asyncio.BaseProtocol, TlsLayer(connection, self._tls, self._handshakes))

    async def stop_accepting(self) -> None:
        """Stop accepting connections. Requests in flight are still served."""
        self.draining = True
        await close_listeners(self._listeners)
        self._listeners.clear()
        if self._socket is not None:
            self._socket.close()
            self._socket = None
        for connection in list(self._connections):
            connection.close_if_idle()

    async def wait_idle(self, timeout_s: float) -> bool:
        """Wait until no request is in flight. Returns False on timeout."""
        return await self._wait_until(lambda: not self.open_requests, timeout_s)

    async def stop(self) -> None:
        """Close every connection."""
        await self.stop_accepting()
        for connection in list(self._connections):
            connection.close_now()
        if not await self._wait_until(lambda: not self._connections, CLOSE_GRACE_S):
            # `close` waits for unsent output, which a client that does not read would never take.
            for connection in list(self._connections):
                connection.abort()
            if not await self._wait_until(lambda: not self._connections, 1.0):
                _log.warning(
                    "%d HTTP connections did not close during shutdown", len(self._connections)
                )
        self._handshakes.close()

    # --- called by connections ---------------------------------------------------------------

    def new_parser(self) -> RequestParser:
        """Return a parser for one connection."""
        return RequestParser(self._rules, self._heads)

    def admit(self, connection: Connection) -> str:
        """Register a connection. Returns the limit that it exceeds, or "" if there is none."""
        self._connections[connection] = None
        descriptor = connection.descriptor()
        refusal = self._exceeded_limit(connection.peer, descriptor)
        if not refusal:
            self._admitted += 1
            self._by_peer[connection.peer] += 1
            return ""
        # A new file gets the lowest free descriptor. So a high one shows that few are left, and
        # those are for the journal and the peers.
        if descriptor >= self._files.reserved_from:
            asyncio.get_running_loop().call_soon(connection.abort)
            return refusal
        self._excess[connection] = None
        # The newest may be a probe, which silent or slow clients must not keep out.
        if len(self._excess) > MAX_EXCESS:
            oldest = next(iter(self._excess))
            del self._excess[oldest]
            oldest.abort()
        return refusal

    def _exceeded_limit(self, peer: str, descriptor: int) -> str:
        limit = min(self.max_connections, MAX_CONNECTIONS)
        if self._admitted >= limit:
            return f"too many connections: this node accepts at most {limit}"
        if descriptor >= self._files.refused_from:
            return "too many connections: this node is near its limit of open files"
        if self._by_peer[peer] >= self._max_per_peer:
            return f"too many connections from {peer}"
        return ""

    def notify_progress(self) -> None:
        """Wake the callers that wait for connections to finish."""
        if self._progress is not None:
            self._progress.set()
            self._progress = None

    def forget(self, connection: Connection) -> None:
        """Unregister a closed connection whose last handler has ended."""
        if connection in self._connections:
            del self._connections[connection]
            self.requests.release(connection)
            if connection.refusal:
                self._excess.pop(connection, None)
            else:
                self._admitted -= 1
                self._by_peer[connection.peer] -= 1
                if not self._by_peer[connection.peer]:
                    del self._by_peer[connection.peer]
        self.notify_progress()

    def common_lines(self) -> str:
        """Return the header lines of every response. They are rendered once a second."""
        if self._wall_clock_ms is None:
            return self._fixed_lines
        now_s = self._wall_clock_ms() // 1000
        if now_s != self._date_s:
            self._date_s = now_s
            self._dated_lines = f"Date: {formatdate(now_s, usegmt=True)}\r\n{self._fixed_lines}"
        return self._dated_lines

    async def _wait_until(self, reached: Callable[[], bool], timeout_s: float) -> bool:
        try:
            async with asyncio.timeout(timeout_s):
                while not reached():
                    self._progress = self._progress or asyncio.Event()
                    await self._progress.wait()
        except TimeoutError:
            return False
        return True
