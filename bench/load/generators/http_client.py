"""A minimal HTTP/1.1 client for load generators: one request at a time per connection.

A generator that spends more CPU time on a request than the server does would measure itself, so
this client supports only GET and POST with a Content-Length. `LeaderConnection` follows the leader
and retries requests whose outcome is unknown, which request ids and fencing tokens make safe.
"""

import asyncio
import contextlib
import functools
import os
import re
import ssl
from collections.abc import AsyncIterator, Callable, Sequence
from typing import NamedTuple, cast
from urllib.parse import urlsplit

import msgspec

from timeball.bench.load.records import Record
from timeball.client.messages import ClusterView
from timeball.client.transport.tls import verifying_context

PAUSE_S = 0.02
"""Pause between attempts to reach a leader."""
STUCK_S = 15.0
"""After this long without a response, the connection is closed and the request is retried."""
INTERNAL_ERROR = 500
UNAVAILABLE = (INTERNAL_ERROR, 503)
BUSY = (429, 503)
"""Statuses that `LeaderConnection.post` returns when the cluster is overloaded."""
MINIMAL = b"Prefer: return=minimal\r\n"
"""Header line that limits a batch response to the failed items, by position."""

_LENGTH = re.compile(rb"\r\ncontent-length: *(\d+)", re.IGNORECASE)
_HEAD_END = b"\r\n\r\n"
_OVERLOADED = b"urn:timeball:problem:overloaded"
_views = msgspec.msgpack.Decoder(ClusterView)


class Address(NamedTuple):
    """Where a node listens."""

    host: str
    port: int
    tls: bool = False


Answer = tuple[int, bytes]
Ended = Callable[[Answer | None], None]
"""Called with the response, or with None if the connection ended first (outcome unknown)."""
Then = Callable[[int, bytes], None]
"""Called with the status and the body of a response."""


class Lost(ConnectionError):
    """The connection ended before the response, so the outcome is unknown."""


