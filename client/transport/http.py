"""The transports of `Client` and `SyncClient`, which run a flow over keep-alive connections.

A *flow* is the retry loop of one call, without I/O. It asks for one request (`Send`) or one `Pause`
at a time. A transport never sends again by itself, because only the flow knows whether a repeat is
safe. So a network error is not raised, but returned to the flow as a `NoReply`.

The two transports differ only in their pools: one waits in an event loop, and the other blocks its
thread. A plain request goes through `send`, its `ConnectionQueue` if it has one, and `_exchange`.

    ticket      has the time limits of one request, which its waits in this client may move
    spare time  how far a wait that is no outage may move the call's deadline (`Ticket.excuse`)
    link        this process's use of a directory (`dir:`); it starts that directory's node
    injected    said of an error that no node has caused, such as a signal handler's. It ends only
                the call of its own thread, and not those that share the request.
"""

import asyncio
import socket
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from functools import partial
from typing import Any, Protocol

from timeball.client.errors import TimeballError
from timeball.client.runtime import running
from timeball.client.runtime.directory_layout import LOG, is_directory
from timeball.client.transport.async_connection import Connection
from timeball.client.transport.async_pool import AsyncPool
from timeball.client.transport.connection_queues import ConnectionQueue, ConnectionQueues, Ticket
from timeball.client.transport.directory.access import UnusableDirectory
from timeball.client.transport.directory.link import POLL_S, DirectoryLink
from timeball.client.transport.failover import FailureKind
from timeball.client.transport.flow import NoReply, Pause, Reply, Send, Steps, needs_another_node
from timeball.client.transport.http1 import (
    CONNECT_TIMEOUT_MS,
    Endpoints,
    Response,
    closed_error,
    interrupted,
    unreachable,
)
from timeball.client.transport.injected import mark_injected
from timeball.client.transport.scopes import PerLoop, PerProcess
from timeball.client.transport.sse import SILENCE_MS
from timeball.client.transport.sync_pool import SyncConnection, SyncPool
from timeball.client.transport.tls import TrustStore


class Pool[C: Connection | SyncConnection](Protocol):
    """What a transport needs of `AsyncPool` and `SyncPool`, which describe the methods."""

    queues: ConnectionQueues

    def now_s(self) -> float: ...
    def take(self, url: str) -> C | None: ...
    def put(self, url: str, connection: C) -> None: ...
    def avoid(self, url: str, failed: C) -> None: ...
    async def connect(self, url: str, until_s: float, tls_until_s: float) -> C: ...
    async def adopt(self, sock: socket.socket) -> C: ...


async def drive[T](
    steps: Steps[T],
    send: Callable[[Send], Awaitable[Reply | NoReply]],
    sleep: Callable[[float], Awaitable[None]] | None = None,
) -> T:
    """Run a flow; return its value or raise its exception. By default it sleeps in the loop."""
    try:
        step = next(steps)
        while True:
            if isinstance(step, Pause):
                await (sleep or asyncio.sleep)(step.pause_ms / 1_000)
                step = steps.send(None)
            else:
                step = steps.send(await send(step))
    except StopIteration as stop:
        value: T = stop.value
        return value
    finally:
        steps.close()


