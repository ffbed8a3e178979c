"""The blocking connections of one client in one process.

They are kept alive and shared by all threads. A connection belongs to one thread while its request
is in flight.
"""

from __future__ import annotations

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
        self.idle_since_s = self._expires_s = 0.0
        self._now_ms = now_ms
        self._unsent = b""
        self._response = Response()  # an interruption may come before the first request
        self._is_refused = self._streaming = False

    def request(self, data: bytes, *, streaming: bool = False) -> Response:
        """Begin an exchange. The first `wait` writes the request."""
        self._unsent, self._response, self._streaming = data, Response(), streaming
        return self._response

    async def wait(self, until_s: float) -> None:
        """Wait for more of the response. Raises OSError."""
        try:
            self._send(until_s)
            data = self._receive(until_s)
        except OSError as error:
            _check_source(error, self._expires_s)
            raise
        self._response.feed(data)

    def _send(self, until_s: float) -> None:
        if data := self._unsent:
            self._unsent = b""
            try:
                self._timed(until_s).sendall(data)
            except (ConnectionError, ssl.SSLEOFError):
                # A proxy may respond (413, say) and close before it has read the whole request.
                # Reading then gives that response, or the error.
                self._is_refused = True

    def _receive(self, until_s: float) -> bytes:
        if (check := periodic_check()) is not None:
            while (slice_end_s := self._now_ms() / 1_000 + SLICE_S) < until_s:
                try:
                    return self._timed(slice_end_s).recv(READ_BYTES)
                except TimeoutError as error:
                    _check_source(error, self._expires_s)
                check()
        return self._timed(until_s).recv(READ_BYTES)

    def release(self) -> bool:
        """End an exchange; return whether the connection can carry another."""
        return self._response.reusable and not self._is_refused

    def is_quiet(self) -> bool:
        """Whether an idle connection is still open and has received nothing.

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
        """Close at once. The node sees it even if a forked child has inherited the socket.

        A stream closes only this process's descriptor, because this may be that child.
        """
        if not self._streaming:
            with contextlib.suppress(OSError):
                self.sock.shutdown(socket.SHUT_RDWR)
        self.sock.close()

    def _timed(self, until_s: float) -> socket.socket:
        """Limit the socket's next operation to the time that is left."""
        left_s = until_s - self._now_ms() / 1_000
        self._expires_s = _socket_time_s() + left_s
        if left_s <= 0:
            raise TimeoutError
        self.sock.settimeout(left_s)
        return self.sock


class SyncPool:
    """Opens connections, and keeps at most `max_idle` idle ones."""

    def __init__(self, endpoints: Endpoints, max_idle: int, now_ms: Callable[[], int]) -> None:
        self.queues = ConnectionQueues(loop=None, connections=None)
        self._endpoints = endpoints
        self._max_idle = max_idle
        self._now_ms = now_ms
        self._idle: list[tuple[str, SyncConnection]] = []
        """Each with its node's URL, oldest first."""
        self._lock = threading.Lock()

    def __del__(self) -> None:
        for _, connection in self._idle:  # closes only this process's descriptor
            connection.sock.close()

    def now_s(self) -> float:
        """Read the clock of all time limits."""
        return self._now_ms() / 1_000

    def take(self, url: str) -> SyncConnection | None:
        """Remove and return the most recently used idle connection to a node."""
        while (connection := self._pop(url)) is not None:
            if time.monotonic() - connection.idle_since_s < MAX_IDLE_S and connection.is_quiet():
                return connection
            connection.close()
        return None

    def put(self, url: str, connection: SyncConnection) -> None:
        """Keep a connection for the next request, or close it if its exchange did not finish."""
        if connection.release():
            connection.idle_since_s = time.monotonic()
            with self._lock:
                self._idle.append((url, connection))
                if len(self._idle) <= self._max_idle:
                    return
                _, connection = self._idle.pop(0)
        connection.close()

    def avoid(self, url: str, failed: SyncConnection) -> None:
        """Close the idle connections to a connection's address, and prefer other addresses."""
        self._endpoints.avoid(url, failed.address)
        self._close_idle(failed.address)

    async def connect(self, url: str, until_s: float) -> SyncConnection:
        """Connect to the first address of the host that works. Raises OSError."""
        self._endpoints.prefetch()
        endpoint = self._endpoints[url]
        tls = self._endpoints.trust.context() if endpoint.tls else None
        left_s = until_s - self.now_s()
        found = _names.resolve_blocking(endpoint.host, endpoint.port, left_s, _wait_for_lookup)
        ordered = self._endpoints.in_order(url, found)
        for info in ordered:
            limit_s = min(CONNECT_TIMEOUT_MS / 1_000, until_s - self.now_s())
            if limit_s <= 0:
                raise TimeoutError
            expires_s = _socket_time_s() + limit_s
            try:
                sock = _open_socket(info, endpoint.host, tls, limit_s)
            except OSError as error:
                if isinstance(error, TimeoutError | InterruptedError):
                    _check_source(error, expires_s)  # a SOCKS socket's errors have no `errno`
                self._endpoints.avoid(url, info[4][0])
                if info is ordered[-1] or isinstance(error, ssl.SSLError):
                    raise
                continue
            connection = SyncConnection(sock, info[4][0], self._now_ms)
            if self.now_s() >= until_s:  # an exchange that times out would count as sent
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
                if self._idle[place][0] == url:
                    return self._idle.pop(place)[1]
        return None

    def _close_idle(self, address: str | None) -> None:
        with self._lock:
            closing = [one for one in self._idle if address in (None, one[1].address)]
            self._idle = [one for one in self._idle if one not in closing]
        for _, connection in closing:
            connection.close()


def _wait_for_lookup(ended: Future[None], limit_s: float) -> None:
    signal = ThreadSignal()
    ended.add_done_callback(lambda _: signal.set())
    try:
        signal.block(limit_s)
    except OSError as error:  # the wait itself has none, so this is from an alarm's handler
        mark_injected(error)
        raise


def _socket_time_s(clock: Callable[[], float] = time.monotonic) -> float:
    """Read the clock of socket timeouts. freezegun does not replace a default argument."""
    return clock()


def _check_source(error: OSError, expires_s: float) -> None:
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
        return sock if tls is None else tls.wrap_socket(sock, server_hostname=host.rstrip("."))
    except BaseException:
        sock.close()
        raise
