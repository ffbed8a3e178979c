"""The blocking connections of one `SyncClient` in one process.

They are kept alive and shared by all threads. A connection belongs to one thread while its request
is in flight. The transport calls `take` or else `connect`, then `request`, then `wait` until the
response is complete, and then `put`. Some methods are `async` only so that the same transport code
also serves an event loop's pool. They block, and never suspend.

A signal handler or gevent may raise an error into a blocking call, even a `TimeoutError`. Such an
*injected* error is marked, so that it reaches the caller. Otherwise it would be taken for a failure
of the network, and swallowed by a retry.
"""

import contextlib
import socket
import ssl
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future

from timeball import _names
from timeball.client.runtime.running import SLICE_S, periodic_check
from timeball.client.transport.connection_queues import ConnectionQueues
from timeball.client.transport.http1 import CONNECT_TIMEOUT_MS, MAX_IDLE_S, Endpoints, Response
from timeball.client.transport.injected import mark_injected
from timeball.client.transport.signals import ThreadSignal

READ_BYTES = 64 * 1024
_TIMER_SLACK_S = 0.02
"""A socket may time out this much early, because of the resolution of clocks."""


class SyncConnection:
    """Has the methods of an event loop's `Connection`, but `wait` blocks and never suspends."""

    def __init__(self, sock: socket.socket, address: str, now_ms: Callable[[], int]) -> None:
        self.sock = sock
        self.address = address
        """The IP address of the peer; empty for a Unix socket."""
        self.idle_since_s = 0.0
        self._expires_s = 0.0
        """When the socket's current operation times out, by `_socket_time_s`."""
        self._now_ms = now_ms
        self._unsent = b""
        self._response = Response()  # `release` reads it, even if no request was made
        self._is_refused = False
        """Whether the peer has closed before it had the whole request."""
        self._streaming = False

    def request(self, data: bytes, *, streaming: bool = False) -> Response:
        """Begin an exchange. The first `wait` writes the request, because it has the time limit."""
        self._response = Response()
        self._unsent = data
        self._streaming = streaming
        return self._response

    async def wait(self, until_s: float) -> None:
        """Wait for more of the response. Raises OSError."""
        try:
            self._send(until_s)
            data = self._receive(until_s)
        except OSError as error:
            _raise_if_not_from_socket(error, self._expires_s)
            raise
        self._response.feed(data)

    def _send(self, until_s: float) -> None:
        data = self._unsent
        if not data:
            return
        self._unsent = b""
        try:
            self._timed(until_s).sendall(data)
        except ConnectionError, ssl.SSLEOFError:
            # A proxy may respond (413, say) and close before it has read the whole request.
            # Reading then gives that response, or the error.
            self._is_refused = True

    def _receive(self, until_s: float) -> bytes:
        check = periodic_check()
        if check is not None:
            # Nothing can wake a blocked read. So it waits in slices if the calling task may be
            # cancelled meanwhile, or if Ctrl-C would be missed, as on Windows.
            while (slice_end_s := self._now_ms() / 1_000 + SLICE_S) < until_s:
                try:
                    return self._timed(slice_end_s).recv(READ_BYTES)
                except TimeoutError as error:
                    _raise_if_not_from_socket(error, self._expires_s)
                check()
        return self._timed(until_s).recv(READ_BYTES)

    def release(self) -> bool:
        """End an exchange; return whether the connection can carry another."""
        return self._response.reusable and not self._is_refused

    def is_quiet(self) -> bool:
        """Whether an idle connection is still open and has received nothing.

        No thread watches an idle socket. A request on one that the peer has closed would fail with
        an unknown outcome, and stray bytes would be taken for its response.

        A non-blocking read works on every platform: Windows has no `select.poll`, and
        `select.select` fails for high descriptors elsewhere.
        """
        self.sock.settimeout(0)
        try:
            self.sock.recv(1)
        except OSError as error:
            return isinstance(error, BlockingIOError | ssl.SSLWantReadError)
        return False

    def close(self) -> None:
        """Close at once. `shutdown` ends the connection even if a forked child has the socket too.

        A stream skips it. A child may close a stream that it has inherited, and must not end its
        parent's.
        """
        if not self._streaming:
            with contextlib.suppress(OSError):
                self.sock.shutdown(socket.SHUT_RDWR)
        self.sock.close()

    def _timed(self, until_s: float) -> socket.socket:
        """Limit the socket's next operation to the time that is left."""
        left_s = until_s - self._now_ms() / 1_000
        self._expires_s = _socket_time_s() + left_s
        if left_s <= 0:  # a timeout of zero would make the socket non-blocking
            raise TimeoutError
        self.sock.settimeout(left_s)
        return self.sock


