"""TCP proxies between named parties, with a fault rule for each direction.

Either side may have opened a connection, and it carries traffic both ways. A rule therefore applies
to a direction from one party to another, not to a proxy:

    silent    nothing arrives and no error is raised; data is held, as TCP would retransmit it,
              and delivered if the rule is lifted while the connection is still open
    refused   existing and new connections are reset at once
    delay     data is delayed by a fixed and a random amount
    loss      a share of the data is held for a retransmission timeout, delaying all behind it,
              and a share resets the connection

A new connection needs both directions. Held data is bounded; beyond that the sender blocks.
"""

import asyncio
import contextlib
import random
from collections.abc import Iterable

import msgspec

from timeball.bench.harness.polling import running

CHUNK_BYTES = 64 * 1024
HELD_CHUNKS = 16
"""Chunks buffered per direction of a connection before reading pauses."""
MAX_CONNECTIONS = 1_000
"""Maximum connections per proxy. Further ones are refused."""
HOST = "127.0.0.1"


class Rule(msgspec.Struct, frozen=True):
    """How the proxy treats the bytes in one direction."""

    passing: bool = True
    refusing: bool = False
    delay_ms: float = 0.0
    jitter_ms: float = 0.0
    lost: float = 0.0
    """Fraction of chunks delayed by `repeat_ms`, along with everything behind them."""
    repeat_ms: float = 200.0
    broken: float = 0.0
    """The share of chunks at which the connection breaks."""


CLEAR = Rule()
SILENT = Rule(passing=False)
REFUSED = Rule(passing=False, refusing=True)


class Direction:
    """One direction of traffic between two parties, regardless of which one connected."""

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self.rule = CLEAR
        self.is_open = asyncio.Event()
        self.is_open.set()

    def set_rule(self, rule: Rule) -> None:
        """Apply a rule to both new and buffered data."""
        self.rule = rule
        if rule.passing:
            self.is_open.set()
        else:
            self.is_open.clear()

    def draw_delay_s(self) -> float:
        """Return the delay for a new chunk, or raise ConnectionResetError to break the link."""
        rule = self.rule
        if rule == CLEAR:
            return 0.0
        if rule.broken and self._rng.random() < rule.broken:
            raise ConnectionResetError("connection reset by a fault rule")
        delay_ms = rule.delay_ms + rule.jitter_ms * self._rng.random()
        if rule.lost and self._rng.random() < rule.lost:
            delay_ms += rule.repeat_ms
        return delay_ms / 1000


class Proxy:
    """Accepts connections from `source` and forwards them to `target`."""

    def __init__(
        self, port: int, target_port: int, outbound: Direction, inbound: Direction
    ) -> None:
        self.port = port
        self._target_port = target_port
        self._outbound = outbound
        self._inbound = inbound
        self._server: asyncio.Server | None = None
        self._connections: set[asyncio.Task[None]] = set()

    async def start(self) -> None:
        """Listen; raises OSError when the port is taken."""
        self._server = await asyncio.start_server(self._accepted, HOST, self.port)

    async def close(self) -> None:
        """Stop listening and break every connection."""
        if self._server is not None:
            self._server.close()
        self.break_connections()
        await asyncio.gather(*self._connections, return_exceptions=True)

    def break_connections(self) -> None:
        for connection in self._connections:
            connection.cancel()

    async def _accepted(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.current_task()
        assert task is not None
        full = len(self._connections) >= MAX_CONNECTIONS
        self._connections.add(task)
        try:
            if not (full or self._outbound.rule.refusing or self._inbound.rule.refusing):
                await self._forward(reader, writer)
        except OSError, asyncio.CancelledError:
            pass  # the proxy passes a broken connection on by closing
        finally:
            self._connections.discard(task)
            # Unlike `close`, this does not wait for buffered data that the peer may never read.
            writer.transport.abort()

    async def _forward(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        # A TCP handshake needs both directions, so the target must see no connection until then.
        await self._outbound.is_open.wait()
        await self._inbound.is_open.wait()
        onward_reader, onward_writer = await asyncio.open_connection(HOST, self._target_port)
        outbound = _pump(reader, onward_writer, self._outbound)
        try:
            async with running(outbound, _pump(onward_reader, writer, self._inbound)) as pumps:
                # Close both directions when one ends: no peer here half-closes.
                done, _ = await asyncio.wait(pumps, return_when=asyncio.FIRST_COMPLETED)
                await asyncio.gather(*done)
                with contextlib.suppress(OSError):
                    for closing in (writer, onward_writer):
                        closing.close()
                        await closing.wait_closed()
        finally:
            onward_writer.transport.abort()


async def _pump(
    reader: asyncio.StreamReader, writer: asyncio.StreamWriter, direction: Direction
) -> None:
    """Forward one direction until it ends."""
    held: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue(HELD_CHUNKS)
    async with running(_read(reader, held, direction), _write(writer, held, direction)) as halves:
        await asyncio.gather(*halves)


async def _read(
    reader: asyncio.StreamReader, held: asyncio.Queue[tuple[float, bytes]], direction: Direction
) -> None:
    """Read chunks and queue them in order, each with its release time."""
    clock = asyncio.get_running_loop().time
    due = 0.0
    while True:
        data = await reader.read(CHUNK_BYTES)
        # TCP keeps the order, so a chunk never overtakes one with a longer delay.
        due = max(due, clock() + direction.draw_delay_s())
        # The end of the stream is queued too, so a silent link also hides a close.
        await held.put((due, data))
        if not data:
            return


async def _write(
    writer: asyncio.StreamWriter, held: asyncio.Queue[tuple[float, bytes]], direction: Direction
) -> None:
    clock = asyncio.get_running_loop().time
    while True:
        due, data = await held.get()
        if due > clock():
            await asyncio.sleep(due - clock())
        await direction.is_open.wait()
        if not data:
            return
        writer.write(data)
        await writer.drain()


class Links:
    """All proxies of a run, and the rule for each direction between its parties."""

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self._directions: dict[tuple[str, str], Direction] = {}
        self._proxies: list[tuple[str, str, Proxy]] = []

    def add(self, source: str, target: str, port: int, target_port: int) -> None:
        """Add a proxy at `port` for connections from `source` to `target_port` of `target`."""
        outbound = self._direction(source, target)
        inbound = self._direction(target, source)
        self._proxies.append((source, target, Proxy(port, target_port, outbound, inbound)))

    def _direction(self, source: str, target: str) -> Direction:
        if (source, target) not in self._directions:
            self._directions[source, target] = Direction(random.Random(self._rng.random()))
        return self._directions[source, target]

    async def start(self) -> None:
        """Start every proxy; raises OSError when a port is taken."""
        for _, _, proxy in self._proxies:
            await proxy.start()

    async def close(self) -> None:
        await asyncio.gather(*(proxy.close() for _, _, proxy in self._proxies))

    def set_rule(self, directions: Iterable[tuple[str, str]], rule: Rule) -> None:
        """Apply a rule to directions, given as (from, to)."""
        affected = set(directions)
        for direction in affected:
            self._directions[direction].set_rule(rule)
        # An idle connection would never meet the rule, so the existing ones are broken here.
        if rule.refusing:
            for source, target, proxy in self._proxies:
                if (source, target) in affected or (target, source) in affected:
                    proxy.break_connections()

    def clear(self) -> None:
        for direction in self._directions.values():
            direction.set_rule(CLEAR)
