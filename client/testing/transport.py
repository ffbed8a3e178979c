"""Connects clients to the in-process node: requests are passed as objects, without sockets.

It behaves like a network in two ways. A request that is cancelled or times out is also cancelled in
the node, as if its connection had closed. And the network can be cut.
"""

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine
from typing import Any

from timeball.client.api.executions import MAX_WAIT_S
from timeball.client.testing.dormancy import Dormancy
from timeball.client.transport.failover import FailureKind
from timeball.client.transport.flow import NoReply, Reply, Send, Steps
from timeball.client.transport.http import drive
from timeball.client.transport.http1 import ClientClosed
from timeball.cluster.dev.embedded import Request, Response, Stream, StreamBroken

_LONGEST_WAIT_S = 30 * 86_400

Run = Callable[[Coroutine[Any, Any, Any]], Awaitable[Any]]
"""Awaits a coroutine that must run in the cluster's event loop."""


def _in_place[T](work: Coroutine[Any, Any, T]) -> Awaitable[T]:
    return work


class VirtualNetwork:
    """The network between one node and all its clients: connected, cut, or shut down."""

    def __init__(
        self, handle: Callable[[Request], Awaitable[Response]], dormancy: Dormancy | None = None
    ) -> None:
        # `Dormancy` splits a longer poll into ones that the node accepts, and skips the idle time.
        self.max_wait_s = MAX_WAIT_S if dormancy is None else _LONGEST_WAIT_S
        """The length of one long poll for a result."""
        self._dormancy = dormancy
        self._handle = handle
        self._cut = False
        self._gone = False
        self._in_flight: set[asyncio.Timeout] = set()

    def cut(self) -> None:
        """Drop the requests in flight, and block new ones until `mend`."""
        self._cut = True
        if self._dormancy is not None:
            # A held response is not among the requests in flight,
            # so its poll would miss the outage.
            self._dormancy.wake()
        now_s = asyncio.get_running_loop().time()
        for limit in self._in_flight:
            limit.reschedule(now_s)

    @property
    def is_cut(self) -> bool:
        return self._cut

    def mend(self) -> None:
        self._cut = False

    def end(self) -> None:
        """Shut down for good. Any further request is a mistake in the test and raises."""
        self._gone = True
        self.cut()

    async def send(self, send: Send) -> Reply | NoReply:
        """Send one request to the node. Raises RuntimeError if the node has shut down."""
        if self._dormancy is None:
            return await self._send(send)
        return await self._dormancy.send(send, self._send)

    async def _send(self, send: Send) -> Reply | NoReply:
        response = await self._ask(send)
        return response if isinstance(response, NoReply) else _reply(response)

    async def open(self, send: Send, run: Run = _in_place) -> DirectStream | Reply | NoReply:
        """Open a stream from the node, to be read through `run`. Raises like `send`."""
        response = await self._ask(send)
        if isinstance(response, NoReply):
            return response
        stream = response.stream
        return _reply(response) if stream is None else DirectStream(self, stream, run)

    async def next_part(
        self, parts: AsyncGenerator[bytes], limit_ms: int | None = None
    ) -> bytes | NoReply:
        """Wait for the next part of a stream: empty at its end."""
        if self._cut:
            return NoReply(FailureKind.BROKEN, "the network is disconnected")
        try:
            return await self._until_cut(anext(parts, b""), limit_ms and limit_ms / 1_000)
        except StreamBroken:
            return NoReply(FailureKind.BROKEN, "the node ended the stream")
        except TimeoutError:
            return NoReply(FailureKind.BROKEN, "the network is disconnected")

    async def _ask(self, send: Send) -> Response | NoReply:
        self._check()
        if self._cut:
            # This kind tells the client that nothing was sent.
            # After `BROKEN`, a write may be applied.
            return NoReply(FailureKind.UNREACHABLE, "the network is disconnected")
        path, _, query = send.path.partition("?")
        request = Request(
            method=send.method,
            path=path,
            query=query,
            headers={name.lower(): value for name, value in send.headers.items()},
            body=send.body or b"",
        )
        try:
            return await self._until_cut(self._handle(request), send.timeout_ms / 1_000)
        except TimeoutError:
            self._check()
            if self._cut:
                return NoReply(FailureKind.BROKEN, "the network is disconnected")
            return NoReply(FailureKind.TIMED_OUT, f"{send.timeout_ms} ms passed")

    async def _until_cut[T](self, work: Awaitable[T], timeout_s: float | None) -> T:
        """Await `work`. Raises TimeoutError also when the network is cut."""
        async with asyncio.timeout(timeout_s) as limit:
            self._in_flight.add(limit)
            try:
                return await work
            finally:
                self._in_flight.discard(limit)

    def _check(self) -> None:
        if self._gone:
            raise ClientClosed(
                "the cluster has shut down: stop workers and await calls before that"
            )


def _reply(response: Response) -> Reply:
    return Reply(
        status=response.status,
        content_type=response.content_type,
        body=response.body,
        retry_after=response.headers.get("Retry-After", ""),
        applied_index=response.headers.get("Timeball-Applied-Index", ""),
        idempotent="Timeball-Idempotent" in response.headers,
    )


class DirectStream:
    """A response of the node that arrives in parts."""

    def __init__(self, way: VirtualNetwork, stream: Stream, run: Run) -> None:
        self._network = way
        self._parts = stream.parts
        self._run = run

    async def read(self, limit_ms: int | None = None) -> bytes | NoReply:
        """Wait for the next part: empty at the end, NoReply if the stream broke."""
        part: bytes | NoReply = await self._run(self._network.next_part(self._parts, limit_ms))
        return part

    async def close(self) -> None:
        await self._run(self._close())

    async def _close(self) -> None:
        await self._parts.aclose()


class DirectTransport:
    """The transport of one `Client`. Without `run`, it works only in the cluster's event loop."""

    def __init__(self, way: VirtualNetwork, run: Run = _in_place) -> None:
        self._network = way
        self._run = run
        self._closed = False
        self.max_wait_s = way.max_wait_s

    async def drive[T](self, steps: Steps[T]) -> T:
        """Run a flow; return its value or raise its exception."""
        if self._closed:
            raise ClientClosed("the client is closed")
        value: T = await self._run(drive(steps, self._network.send))
        return value

    async def open(self, send: Send) -> Any:
        """Send a request for a stream; anything but a success is read whole."""
        if self._closed:
            raise ClientClosed("the client is closed")
        return await self._run(self._network.open(send, self._run))

    async def close(self) -> None:
        self._closed = True


def blocking_transport(
    way: VirtualNetwork, run: Callable[[Coroutine[Any, Any, Any]], Any]
) -> DirectTransport:
    """Return the transport of a `SyncClient`: `run` blocks, so it never suspends the caller."""

    async def block[T](work: Coroutine[Any, Any, T]) -> Any:
        return run(work)

    return DirectTransport(way, block)