class HttpTransport:
    """Makes HTTP exchanges on the connections of the caller's pool."""

    _pools: PerLoop[AsyncPool] | PerProcess[SyncPool]

    def __init__(self, trust: TrustStore, urls: Sequence[str]) -> None:
        """`urls` are those of the client. If one names a directory, there is no other."""
        self._endpoints = Endpoints(trust, urls)
        self._links: PerProcess[DirectoryLink] | None = None
        """None unless the address is a directory."""
        if urls and is_directory(urls[0]):
            self._links = PerProcess(partial(DirectoryLink, urls[0]))
        self._closed = False

    def drive[T](self, steps: Steps[T]) -> Coroutine[Any, Any, T]:
        """Run a flow; return its value or raise its exception."""
        return drive(steps, self.send, self._sleep)

    async def open(self, send: Send) -> OpenedStream | Reply | NoReply:
        """Send a request for a stream; anything but a success is read whole."""
        pool: Pool[Any] = self._pools.get()
        # A stream's `left_ms` is its reader's whole wait, not the limit for opening it. With 0,
        # the wait for a connection ends with the attempt, so the caller can try another node.
        ticket = Ticket(send._replace(left_ms=0), pool.now_s(), pool.queues.stalls)
        calls = self._calls_in_flight()
        calls.add(ticket)
        try:
            opened: OpenedStream | Reply | NoReply | None = await self._wait_for_node(pool, ticket)
            if opened is None:
                opened = await self._open(pool, ticket)
        finally:
            calls.discard(ticket)
        return opened if isinstance(opened, OpenedStream) else ticket.with_queued_time(opened)

    async def send(self, send: Send) -> Reply | NoReply:
        """Send one request to one node, once; redirects are never followed."""
        pool: Pool[Any] = self._pools.get()
        ticket = Ticket(send, pool.now_s(), pool.queues.stalls)
        calls = self._calls_in_flight()
        # This comes before the check that the node is up, or another thread could release the
        # directory in between.
        calls.add(ticket)
        try:
            reply: Reply | NoReply | None = None
            if self._links is not None:
                reply = await self._wait_for_node(pool, ticket)
            if reply is None:
                queue = pool.queues.requests.get(send.traffic)
                if queue is None:  # this class has no limit, as with long polls
                    reply = await self._exchange(pool, ticket)
                else:
                    reply = await self._exchange_in_turn(pool, ticket, queue)
        except TimeballError as error:
            # Only the flow turns a response into such an error, so this one came from outside.
            mark_injected(error)
            raise
        finally:
            calls.discard(ticket)
        # The flow needs the waits in this client: it moves its deadline by the spare time that was
        # used, and must not take a long queue for a freeze of this process.
        return ticket.with_queued_time(reply)

    def release_directory(self) -> None:
        """Let a directory's node end until the next call, unless one is in flight. Thread-safe."""
        if self._links is not None:
            self._links.get().release()

    def _calls_in_flight(self) -> set[object]:
        """Return the calls that keep a directory's node alive. Without one, nothing reads them."""
        return set() if self._links is None else self._links.get().calls

    def _take[C: Connection | SyncConnection](self, pool: Pool[C], url: str) -> C | None:
        """Return an idle connection, but none from before a directory was opened again.

        The directory may have been deleted and created again. The old one's node must get no job.
        """
        while (connection := pool.take(url)) is not None:
            if self._links is None or connection.idle_since_s >= self._links.get().opened_s:
                return connection
            connection.close()
        return None

    async def _exchange_in_turn[C: Connection | SyncConnection](
        self, pool: Pool[C], ticket: Ticket, queue: ConnectionQueue
    ) -> Reply | NoReply:
        try:
            failure = await queue.enter(ticket, pool.now_s)
            if failure is not None:
                return failure
            reply = await self._exchange(pool, ticket)
            # If the node is silent, those that wait for it fail over now, and not a few at a time.
            queue.record(ticket, reply, pool.now_s)
            return reply
        finally:
            queue.leave(ticket)

    async def _wait_for_node[C: Connection | SyncConnection](
        self, pool: Pool[C], ticket: Ticket
    ) -> NoReply | None:
        """Wait while a directory's node starts. That is no outage, so it uses the spare time.

        The time until the node's latest progress is spare too, so only a node that hangs fails it.
        """
        if self._links is None:
            return None
        link = self._links.get()
        if link.is_up:
            return None
        spare_ms = ticket.send.spare_ms
        try:
            while not (self._closed or link.is_up or link.poll(pool.now_s())):
                progress_ms = (link.progressed_s - ticket.began_s) * 1_000
                if progress_ms > 0:
                    ticket.send = ticket.send._replace(spare_ms=spare_ms + round(progress_ms))
                ticket.excuse(pool.now_s() - ticket.began_s)
                if pool.now_s() >= ticket.deadline_s:
                    return NoReply(FailureKind.QUEUED, f"its node is still starting; see its {LOG}")
                await self._sleep(POLL_S)
        except UnusableDirectory as error:
            return NoReply(FailureKind.UNUSABLE, str(error))
        finally:
            # Also after a failure: the flow would take an attempt that has outlasted its limit
            # for a freeze of this process, and extend the call.
            ticket.excuse(pool.now_s() - ticket.began_s)
            ticket.restart(pool.now_s())
        return None

    async def _sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    def _mark_closed(self) -> None:
        self._closed = True
        if self._links is not None:
            self._links.get().close()

    async def _open[C: Connection | SyncConnection](
        self, pool: Pool[C], ticket: Ticket
    ) -> OpenedStream | Reply | NoReply:
        """Open a stream. It keeps its connection and closes it, so it takes none from the pool."""
        send = ticket.send
        connection = await self._connect_in_turn(pool, ticket, may_reuse=False)
        if isinstance(connection, NoReply):
            return connection
        stream = None
        try:
            response = connection.request(self._endpoints[send.url].encode(send), streaming=True)
            while not (response.complete or 200 <= response.status < 300):
                await connection.wait(ticket.until_s)
            if response.status >= 300:
                return _avoid_if_failed(response.reply(), send, pool, connection)
            stream = OpenedStream(connection, response, pool.now_s, self._calls_in_flight())
            return stream
        except OSError as error:
            return _avoid_if_failed(interrupted(error, send.timeout_ms), send, pool, connection)
        finally:
            if stream is None:
                connection.close()

    async def _exchange[C: Connection | SyncConnection](
        self, pool: Pool[C], ticket: Ticket
    ) -> Reply | NoReply:
        if self._closed:
            raise closed_error()
        send = ticket.send
        connection: C | NoReply | None = self._take(pool, send.url)
        if connection is None:
            connection = await self._connect_in_turn(pool, ticket)
        if isinstance(connection, NoReply):
            return connection
        try:
            response = connection.request(self._endpoints[send.url].encode(send))
            while not response.complete:
                await connection.wait(ticket.until_s)
        except OSError as error:
            if self._closed:  # `close` has broken the connection, so no retry must follow
                raise closed_error() from None
            return _avoid_if_failed(interrupted(error, send.timeout_ms), send, pool, connection)
        finally:
            # The pool closes it if the response is unfinished, as after a cancellation.
            pool.put(send.url, connection)
        return _avoid_if_failed(response.reply(), send, pool, connection)

    async def _connect_in_turn[C: Connection | SyncConnection](
        self, pool: Pool[C], ticket: Ticket, *, may_reuse: bool = True
    ) -> C | NoReply:
        """Open a connection, a few at a time. The handshakes of a burst would time out together."""
        url = ticket.send.url
        queue = pool.queues.handshakes(ticket.send)
        try:
            failure = await queue.enter(ticket, pool.now_s)
            if failure is not None:
                return failure
            # Another request may have finished during the wait, which saves a handshake.
            freed = self._take(pool, url) if may_reuse else None
            began_s = pool.now_s()
            connection = freed or await self._connect(pool, ticket)
            queue.record(ticket, connection, pool.now_s)
            was_slow = pool.now_s() - began_s > CONNECT_TIMEOUT_MS / 1_000
            # After a slow name lookup, a long poll would time out just before its response.
            if ticket.send.handshake_ms or (was_slow and not isinstance(connection, NoReply)):
                ticket.restart(pool.now_s())
            return connection
        finally:
            queue.leave(ticket)

    async def _connect[C: Connection | SyncConnection](
        self, pool: Pool[C], ticket: Ticket
    ) -> C | NoReply:
        if self._closed:
            raise closed_error()
        try:
            if self._links is None:
                send = ticket.send
                longer_s = min(ticket.turn_s + send.handshake_ms / 1_000, ticket.deadline_s)
                tls_until_s = max(ticket.until_s, longer_s)
                connection = await pool.connect(send.url, ticket.until_s, tls_until_s)
            else:
                connection = await pool.adopt(self._links.get().connect())
        except OSError as error:
            return unreachable(error, self._endpoints.trust)
        if self._closed:  # `close` ran during the handshake, and may have missed this one
            connection.close()
            raise closed_error()
        return connection


