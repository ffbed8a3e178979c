"""Each fault rule of the TCP proxies has the documented effect on traffic."""

import asyncio
import random
from collections.abc import AsyncIterator

import pytest
import pytest_asyncio

from timeball.bench.chaos.proxy import CLEAR, HOST, REFUSED, SILENT, Direction, Links, Rule
from timeball.cluster.dev.local_cluster import free_ports


class Echo:
    """An echo server that counts its connections."""

    def __init__(self) -> None:
        self.visitors = 0
        self.got = bytearray()
        self.heard = asyncio.Event()

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.visitors += 1
        while data := await reader.read(65536):
            self.got += data
            self.heard.set()
            writer.write(data)
        writer.close()


class Place:
    """A client `a`, an echo `b`, and the links between them."""

    def __init__(self, links: Links, port: int, echo: Echo) -> None:
        self.links = links
        self.port = port
        self.echo = echo
        self.dialled: list[asyncio.StreamWriter] = []

    async def dial(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        reader, writer = await asyncio.open_connection(HOST, self.port)
        self.dialled.append(writer)
        return reader, writer

    async def close(self) -> None:
        await self.links.close()
        for writer in self.dialled:
            writer.transport.abort()
        await asyncio.sleep(0)  # aborted connections are closed in the loop's next iteration


@pytest_asyncio.fixture
async def place() -> AsyncIterator[Place]:
    echo = Echo()
    port, target_port = free_ports(2)
    server = await asyncio.start_server(echo.serve, HOST, target_port)
    links = Links(random.Random(1))
    links.add("a", "b", port, target_port)
    await links.start()
    place = Place(links, port, echo)
    yield place
    await place.close()
    server.close()


async def closed(reader: asyncio.StreamReader) -> bool:
    try:
        return await reader.read(1) == b""
    except ConnectionError:
        return True


async def run_loop(count: int = 200) -> None:
    for _ in range(count):
        await asyncio.sleep(0)


async def test_proxy_forwards_data_complete_and_in_order_in_both_directions(place: Place) -> None:
    reader, writer = await place.dial()
    sent = random.Random(2).randbytes(3_000_000)
    writer.write(sent)
    assert await reader.readexactly(len(sent)) == sent
    writer.close()
    assert await closed(reader)


async def test_proxy_closes_both_sides_when_either_closes(place: Place) -> None:
    reader, writer = await place.dial()
    writer.write(b"x")
    assert await reader.readexactly(1) == b"x"
    writer.write_eof()
    assert await closed(reader)
    writer.close()


async def test_proxy_holds_traffic_in_one_direction_and_delivers_it_when_unblocked(
    place: Place,
) -> None:
    reader, writer = await place.dial()
    writer.write(b"1")
    assert await reader.readexactly(1) == b"1"
    place.links.set_rule([("b", "a")], SILENT)
    place.echo.heard.clear()
    writer.write(b"2")
    await place.echo.heard.wait()  # the other way is open
    answer = asyncio.ensure_future(reader.readexactly(1))
    await run_loop()
    assert not answer.done()
    place.links.clear()
    assert await answer == b"2"
    writer.close()


async def test_blocked_proxy_direction_forwards_neither_connects_nor_closes(
    place: Place,
) -> None:
    reader, writer = await place.dial()
    writer.write(b"1")
    assert await reader.readexactly(1) == b"1"
    place.links.set_rule([("a", "b")], SILENT)
    _, other = await place.dial()
    writer.close()
    await run_loop()
    assert place.echo.visitors == 1
    assert bytes(place.echo.got) == b"1"
    place.links.clear()
    other.write(b"2")
    while bytes(place.echo.got) != b"12":
        place.echo.heard.clear()
        await place.echo.heard.wait()
    other.close()


async def test_refusing_proxy_closes_existing_and_new_connections(place: Place) -> None:
    reader, writer = await place.dial()
    writer.write(b"1")
    assert await reader.readexactly(1) == b"1"
    place.links.set_rule([("b", "a")], REFUSED)
    assert await closed(reader)
    again, _ = await place.dial()
    assert await closed(again)
    assert place.echo.visitors == 1
    place.links.clear()
    reader, writer = await place.dial()
    writer.write(b"2")
    assert await reader.readexactly(1) == b"2"


async def test_proxy_closes_the_connection_when_the_target_is_not_listening() -> None:
    port, nobody = free_ports(2)
    links = Links(random.Random(1))
    links.add("a", "b", port, nobody)
    await links.start()
    reader, writer = await asyncio.open_connection(HOST, port)
    assert await closed(reader)
    writer.close()
    await links.close()


def test_proxy_draws_delay_loss_and_disconnects_according_to_its_rule() -> None:
    way = Direction(random.Random(3))
    assert way.draw_delay_s() == 0
    way.set_rule(Rule(delay_ms=20, jitter_ms=40))
    delays = [way.draw_delay_s() for _ in range(1_000)]
    assert 0.02 <= min(delays) < 0.021
    assert 0.059 < max(delays) <= 0.06
    way.set_rule(Rule(lost=0.1, repeat_ms=200))
    assert 50 < sum(way.draw_delay_s() == 0.2 for _ in range(1_000)) < 150
    way.set_rule(Rule(broken=1.0))
    with pytest.raises(ConnectionResetError):
        way.draw_delay_s()
    way.set_rule(CLEAR)
    assert way.draw_delay_s() == 0


async def test_proxy_delay_preserves_the_order_of_data(place: Place) -> None:
    place.links.set_rule([("a", "b")], Rule(jitter_ms=10))
    reader, writer = await place.dial()
    sent = bytes(range(100))
    for byte in sent:
        writer.write(bytes([byte]))
        await run_loop(3)
    assert await reader.readexactly(len(sent)) == sent
    writer.close()


async def test_proxy_link_break_closes_the_connection(place: Place) -> None:
    reader, writer = await place.dial()
    writer.write(b"1")
    assert await reader.readexactly(1) == b"1"
    place.links.set_rule([("a", "b")], Rule(broken=1.0))
    writer.write(b"2")
    assert await closed(reader)
    assert bytes(place.echo.got) == b"1"
