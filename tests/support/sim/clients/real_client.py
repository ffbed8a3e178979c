"""The real clients on the simulated network, with a check of their deadlines."""

import asyncio
import contextlib
import random
import warnings
from collections.abc import Iterable, Sequence
from functools import partial
from typing import Any

from support.sim import threads
from support.sim.checks.deadlines import Deadlines
from support.sim.clients.base import Environment
from support.sim.http import Lost, Refused, Stream, node_at, render_request
from support.sim.loop import Process
from support.sim.node import Place
from timeball.client import Client, SyncClient, messages
from timeball.client.api.base import Environment as ClientEnvironment
from timeball.client.api.base import loop_ms
from timeball.client.api.batching import LoopBatcher
from timeball.client.api.connection import InsecureKeyWarning
from timeball.client.errors import NotCaughtUp, OutcomeUnknown, Overloaded, StorageFull, Unavailable
from timeball.client.transport.failover import FailureKind
from timeball.client.transport.flow import NoReply, Reply, Send, Steps
from timeball.client.transport.http import SyncTransport, drive
from timeball.client.transport.scopes import PerLoop
from timeball.client.transport.sse import SILENCE_MS

TEMPORARY = (NotCaughtUp, OutcomeUnknown, Overloaded, StorageFull, Unavailable)
"""The errors that faults and full queues cause."""


def urls_of(places: Iterable[Place]) -> list[str]:
    return [f"http://{one.settings.node(one.name).http}" for one in places]


def real_client(
    around: Environment,
    urls: Sequence[str],
    place: str,
    process: Process,
    rng: random.Random,
    **options: Any,
) -> Client:
    """Return a client that runs in `process`, at this place of the network."""
    # The simulated network has no TLS.
    with warnings.catch_warnings(action="ignore", category=InsecureKeyWarning):
        client = Client(
            rng.sample(urls, len(urls)),
            rng=random.Random(rng.random()),
            transport=_Transport(around, place, process),
            surroundings=ClientEnvironment(around.true_ms),
            **options,
        )
    # A client with a transport of its own would share requests only if it gathers creates.
    client._batchers = client._batchers or PerLoop(partial(LoopBatcher, None))
    Deadlines(around.loop, process, around.violated, around.history.counts).watch(client)
    return client


def real_sync_client(
    around: Environment,
    urls: Sequence[str],
    place: str,
    process: Process,
    rng: random.Random,
    **options: Any,
) -> SyncClient:
    """Like `real_client`, for the simulated threads of a process."""
    client = SyncClient(
        rng.sample(urls, len(urls)),
        rng=random.Random(rng.random()),
        transport=_BlockingTransport(_Transport(around, place, process)),
        monotonic_ms=loop_ms,
        **options,
    )
    Deadlines(around.loop, process, around.violated, around.history.counts).watch(client.stepped)
    return client


async def drain(client: Client, queue: str) -> None:
    """Complete the jobs of a queue for ever."""
    while True:
        with contextlib.suppress(OutcomeUnknown, Overloaded, StorageFull, Unavailable):
            claimed = await client.claim(
                worker=queue, queue=queue, max_executions=50, wait_ms=8_000, lease_ms=1_500
            )
            if held := claimed.executions:
                await client.complete([messages.Success(x.execution_id, x.token) for x in held])
                await asyncio.sleep(0.3)


class _BlockingTransport(SyncTransport):
    """Blocks the caller's simulated thread for each call."""

    def __init__(self, transport: _Transport) -> None:
        self._transport = transport

    async def drive(self, steps: Steps[Any]) -> Any:
        return threads.block(self._transport.drive(steps))

    async def close(self) -> None:
        return


class _Transport:
    """Sends each attempt of a call over a simulated stream."""

    def __init__(self, around: Environment, place: str, process: Process) -> None:
        self._around = around
        self._place = place
        self._process = process

    async def drive(self, steps: Steps[Any]) -> Any:
        return await drive(steps, self._send)

    async def close(self) -> None:
        return

    async def open(self, send: Send) -> _Body | Reply | NoReply:
        request = render_request(send.method, send.path, b"", dict(send.headers))
        stream = self._around.web.open(self._place, self._process, node_at(send.url), request)
        body = _Body(stream, self._process)
        try:
            answer = await asyncio.wait_for(stream.answered, send.timeout_ms / 1000)
        except (Refused, Lost, TimeoutError) as error:
            await body.close()
            return NoReply(FailureKind.BROKEN, str(error))
        if answer.status == 200:
            return body
        await body.close()
        if answer.status == 500:
            self._around.broken(f"{send.path} was answered with 500: {answer.body[:200]!r}")
        return Reply(answer.status, answer.headers.get("Content-Type", ""), answer.body)

    async def _send(self, send: Send) -> Reply | NoReply:
        around, place, node = self._around, self._place, node_at(send.url)
        request = render_request(send.method, send.path, send.body or b"", dict(send.headers))
        timeout_s = send.timeout_ms / 1000
        began_s = around.loop.time()
        try:
            answer = await around.web.ask(place, self._process, node, request, timeout_s)
        except Refused as error:
            return NoReply(FailureKind.UNREACHABLE, str(error))
        except Lost as error:
            around.log("unanswered", place, node, send.path, "Lost")
            is_late = around.loop.time() >= began_s + timeout_s
            return NoReply(FailureKind.TIMED_OUT if is_late else FailureKind.BROKEN, str(error))
        around.log("answer", place, node, send.path, answer.status)
        around.history.counts["batches of real clients"] += send.path == "/v1/jobs/batch"
        if answer.status == 500:
            around.broken(f"{send.path} was answered with 500: {answer.body[:200]!r}")
        header = answer.headers.get
        return Reply(
            status=answer.status,
            content_type=header("Content-Type", ""),
            body=answer.body,
            retry_after=header("Retry-After", ""),
            applied_index=header("Timeball-Applied-Index", ""),
            idempotent="Timeball-Idempotent" in answer.headers,
            leader=header("Timeball-Leader", ""),
        )


class _Body:
    """A response that arrives in parts."""

    def __init__(self, stream: Stream, process: Process) -> None:
        self._stream = stream
        self._process = process

    async def read(self) -> bytes | NoReply:
        try:
            part = await asyncio.wait_for(self._stream.parts.get(), SILENCE_MS / 1000)
        except TimeoutError:
            return NoReply(FailureKind.TIMED_OUT, "the stream is silent")
        return part if isinstance(part, bytes) else NoReply(FailureKind.BROKEN, str(part))

    async def close(self) -> None:
        self._stream.web.close(self._process, self._stream)
