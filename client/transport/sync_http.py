"""The transport of `SyncClient`: runs a flow over blocking sockets, in any thread.

Connections are kept alive and shared by the threads of one process. A connection belongs to one
thread while its request is in flight.
"""

from __future__ import annotations

import contextlib
import socket
import ssl
import threading
import time
from collections.abc import Callable
from typing import NamedTuple, TypeVar

from timeball.client.transport.flow import NoReply, Pause, Reply, Send, Steps, needs_another_node
from timeball.client.transport.http1 import (
    CONNECT_TIMEOUT_MS,
    MAX_IDLE_S,
    AddressInfo,
    Endpoints,
    Response,
    closed_error,
    interrupted,
    unreachable,
)
from timeball.client.transport.scopes import PerProcess
from timeball.client.transport.sse import SILENCE_MS
from timeball.client.transport.tls import TrustStore

T = TypeVar("T")

READ_BYTES = 64 * 1024


class _Idle(NamedTuple):
    url: str
    address: str
    sock: socket.socket
    since_s: float


class _Pool:
    """The idle connections of one process, oldest first."""

    def __init__(self) -> None:
        self.idle: list[_Idle] = []
        self.lock = threading.Lock()

    def __del__(self) -> None:
        for idle in self.idle:  # closes only this process's descriptor
            idle.sock.close()

    def take(self, url: str) -> _Idle | None:
        with self.lock:
            for place in reversed(range(len(self.idle))):
                if self.idle[place].url == url:
                    return self.idle.pop(place)
        return None

    def take_all(self, address: str) -> list[_Idle]:
        with self.lock:
            taken = [idle for idle in self.idle if idle.address == address]
            self.idle = [idle for idle in self.idle if idle.address != address]
        return taken


class SyncTransport:
    """Sends requests and keeps at most `connections` idle connections.

    Its coroutines never suspend, so one step finishes them; see `SyncClient`.
    """

    def __init__(
        self,
        connections: int,
        now_ms: Callable[[], int],
        pause: Callable[[float], None],
        trust: TrustStore,
    ) -> None:
        self._connections = connections
        self._now_ms = now_ms
        self._pause = pause
        self._endpoints = Endpoints(trust)
        self._pools = PerProcess(_Pool)
        self._closed = False

    async def drive(self, steps: Steps[T]) -> T:
        """Run a flow; return its value or raise its exception."""
        try:
            step = next(steps)
            while True:
                if isinstance(step, Pause):
                    self._pause(step.pause_ms / 1_000)
                    step = steps.send(None)
                else:
                    step = steps.send(self.send(step))
        except StopIteration as stop:
            value: T = stop.value
            return value
        finally:
            steps.close()

    def send(self, send: Send) -> Reply | NoReply:
        """Send one request to one node, once; redirects are never followed."""
        until_ms = self._now_ms() + send.timeout_ms
        pool = self._pools.get()
        try:
            sock, address = self._take(pool, send.url) or self._connect(send)
        except OSError as error:
            return unreachable(error, self._endpoints.trust)
        response = Response()
        reusable = False
        reply: Reply | NoReply
        try:
            sent = self._write(sock, send, until_ms)
            while not response.complete:
                response.feed(self._timed(sock, until_ms).recv(READ_BYTES))
            reply = response.reply()
            reusable = sent and response.reusable
        except OSError as error:
            reply = interrupted(error, send.timeout_ms)
        finally:
            if reusable:
                self._put(pool, _Idle(send.url, address, sock, time.monotonic()))
            else:
                _abort(sock)
        return self._noted(reply, send, address)

    def _noted(self, reply: Reply | NoReply, send: Send, address: str) -> Reply | NoReply:
        """Return the reply. If its node has failed, the retry gets a connection to another."""
        if needs_another_node(send, reply):
            self._endpoints.avoid(send.url, address)
            for idle in self._pools.get().take_all(address):
                _abort(idle.sock)
        return reply

    async def open(self, send: Send) -> OpenedStream | Reply | NoReply:
        """Send a request for a stream; anything but a success is read whole."""
        until_ms = self._now_ms() + send.timeout_ms
        try:
            sock, address = self._connect(send)
        except OSError as error:
            return unreachable(error, self._endpoints.trust)
        response = Response()
        stream = None
        try:
            self._write(sock, send, until_ms)
            while not (response.complete or 200 <= response.status < 300):
                response.feed(self._timed(sock, until_ms).recv(READ_BYTES))
            if response.status >= 300:
                return self._noted(response.reply(), send, address)
            stream = OpenedStream(sock, response)
            return stream
        except OSError as error:
            return self._noted(interrupted(error, send.timeout_ms), send, address)
        finally:
            if stream is None:
                _abort(sock)

    async def close(self) -> None:
        """Close this process's idle connections, and refuse further requests."""
        pool = self._pools.get()
        with pool.lock:
            self._closed = True
            idle, pool.idle = pool.idle, []
        for each in idle:
            _abort(each.sock)

    def _connect(self, send: Send) -> tuple[socket.socket, str]:
        """Return a connection to the first address of the host that works, and that address."""
        if self._closed:
            raise closed_error()
        endpoint = self._endpoints[send.url]
        tls = self._endpoints.tls() if endpoint.tls else None
        found = socket.getaddrinfo(endpoint.host, endpoint.port, type=socket.SOCK_STREAM)
        ordered = self._endpoints.in_order(send.url, found)
        for info in ordered:
            try:
                return _open_socket(info, endpoint.host, tls, send.timeout_ms), info[4][0]
            except OSError as error:
                self._endpoints.avoid(send.url, info[4][0])
                if info is ordered[-1] or isinstance(error, ssl.SSLError):
                    raise
        raise OSError(f"{endpoint.host} has no address")

    def _write(self, sock: socket.socket, send: Send, until_ms: int) -> bool:
        """Write a request; return False if the peer stopped reading it.

        A proxy may respond (413, say) and close before it has read the whole request. Reading
        then gives that response, or the error.
        """
        try:
            self._timed(sock, until_ms).sendall(self._endpoints[send.url].encode(send))
        except (ConnectionError, ssl.SSLEOFError):
            return False
        return True

    def _timed(self, sock: socket.socket, until_ms: int) -> socket.socket:
        """Limit the socket's next operation to the time that the attempt has left."""
        left_ms = until_ms - self._now_ms()
        if left_ms <= 0:
            raise TimeoutError
        sock.settimeout(left_ms / 1_000)
        return sock

    def _take(self, pool: _Pool, url: str) -> tuple[socket.socket, str] | None:
        while (idle := pool.take(url)) is not None:
            if time.monotonic() - idle.since_s < MAX_IDLE_S and _is_quiet(idle.sock):
                return idle.sock, idle.address
            _abort(idle.sock)
        return None

    def _put(self, pool: _Pool, idle: _Idle) -> None:
        with pool.lock:
            if not self._closed:
                pool.idle.append(idle)
                if len(pool.idle) <= self._connections:
                    return
                idle = pool.idle.pop(0)
        _abort(idle.sock)


