"""The transport of `Client`: runs a flow over keep-alive connections in an event loop."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import TypeVar

from timeball.client.transport.async_connection import Connection, OpenedStream
from timeball.client.transport.async_pool import Pool
from timeball.client.transport.failover import FailureKind
from timeball.client.transport.flow import NoReply, Pause, Reply, Send, Steps, needs_another_node
from timeball.client.transport.http1 import Endpoints, closed_error, interrupted, unreachable
from timeball.client.transport.scopes import PerLoop
from timeball.client.transport.tls import TrustStore

T = TypeVar("T")


async def drive(steps: Steps[T], send: Callable[[Send], Awaitable[Reply | NoReply]]) -> T:
    """Run a flow in an event loop; return its value or raise its exception."""
    try:
        step = next(steps)
        while True:
            if isinstance(step, Pause):
                await asyncio.sleep(step.pause_ms / 1_000)
                step = steps.send(None)
            else:
                step = steps.send(await send(step))
    except StopIteration as stop:
        value: T = stop.value
        return value
    finally:
        steps.close()


class AsyncTransport:
    """Sends requests over a separate pool for each event loop and process that uses it.

    In each pool at most `connections` requests per `Lane` are in flight, not counting long polls.
    """

    def __init__(self, connections: int, trust: TrustStore) -> None:
        endpoints = self._endpoints = Endpoints(trust)
        self._pools = PerLoop(lambda: Pool(endpoints, connections))
        self._connections = connections
        self._closed = False

    async def drive(self, steps: Steps[T]) -> T:
        """Run a flow; return its value or raise its exception."""
        return await drive(steps, self.send)

    async def send(self, send: Send) -> Reply | NoReply:
        """Send one request to one node, once; redirects are never followed."""
        pool = self._pools.get()
        slots = pool.slots.get(send.lane)
        if slots is None:
            return await self._exchange(pool, send)
        if slots.locked():
            # Waiting here counts against the whole call, not against the node's attempt.
            deadline_s = pool.loop.time() + send.left_ms / 1_000
            try:
                async with asyncio.timeout_at(deadline_s):
                    await slots.acquire()
            except TimeoutError:
                busy = f"all {self._connections} connections were busy; raise `connections`"
                return NoReply(FailureKind.UNREACHABLE, busy)
            left_ms = max(1, int((deadline_s - pool.loop.time()) * 1_000))
            send = send._replace(timeout_ms=min(send.timeout_ms, left_ms))
        else:
            await slots.acquire()
        try:
            return await self._exchange(pool, send)
        finally:
            slots.release()

    async def open(self, send: Send) -> OpenedStream | Reply | NoReply:
        """Send a request for a stream; anything but a success is read whole."""
        pool = self._pools.get()
        until_s = pool.loop.time() + send.timeout_ms / 1_000
        connection = await self._connect(pool, send.url, until_s)
        if isinstance(connection, NoReply):
            return connection
        stream = None
        try:
            response = connection.request(self._endpoints[send.url].encode(send), streaming=True)
            while not (response.complete or 200 <= response.status < 300):
                await connection.wait(until_s)
            if response.status >= 300:
                return _noted(response.reply(), send, pool, connection)
            stream = OpenedStream(connection, response)
            return stream
        except OSError as error:
            return _noted(interrupted(error, send.timeout_ms), send, pool, connection)
        finally:
            if stream is None:
                connection.close()

    async def close(self) -> None:
        """Close all connections. Requests in flight fail, and further ones are refused."""
        self._closed = True
        for pool in self._pools.all():
            await pool.close()

    async def _exchange(self, pool: Pool, send: Send) -> Reply | NoReply:
        if self._closed:
            raise closed_error()
        until_s = pool.loop.time() + send.timeout_ms / 1_000
        connection = pool.take(send.url) or await self._connect(pool, send.url, until_s)
        if isinstance(connection, NoReply):
            return connection
        try:
            response = connection.request(self._endpoints[send.url].encode(send))
            while not response.complete:
                await connection.wait(until_s)
        except OSError as error:
            if self._closed:
                raise closed_error() from None
            return _noted(interrupted(error, send.timeout_ms), send, pool, connection)
        except asyncio.CancelledError:
            connection.discard_response()
            raise
        finally:
            pool.put(send.url, connection)
        return _noted(response.reply(), send, pool, connection)

    async def _connect(self, pool: Pool, url: str, until_s: float) -> Connection | NoReply:
        if not self._closed:
            try:
                connection = await pool.connect(url, until_s)
            except OSError as error:
                return unreachable(error, self._endpoints.trust)
            if not self._closed:
                return connection
            connection.close()
        raise closed_error()


def _noted(
    reply: Reply | NoReply, send: Send, pool: Pool, connection: Connection
) -> Reply | NoReply:
    """Return the reply. If its node has failed, the retry gets a connection to another."""
    if needs_another_node(send, reply):
        pool.avoid(send.url, connection)
    return reply