class SyncPool:
    """Opens connections, and keeps at most `max_idle` idle ones.

    The newest idle connection is used first and the oldest is dropped first, so a few stay in use
    and the rest of a burst's expire. The lock guards only the list, and is never held during I/O.
    """

    def __init__(self, endpoints: Endpoints, max_idle: int, now_ms: Callable[[], int]) -> None:
        # Calls need no limit, because each thread makes only one at a time.
        self.queues = ConnectionQueues(loop=None, connections=None)
        self._endpoints = endpoints
        self._max_idle = max_idle
        self._now_ms = now_ms
        self._idle: list[tuple[str, SyncConnection]] = []
        """Each with its node's URL, oldest first."""
        self._lock = threading.Lock()

    def __del__(self) -> None:
        # There is no `shutdown`: a forked child may drop its copy of the pool, and the parent still
        # uses these connections.
        for _, connection in self._idle:
            connection.sock.close()

    def now_s(self) -> float:
        """Read the clock of all time limits."""
        return self._now_ms() / 1_000

    def take(self, url: str) -> SyncConnection | None:
        """Remove and return the most recently used idle connection to a node."""
        while (connection := self._pop(url)) is not None:
            # A firewall may have dropped an old connection silently, which no read would show.
            if time.monotonic() - connection.idle_since_s < MAX_IDLE_S and connection.is_quiet():
                return connection
            connection.close()
        return None

    def put(self, url: str, connection: SyncConnection) -> None:
        """Keep a connection for the next request, or close it if its exchange did not finish."""
        if connection.release():
            # This is not `now_ms`, which a test may replace: the transport compares it with the
            # time at which a directory was opened, which is from `time.monotonic`.
            connection.idle_since_s = time.monotonic()
            with self._lock:
                self._idle.append((url, connection))
                if len(self._idle) <= self._max_idle:
                    return
                _, connection = self._idle.pop(0)  # the oldest is closed instead
        connection.close()

    def avoid(self, url: str, failed: SyncConnection) -> None:
        """Close the idle connections to a connection's address, and prefer other addresses."""
        # The client's only URL may lead to several nodes, as a load balancer's does. Its idle
        # connections could take the retry to the node that has just failed.
        self._endpoints.avoid(url, failed.address)
        self._close_idle(failed.address)

    async def connect(self, url: str, until_s: float, tls_until_s: float) -> SyncConnection:
        """Connect to the first address of the host that works. Raises OSError."""
        self._endpoints.prefetch()  # for all nodes, so that a slow resolver delays no failover
        endpoint = self._endpoints[url]
        tls = self._endpoints.trust.context() if endpoint.tls else None
        if tls is not None:  # the socket has one timeout for both steps
            until_s = tls_until_s
        left_s = until_s - self.now_s()
        found = _names.resolve_blocking(endpoint.host, endpoint.port, left_s, _wait_for_lookup)
        ordered = self._endpoints.in_order(url, found)  # those that have failed come last
        for info in ordered:
            address = info[4][0]
            # An address that is silent must leave time for the next one.
            limit_s = min(CONNECT_TIMEOUT_MS / 1_000, until_s - self.now_s())
            if limit_s <= 0:
                raise TimeoutError
            expires_s = _socket_time_s() + limit_s
            try:
                sock = _open_socket(info, endpoint.host, tls, limit_s)
            except OSError as error:
                # Other classes are not checked: a SOCKS socket's own errors have no `errno`.
                if isinstance(error, TimeoutError | InterruptedError):
                    _raise_if_not_from_socket(error, expires_s)
                self._endpoints.avoid(url, address)
                # A TLS error names its cause, which the next address's error would hide.
                if info is ordered[-1] or isinstance(error, ssl.SSLError):
                    raise
                continue
            connection = SyncConnection(sock, address, self._now_ms)
            if self.now_s() >= until_s:
                # A timeout here says that nothing was sent. One in the exchange would leave the
                # outcome of a write unknown.
                connection.close()
                raise TimeoutError
            return connection
        raise OSError(f"{endpoint.host} has no address")

    async def adopt(self, sock: socket.socket) -> SyncConnection:
        """Make a connection of a connected Unix socket."""
        return SyncConnection(sock, "", self._now_ms)

    def close(self) -> None:
        """Close the idle connections, and each of the others when its exchange ends."""
        self._max_idle = 0
        self._close_idle(None)

    def _pop(self, url: str) -> SyncConnection | None:
        with self._lock:
            for place in reversed(range(len(self._idle))):
                idle_url, connection = self._idle[place]
                if idle_url == url:
                    del self._idle[place]
                    return connection
        return None

    def _close_idle(self, address: str | None) -> None:
        """Close the idle connections to an address, or with None all of them."""
        with self._lock:
            closing = [one for one in self._idle if address in (None, one[1].address)]
            self._idle = [one for one in self._idle if one not in closing]
        for _, connection in closing:
            connection.close()


def _wait_for_lookup(ended: Future[None], limit_s: float) -> None:
    """Wait for the thread that resolves a name. This wait notices a cancelled task and Ctrl-C."""
    signal = ThreadSignal()
    ended.add_done_callback(lambda _: signal.set())
    try:
        signal.block(limit_s)
    except OSError as error:  # the wait itself has none, so this is from an alarm's handler
        mark_injected(error)
        raise


def _socket_time_s(clock: Callable[[], float] = time.monotonic) -> float:
    """Read the clock of socket timeouts, which goes on while a user's test freezes the time.

    freezegun does not replace a default argument. With its clock, a real timeout would seem to come
    early, and be taken for an injected error.
    """
    return clock()


def _raise_if_not_from_socket(error: OSError, expires_s: float) -> None:
    """Mark and raise an error that is not the socket's, such as an alarm handler's TimeoutError.

    A socket's own errors have an `errno`, except for its timeout at `expires_s`.
    """
    is_own = error.errno is not None or isinstance(error, ConnectionError | ssl.SSLError)
    if not is_own and _socket_time_s() < expires_s - _TIMER_SLACK_S:
        mark_injected(error)
        raise error


def _open_socket(
    info: _names.AddressInfo, host: str, tls: ssl.SSLContext | None, limit_s: float
) -> socket.socket:
    sock = socket.socket(*info[:3])
    try:
        sock.settimeout(limit_s)
        sock.connect(info[4])
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if tls is None:
            return sock
        # A certificate has the name without the dot that ends a fully qualified one.
        return tls.wrap_socket(sock, server_hostname=host.rstrip("."))
    except BaseException:
        sock.close()
        raise