def _open_socket(
    info: AddressInfo, host: str, tls: ssl.SSLContext | None, timeout_ms: int
) -> socket.socket:
    sock = socket.socket(*info[:3])
    try:
        sock.settimeout(min(CONNECT_TIMEOUT_MS, timeout_ms) / 1_000)
        sock.connect(info[4])
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        return sock if tls is None else tls.wrap_socket(sock, server_hostname=host.rstrip("."))
    except BaseException:
        sock.close()
        raise


class OpenedStream:
    """A response that arrives in parts, on a connection of its own."""

    def __init__(self, sock: socket.socket, response: Response) -> None:
        self._sock = sock
        self._response = response
        sock.settimeout(SILENCE_MS / 1_000)

    async def read(self) -> bytes | NoReply:
        """Wait for the next part: empty at the end, NoReply when the stream broke."""
        try:
            while not (part := self._response.take()) and not self._response.complete:
                self._response.feed(self._sock.recv(READ_BYTES))
        except OSError as error:
            return interrupted(error, SILENCE_MS)
        return part

    async def close(self) -> None:
        """Stop reading. This closes only this process's descriptor: it may be a forked child."""
        self._sock.close()


def _is_quiet(sock: socket.socket) -> bool:
    """Whether an idle connection is still open and has received nothing.

    A non-blocking read works on every platform: Windows has no `select.poll`, and
    `select.select` fails for high descriptors elsewhere.
    """
    sock.settimeout(0)
    try:
        sock.recv(1)
    except (BlockingIOError, ssl.SSLWantReadError):
        return True
    except OSError:
        return False
    return False


def _abort(sock: socket.socket) -> None:
    """Close a connection. The node sees it even if a forked child has inherited the socket."""
    with contextlib.suppress(OSError):
        sock.shutdown(socket.SHUT_RDWR)
    sock.close()