class Connection(asyncio.Protocol):
    """One connection with at most one request in flight.

    The response goes to a callback in the loop iteration that read it. Waking a task instead would
    double the cost.
    """

    def __init__(self) -> None:
        self._transport: asyncio.Transport | None = None
        self._ended: Ended | None = None
        self._buffer = bytearray()
        """The bytes received so far of a fragmented response."""
        self._status = 0
        self._body_at = 0
        self._end = 0
        """Length of the response being received, or 0 until its head is complete."""
        self._identity = b""
        """The Host header line, and the Authorization line if there is an API key."""

    @classmethod
    async def open(cls, address: Address) -> Connection:
        """Connect; raises OSError."""
        loop = asyncio.get_running_loop()
        _, connection = await loop.create_connection(
            cls, address.host, address.port, ssl=_tls_context() if address.tls else None
        )
        identity = f"Host: {address.host}:{address.port}\r\n"
        if key := os.environ.get("TIMEBALL_API_KEY", "").strip():
            identity += f"Authorization: Bearer {key}\r\n"
        connection._identity = identity.encode()
        return connection

    @property
    def closed(self) -> bool:
        """Whether another connection is needed."""
        return self._transport is None or self._transport.is_closing()

    async def get(self, path: bytes) -> Answer:
        """Send a GET and return the MessagePack response. Raises Lost."""
        answered: asyncio.Future[Answer | None] = asyncio.get_running_loop().create_future()

        def ended(answer: Answer | None) -> None:
            # A timeout may have cancelled the future before the connection ends.
            if not answered.done():
                answered.set_result(answer)

        self._send(
            b"GET %b HTTP/1.1\r\n%bAccept: application/msgpack\r\n\r\n" % (path, self._identity),
            ended,
        )
        answer = await answered
        if answer is None:
            raise Lost
        return answer

    def post(self, path: bytes, body: bytes, ended: Ended, extra: bytes = b"") -> None:
        """Send a MessagePack body; `extra` are whole header lines."""
        self._send(
            b"POST %b HTTP/1.1\r\n%bContent-Type: application/msgpack\r\n"
            b"Content-Length: %d\r\n%b\r\n%b" % (path, self._identity, len(body), extra, body),
            ended,
        )

    def close(self) -> None:
        """Close the connection. A request in flight is lost."""
        if self._transport is not None:
            self._transport.abort()

    def _send(self, request: bytes, ended: Ended) -> None:
        assert self._ended is None, "one request at a time"
        if self._transport is None or self._transport.is_closing():
            ended(None)
            return
        self._ended = ended
        self._transport.write(request)

    # --- asyncio.Protocol --------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Connected."""
        self._transport = cast(asyncio.Transport, transport)  # uvloop's is no subclass of it

    def data_received(self, data: bytes) -> None:
        """Handle a whole response (the common case) or a part of one."""
        buffer = self._buffer
        received: bytes | bytearray = data
        if buffer:
            buffer += data
            received = buffer
        if (not self._end and not self._read_head(received)) or len(received) < self._end:
            if not buffer:
                buffer += data
            return
        ended = self._ended
        self._ended = None
        if ended is None or len(received) > self._end:
            # This is put back, so that `connection_lost` reports the request as lost.
            self._ended = ended
            self.close()  # unsolicited response
            return
        body = bytes(received[self._body_at :])
        buffer.clear()
        self._end = 0
        ended((self._status, body))

    def connection_lost(self, exc: Exception | None) -> None:  # noqa: ARG002
        """Either side closed the connection."""
        self._transport = None
        ended = self._ended
        self._ended = None
        if ended is not None:
            ended(None)

    def _read_head(self, received: bytes | bytearray) -> bool:
        at = received.find(_HEAD_END)
        if at < 0:
            return False
        length = _LENGTH.search(received, 0, at)
        if length is None:
            self.close()  # no node sends such a response
            return False
        self._status = int(received[9:12])
        self._body_at = at + len(_HEAD_END)
        self._end = self._body_at + int(length[1])
        return True


class Leaders:
    """Tracks the leader, and looks it up again when a connection suspects a change."""

    def __init__(self, urls: Sequence[str]) -> None:
        self._addresses = [_address(url) for url in urls]
        self._current: Address | None = None
        self._search = asyncio.Lock()

    async def find(self) -> Address:
        """Wait for a node that leads and serves."""
        while self._current is None:
            # All connections lose the leader at once, and one search serves them all.
            async with self._search:
                if self._current is None:
                    self._current = await self._query_all()
            if self._current is None:
                await asyncio.sleep(PAUSE_S)
        return self._current

    def suspect(self, address: Address) -> None:
        """Record that a node did not respond as a leader would."""
        if self._current == address:
            self._current = None

    async def _query_all(self) -> Address | None:
        for address in self._addresses:
            view = await _query(address)
            if view is not None and view.serving:
                return address
        return None


def _address(url: str) -> Address:
    parts = urlsplit(url)
    assert parts.hostname is not None, url
    tls = parts.scheme == "https"
    return Address(parts.hostname, parts.port or (443 if tls else 80), tls)


@functools.cache
def _tls_context() -> ssl.SSLContext:
    return verifying_context(os.environ.get("TIMEBALL_CA_FILE") or None)


async def _query(address: Address) -> ClusterView | None:
    try:
        async with asyncio.timeout(1.0):
            connection = await Connection.open(address)
            try:
                status, body = await connection.get(b"/v1/cluster")
            finally:
                connection.close()
    except OSError, TimeoutError:
        return None
    return _views.decode(body) if status == 200 else None


