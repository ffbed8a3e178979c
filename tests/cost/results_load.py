"""Reads the results of one batch in a loop. It counts both the client and a leader."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any
from unittest.mock import patch

from cost.leader_load import make_leader
from timeball.client import Client, task
from timeball.client.messages import Success
from timeball.client.testing.virtual_time import VirtualTime
from timeball.client.transport.async_connection import Connection
from timeball.client.transport.async_pool import AsyncPool
from timeball.cluster.http.connection import Connection as NodeConnection
from timeball.cluster.server.node import Node

URL = "http://127.0.0.1:1"


@task
async def echo(number: int) -> int:
    return number


class Pipe(asyncio.Transport):
    """One direction of a connection. For the client, it also stands in for the socket."""

    def __init__(self, receive: Callable[[bytes], None]) -> None:
        super().__init__({"peername": self.getpeername()})
        self._receive = receive

    def write(self, data: Any) -> None:
        asyncio.get_running_loop().call_soon(self._receive, bytes(data))

    def getpeername(self) -> tuple[str, int]:
        return "127.0.0.1", 1

    def is_closing(self) -> bool:
        return False

    def get_write_buffer_size(self) -> int:
        return 0

    def _ignore(self, *_: object) -> None:
        pass

    set_write_buffer_limits = shutdown = abort = close = _ignore


@asynccontextmanager
async def client_of(node: Node, requests: list[bytes] | None = None) -> AsyncIterator[Client]:
    """Yield a client with its usual transport. `requests` gets all that it sends."""

    async def connect(_pool: AsyncPool, _url: str, *_until_s: float) -> Connection:
        theirs = NodeConnection(node.http)

        def receive(data: bytes) -> None:
            if requests is not None:
                requests.append(data)
            theirs.data_received(data)

        line = Pipe(receive)
        ours = Connection(line, set())
        ours.connection_made(line)
        theirs.connection_made(Pipe(ours.data_received))
        return ours

    with patch.object(AsyncPool, "connect", connect):
        async with Client(URL) as client:
            yield client


async def run_all(client: Client) -> None:
    """Complete the due jobs of `echo`, as its worker would."""
    while held := (await client.claim(worker="w", max_executions=500, wait_ms=0)).executions:
        results = [Success(x.execution_id, x.token, x.payload["args"]["number"]) for x in held]
        await client.complete(results)


async def run(virtual: VirtualTime, executions: int, meter: Callable[[], int]) -> int:
    """Run the executions, and return how far `meter` advances while their results are read."""
    node = make_leader(lambda: virtual.now_ms)
    await node.group.consensus.start()
    await asyncio.sleep(0.1)  # of virtual time: raising the feature level takes a second entry
    async with client_of(node) as client:
        await run_all(client)  # without a claim, the enqueue would warn that no worker exists
        jobs = await echo.submit_many(client, [(number,) for number in range(executions)])
        await run_all(client)
        began = meter()
        results = [await job.result() for job in jobs]
        cost = meter() - began
    assert results == list(range(executions))
    return cost