class AsyncTransport(HttpTransport):
    """Sends requests over a separate pool for each event loop and process that uses it.

    A connection works only in its own loop, and a forked child must not read its parent's.
    In each pool at most `connections` calls are in flight, and as many requests about leases.
    """

    _pools: PerLoop[AsyncPool]

    def __init__(self, connections: int, trust: TrustStore, urls: Sequence[str] = ()) -> None:
        super().__init__(trust, urls)
        self._pools = PerLoop(partial(AsyncPool, self._endpoints, connections))

    async def close(self) -> None:
        """Close all connections. Requests in flight fail, and further ones are refused."""
        self._mark_closed()
        for pool in self._pools.all():
            await pool.close()


class SyncTransport(HttpTransport):
    """Sends requests from any thread, and keeps at most `connections` idle connections.

    Its coroutines block and never suspend, so one step finishes them without an event loop.
    """

    _pools: PerProcess[SyncPool]

    def __init__(
        self,
        connections: int,
        now_ms: Callable[[], int],
        pause: Callable[[float], None],
        trust: TrustStore,
        urls: Sequence[str] = (),
    ) -> None:
        super().__init__(trust, urls)
        self._pools = PerProcess(partial(SyncPool, self._endpoints, connections, now_ms))
        self._pause = pause

    async def close(self) -> None:
        """Close this process's idle connections, and refuse further requests."""
        self._mark_closed()
        self._pools.get().close()

    async def _sleep(self, seconds: float) -> None:
        try:
            running.sleep(seconds, self._pause)
        except TimeballError as error:  # a sleep has no errors of its own
            mark_injected(error)
            raise


class OpenedStream:
    """A response that arrives in parts, on a connection of its own."""

    def __init__(
        self,
        connection: Connection | SyncConnection,
        response: Response,
        now_s: Callable[[], float],
        calls: set[object],
    ) -> None:
        self._calls = calls
        calls.add(self)  # a directory's node must stay while the stream is open
        self._connection = connection
        self._response = response
        self._now_s = now_s

    async def read(self, limit_ms: int = SILENCE_MS) -> bytes | NoReply:
        """Wait for the next part: empty at the end, NoReply when the stream broke."""
        until_s = self._now_s() + limit_ms / 1_000
        try:
            part = self._response.take()
            while not part and not self._response.complete:
                await self._connection.wait(until_s)
                part = self._response.take()
        except OSError as error:
            return interrupted(error, limit_ms)
        return part

    async def close(self) -> None:
        """Stop reading."""
        self._calls.discard(self)
        self._connection.close()


def _avoid_if_failed[C: Connection | SyncConnection](
    reply: Reply | NoReply, send: Send, pool: Pool[C], connection: C
) -> Reply | NoReply:
    """Return the reply. If its node has failed, make the retry use a connection to another.

    Behind a single URL, such as a load balancer's, a kept connection leads to the same node again.
    """
    if needs_another_node(send, reply):
        pool.avoid(send.url, connection)
    return reply
