"""The load generators' HTTP client: fragmented responses, lost connections, leader changes."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

import msgspec
import pytest

from timeball.bench.load.generators.http_client import (
    BUSY,
    Address,
    Answer,
    Connection,
    LeaderConnection,
    Leaders,
    Lost,
)
from timeball.client.messages import ClusterView

Respond = Callable[[bytes, bytes], list[bytes]]
"""Maps a request line and body to the fragments of the response. No fragments: close."""


def answer(status: int, body: bytes = b"") -> bytes:
    return b"HTTP/1.1 %d X\r\nDate: now\r\ncontent-length: %d\r\n\r\n%s" % (status, len(body), body)


def view(serving: bool) -> bytes:
    seen = ClusterView(
        cluster="c",
        node="a",
        version="1",
        role="leader" if serving else "follower",
        serving=serving,
        leader="a",
        term=1,
        commit_index=1,
        applied_index=1,
        log_time_ms=1,
        nodes=[],
        queues=[],
        totals={},
    )
    return msgspec.msgpack.encode(seen)


@asynccontextmanager
async def node(respond: Respond) -> AsyncIterator[str]:
    """A server with scripted responses."""

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            while head := await reader.readuntil(b"\r\n\r\n"):
                lines = dict(
                    line.split(b": ", 1) for line in head.split(b"\r\n")[1:] if b": " in line
                )
                body = await reader.readexactly(int(lines.get(b"Content-Length", 0)))
                pieces = respond(head.split(b"\r\n")[0], body)
                if not pieces:
                    break
                for piece in pieces:
                    writer.write(piece)
                    await writer.drain()
                    await asyncio.sleep(0)
        except asyncio.IncompleteReadError:
            return
        finally:
            writer.close()

    server = await asyncio.start_server(serve, "127.0.0.1", 0)
    async with server:
        yield f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"


async def posted(connection: Connection, body: bytes = b"") -> Answer:
    """Return the response to a claim. Raises Lost."""
    answered: asyncio.Future[Answer | None] = asyncio.get_running_loop().create_future()
    connection.post(b"/v1/claims", body, answered.set_result)
    found = await answered
    if found is None:
        raise Lost
    return found


async def posted_by(line: LeaderConnection, body: bytes = b"") -> Answer:
    """Return the response to a create, from whichever node sends it."""
    answered: asyncio.Future[Answer] = asyncio.get_running_loop().create_future()
    line.post(b"/v1/jobs/batch", body, lambda *answer: answered.set_result(answer))
    return await answered


def address(url: str) -> Address:
    return Address("127.0.0.1", int(url.rpartition(":")[2]))


async def test_response_is_parsed_however_it_is_fragmented() -> None:
    whole = answer(200, b"x" * 10)
    async with node(lambda _line, _body: [whole[i : i + 1] for i in range(len(whole))]) as url:
        connection = await Connection.open(address(url))
        for _ in range(2):
            assert await posted(connection, b"body") == (200, b"x" * 10)
        connection.close()


async def test_request_fails_as_lost_when_its_connection_closes() -> None:
    async with node(lambda _line, _body: []) as url:
        connection = await Connection.open(address(url))
        with pytest.raises(Lost):
            await posted(connection)
        with pytest.raises(Lost):
            await posted(connection)


async def test_response_without_content_length_closes_the_connection() -> None:
    async with node(lambda _line, _body: [b"HTTP/1.1 200 X\r\n\r\n"]) as url:
        connection = await Connection.open(address(url))
        with pytest.raises(Lost):
            await posted(connection)


async def test_bench_connection_retries_a_request_until_the_leader_responds() -> None:
    bodies: list[bytes] = []
    leads = "first"

    def first(line: bytes, body: bytes) -> list[bytes]:
        nonlocal leads
        if b"/v1/cluster" in line:
            return [answer(200, view(leads == "first"))]
        bodies.append(body)
        leads = "second"
        return []  # took the request, and died

    def second(line: bytes, body: bytes) -> list[bytes]:
        if b"/v1/cluster" in line:
            return [answer(200, view(leads == "second"))]
        bodies.append(body)
        return [answer(503)] if len(bodies) == 2 else [answer(200, b"done")]

    async with node(first) as one, node(second) as two:
        line = LeaderConnection(Leaders([one, two]))
        assert await posted_by(line, b"the same") == (200, b"done")
        line.close()
    assert bodies == [b"the same"] * 3
    assert line.repeats == 2


async def test_overload_response_is_returned_to_the_caller() -> None:
    full = b'{"type": "urn:timeball:problem:overloaded"}'

    def respond(line: bytes, _body: bytes) -> list[bytes]:
        return [answer(200, view(True)) if b"/v1/cluster" in line else answer(503, full)]

    async with node(respond) as url:
        line = LeaderConnection(Leaders([url]))
        status, body = await posted_by(line)
        line.close()
    assert status in BUSY
    assert body == full
    assert line.repeats == 0


async def test_unanswered_request_times_out_and_is_retried() -> None:
    asked = asyncio.Event()

    def respond(line: bytes, _body: bytes) -> list[bytes]:
        if b"/v1/cluster" in line:
            return [answer(200, view(True))]
        if asked.is_set():
            return [answer(200, b"late")]
        asked.set()
        return [b"HTTP/1.1 200 X\r\n"]  # and nothing more

    async with node(respond) as url:
        line = LeaderConnection(Leaders([url]))
        posting = asyncio.create_task(posted_by(line))
        await asked.wait()
        line.drop_if_stuck(asyncio.get_running_loop().time() + 1.0)
        assert not posting.done()
        line.drop_if_stuck(asyncio.get_running_loop().time() + 60.0)
        assert await posting == (200, b"late")
        line.close()


async def test_extra_bytes_after_a_response_close_the_connection_and_fail_the_request() -> None:
    async with node(lambda _line, _body: [answer(200, b"x") + answer(200, b"y")]) as url:
        connection = await Connection.open(address(url))
        with pytest.raises(Lost):
            await posted(connection)
        assert connection.closed


async def test_closed_bench_connection_retries_nothing() -> None:
    asked = asyncio.Event()

    def respond(line: bytes, _body: bytes) -> list[bytes]:
        if b"/v1/cluster" in line:
            return [answer(200, view(True))]
        asked.set()
        return [b"HTTP/1.1 200 X\r\n"]  # and nothing more

    async with node(respond) as url:
        line = LeaderConnection(Leaders([url]))
        line.post(b"/v1/claims", b"", lambda _status, _body: None)
        await asked.wait()
        line.close()
        await asyncio.sleep(0)
    assert line.repeats == 0