class LeaderConnection:
    """A connection to the current leader, for one request at a time."""

    def __init__(self, leaders: Leaders) -> None:
        self._leaders = leaders
        self._loop = asyncio.get_running_loop()
        self._address: Address | None = None
        self._connection: Connection | None = None
        self._request = (b"", b"", b"")
        self._then: Then | None = None
        self._sent_at: float | None = None
        self._recovery: asyncio.Task[None] | None = None
        self._closed = False
        self.repeats = 0
        """Requests retried because their outcome was unknown or there was no leader."""
        self.internal_errors = 0
        """Number of those retries that were caused by an internal server error."""
        self.handshakes_ms: list[float] = []
        """See `Record`."""

    def post(self, path: bytes, body: bytes, then: Then, extra: bytes = b"") -> None:
        """Retry until a node handles the request. The response may be an overload (`BUSY`)."""
        assert self._then is None, "one request at a time"
        self._request = (path, body, extra)
        self._then = then
        self._send()

    async def connect(self) -> None:
        """Have a connection before the first request needs it."""
        while self._connection is None or self._connection.closed:
            self._address = await self._leaders.find()
            try:
                began_s = self._loop.time()
                self._connection = await Connection.open(self._address)
                if self._address.tls and self._then is not None:
                    self.handshakes_ms.append((self._loop.time() - began_s) * 1_000)
            except OSError:
                await self._reconnect()

    def close(self) -> None:
        """Close the connection and abandon any request in flight."""
        self._closed = True
        if self._recovery is not None:
            self._recovery.cancel()
        if self._connection is not None:
            self._connection.close()

    def drop_if_stuck(self, now: float) -> None:
        """Close a connection whose request has had no response for too long."""
        stuck = self._sent_at is not None and now - self._sent_at > STUCK_S
        if stuck and self._connection is not None:
            self._connection.close()

    def _send(self) -> None:
        if self._connection is None or self._connection.closed:
            self._recovery = self._loop.create_task(self._send_connected())
            return
        self._sent_at = self._loop.time()
        path, body, extra = self._request
        self._connection.post(path, body, self._ended, extra)

    def _ended(self, answer: Answer | None) -> None:
        self._sent_at = None
        if answer is not None:
            status, body = answer
            # A 503 means either an overload, which the generator must see, or a node that cannot
            # serve now, which needs a search for the leader.
            if status not in UNAVAILABLE or _OVERLOADED in body:
                then = self._then
                # This is cleared before the call, because `then` usually posts the next request.
                self._then = None
                assert then is not None
                then(status, body)
                return
            # A 500 is a defect of the node. It is retried, but the report must show it.
            if status == INTERNAL_ERROR:
                self.internal_errors += 1
        if not self._closed:
            self.repeats += 1
            self._recovery = self._loop.create_task(self._reconnect_and_send())

    async def _send_connected(self) -> None:
        await self.connect()
        self._send()

    async def _reconnect_and_send(self) -> None:
        await self._reconnect()
        await self._send_connected()

    async def _reconnect(self) -> None:
        if self._connection is not None:
            self._connection.close()
        self._connection = None
        if self._address is not None:
            self._leaders.suspect(self._address)
        await asyncio.sleep(PAUSE_S)


@contextlib.asynccontextmanager
async def watching(lines: Sequence[LeaderConnection]) -> AsyncIterator[None]:
    """Drop stuck connections while the block runs, and close all of them afterwards."""
    loop = asyncio.get_running_loop()

    # One sweep costs less than a timer for each request.
    async def watch() -> None:
        while True:
            await asyncio.sleep(1.0)
            for line in lines:
                line.drop_if_stuck(loop.time())

    task = loop.create_task(watch())
    try:
        yield
    finally:
        task.cancel()
        for line in lines:
            line.close()


def count_retries(record: Record, lines: Sequence[LeaderConnection]) -> None:
    """Add the retries and handshakes of these connections to a generator's record."""
    record.repeats = sum(line.repeats for line in lines)
    record.internal_errors = sum(line.internal_errors for line in lines)
    record.handshakes_ms = tuple(each for line in lines for each in line.handshakes_ms)
