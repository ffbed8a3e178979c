"""Runs a `Worker` with default options and a task that does nothing, at 10,000 jobs a second.

A real leader would cost more than the worker, so prepared responses stand in for it. They replace
only the sockets: the client still writes and parses HTTP.
"""

import asyncio
import gc
from collections import deque
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

from msgspec import Raw, msgpack

from timeball.client import Client, Delivery, Worker, task
from timeball.client.testing.virtual_time import VirtualTime
from timeball.client.transport.async_connection import Connection
from timeball.client.transport.async_pool import AsyncPool
from timeball.client.worker.watchdog import Watchdog

JOBS_PER_MS = 10
COMMIT_MS = 10
"""The leader responds this often."""
AHEAD_MS = 20
HEAD = b"HTTP/1.1 200 OK\r\nContent-Type: application/msgpack\r\nContent-Length: %d\r\n\r\n"


@task
async def nothing(text: str) -> None:
    pass


def delivery(number: int, due_ms: int) -> Raw:
    job_id, payload = f"{number:016x}", nothing.envelope("x" * 100)
    name = f"{job_id}-{due_ms}"
    times = {"nominal_ms": due_ms, "due_ms": due_ms, "lease_ms": 10_000, "timeout_ms": 0}
    rest = {"idempotency_key": name, "payload": payload, "task": nothing.name}
    return Raw(msgpack.encode(Delivery(name, job_id, "default", number, 1, 5, **times, **rest)))


class ScriptedLeader:
    """Delivers a steady flow of jobs ahead of their due times, and accepts every completion."""

    def __init__(self, start_ms: int, executions: int) -> None:
        self._start_ms = start_ms
        self._jobs = [delivery(n + 1, start_ms + n // JOBS_PER_MS) for n in range(executions)]
        self._delivered = 0
        self._claims: deque[tuple[Connection, dict[str, Any]]] = deque()
        self._reports: deque[Connection] = deque()

    async def connect(self, _url: str, *_until_s: float) -> Connection:
        """Replaces `AsyncPool.connect`."""
        line: Any = SimpleNamespace(
            write=lambda request: self._receive(connection, request),
            getpeername=lambda: ("127.0.0.1", 1),
            get_write_buffer_size=lambda: 0,
            is_closing=lambda: False,
            shutdown=lambda _: None,
            abort=lambda: None,
        )
        connection = Connection(line, set())
        connection.connection_made(line)
        return connection

    def _receive(self, connection: Connection, request: bytes) -> None:
        """Other requests, such as the worker's description, get no response."""
        if request.startswith(b"POST /v1/claims "):
            self._claims.append((connection, msgpack.decode(request.partition(b"\r\n\r\n")[2])))
        elif request.startswith(b"POST /v1/executions/complete "):
            self._reports.append(connection)
        elif request.startswith(b"POST /v1/claims/withdraw "):
            respond(connection, {"results": []})

    def commit(self, now_ms: int) -> None:
        """Respond to the reports, and to the claims for which there are jobs."""
        while self._reports:
            respond(self._reports.popleft(), {"results": []})
        ready = min((now_ms + AHEAD_MS - self._start_ms) * JOBS_PER_MS, len(self._jobs))
        while self._claims and self._delivered < ready:
            connection, claim = self._claims.popleft()
            jobs = self._jobs[self._delivered : ready][: claim["max_executions"]]
            self._delivered += len(jobs)
            flags = {"reserved": True, "may_prefetch": True, "now_ms": now_ms}
            respond(connection, {"request_id": claim["request_id"], "executions": jobs, **flags})


def respond(connection: Connection, message: object) -> None:
    body = msgpack.encode(message)
    connection.data_received(HEAD % len(body) + body)


async def run(virtual: VirtualTime, executions: int, meter: Callable[[], int]) -> int:
    """Run the executions, and return how far `meter` has advanced."""
    leader = ScriptedLeader(virtual.now_ms, executions)
    # The watchdog and a timerfd wake in real time, so they would cost more on a slower machine.
    with (
        patch.object(AsyncPool, "connect", leader.connect),
        patch.object(Watchdog, "start"),
        patch("timeball.client.worker.upcoming.HAS_TIMERFD", False),
    ):
        async with (
            Client("http://127.0.0.1:1") as client,
            Worker(client, tasks=[nothing]) as worker,
        ):
            gc.collect()
            gc.freeze()  # else the cost would depend on what this process has imported
            began = meter()
            async with asyncio.timeout(executions / JOBS_PER_MS / 1_000 + 1):
                while worker.counts["completed"] < executions:
                    await asyncio.sleep(COMMIT_MS / 1_000)
                    leader.commit(virtual.now_ms)
            return meter() - began
