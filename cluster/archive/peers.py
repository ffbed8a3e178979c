"""Requests between the archives of a cluster, over Raft's authenticated connections.

A connection keeps its order, so whatever is in flight delays Raft's messages. A response may have
megabytes, which take a slow link longer than a write may wait. So it is sent in parts, each when
the one before has arrived, and each so small that the link carries it in about `PART_S`.
"""

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field

import msgspec

from timeball.cluster.archive.commands import Export, ExportStatistics, Piece, StatisticsPage
from timeball.cluster.archive.interface import ArchiveUnavailable
from timeball.cluster.archive.rows import encode
from timeball.cluster.derived.failures import ARCHIVE, DerivedViews
from timeball.cluster.raft.consensus import Consensus

_log = logging.getLogger(__name__)

REPLY_TIMEOUT_S = 10.0
"""The longest wait for each part of a response."""
PART_S = 0.1
MIN_PART_BYTES = 2 * 1024
MAX_PART_BYTES = 256 * 1024
_CONNECTION_CHECK_S = 0.25
Question = Export | ExportStatistics
Answer = Piece | StatisticsPage


class _Request(msgspec.Struct, frozen=True, tag="request"):
    number: int
    question: Question
    accepts_parts: bool = True
    """Always true. A node of 0.25 sends no parts without it."""


class _Response(msgspec.Struct, frozen=True, tag="response"):
    number: int
    answer: Answer | None
    """None if the sender's archive cannot answer now."""


class _Part(msgspec.Struct, frozen=True, tag="part"):
    """The bytes from `offset` on of an encoded `_Response`, which has `size` bytes."""

    number: int
    size: int
    offset: int
    data: bytes


class _Receipt(msgspec.Struct, frozen=True, tag="receipt"):
    """Confirms the part that begins at `offset`."""

    number: int
    offset: int


@dataclass
class _Awaited:
    """A response that has not arrived whole."""

    answer: asyncio.Future[Answer | None]
    heard_at: float
    data: bytearray = field(default_factory=bytearray)


_decode = msgspec.msgpack.Decoder(_Request | _Response | _Part | _Receipt).decode


class Peers:
    """Asks the other nodes' archives, and answers them with `answer`."""

    def __init__(
        self,
        channel: Consensus | None,
        answer: Callable[[Question], Awaitable[Answer]],
        views: DerivedViews,
    ) -> None:
        self._views = views
        self._channel = channel
        self._answer = answer
        self._number = 0
        self._closed = False
        self._waiting: dict[tuple[str, int], _Awaited] = {}
        self._receipts: dict[tuple[str, _Receipt], asyncio.Event] = {}
        self._serving: dict[str, asyncio.Task[None]] = {}
        if channel is not None:
            channel.on_aside = self._on_aside

    def known(self) -> dict[str, bool | None]:
        """Return whether each peer keeps an archive; None for one that is not connected."""
        return {} if self._channel is None else self._channel.aside_peers()

    @property
    def connections(self) -> int:
        """How often a peer has connected."""
        return 0 if self._channel is None else self._channel.connections

    async def ask(
        self, peer: str, question: Question, timeout_s: float = REPLY_TIMEOUT_S
    ) -> Answer | None:
        """Return a peer's answer, or None if the peer has left or is silent for `timeout_s`."""
        loop = asyncio.get_running_loop()
        self._number += 1
        key = (peer, self._number)
        future: asyncio.Future[Answer | None] = loop.create_future()
        self._waiting[key] = awaited = _Awaited(future, heard_at=loop.time())
        try:
            self._send(peer, encode(_Request(self._number, question)))
            # Nothing signals a disconnect, so this polls, and gives up long before the timeout.
            while not future.done() and self.known().get(peer):
                if loop.time() - awaited.heard_at >= timeout_s:
                    return None
                await asyncio.wait([future], timeout=_CONNECTION_CHECK_S)
        finally:
            del self._waiting[key]
        answer = future.result() if future.done() else None
        # A reply to this node's previous process may carry the same number.
        return answer if answer is not None and answer.after == question.after else None

    def _send(self, peer: str, data: bytes) -> None:
        assert self._channel is not None
        self._channel.send_aside(peer, data)

    def _on_aside(self, peer: str, data: bytes) -> None:
        with self._views.guard(ARCHIVE):  # the message is lost, and the question is asked again
            self._receive(peer, data)

    def _receive(self, peer: str, data: bytes) -> None:
        try:
            message = _decode(data)
        except msgspec.DecodeError as error:
            _log.warning("ignoring an archive message from node %s: %s", peer, error)
            return
        if isinstance(message, _Request):
            if self._closed:
                return
            if previous := self._serving.get(peer):  # a peer has one request at a time
                previous.cancel()
            self._serving[peer] = asyncio.create_task(self._serve(peer, message))
        elif isinstance(message, _Receipt):
            if arrived := self._receipts.get((peer, message)):
                arrived.set()
        elif (awaited := self._waiting.get((peer, message.number))) and not awaited.answer.done():
            if isinstance(message, _Part):
                self._receive_part(peer, message, awaited)
            else:
                awaited.answer.set_result(message.answer)

    def _receive_part(self, peer: str, part: _Part, awaited: _Awaited) -> None:
        # What came before may have been for this node's previous process, with the same number.
        if part.offset == 0:
            awaited.data.clear()
        if part.offset != len(awaited.data):
            return
        awaited.data += part.data
        awaited.heard_at = asyncio.get_running_loop().time()
        self._send(peer, encode(_Receipt(part.number, part.offset)))
        if len(awaited.data) == part.size:
            self._receive(peer, bytes(awaited.data))

    async def _serve(self, peer: str, request: _Request) -> None:
        try:
            answer = await self._answer(request.question)
        # An empty response lets the asker go on to another peer without waiting for its timeout.
        except ArchiveUnavailable:
            answer = None
        response = encode(_Response(request.number, answer))
        if len(response) > MIN_PART_BYTES:
            with suppress(TimeoutError):  # the asker has given up, or will ask again
                await self._send_in_parts(peer, request.number, response)
        else:
            self._send(peer, response)

    async def _send_in_parts(self, peer: str, number: int, response: bytes) -> None:
        offset = 0
        part_bytes = MIN_PART_BYTES
        fastest_s = math.inf
        while offset < len(response):
            data = response[offset : offset + part_bytes]
            took_s = await self._deliver(peer, _Part(number, len(response), offset, data))
            offset += len(data)
            # The fastest part shows the round trip. Only the time beyond that occupies the link.
            fastest_s = min(fastest_s, took_s)
            occupied_s = max(took_s - fastest_s, PART_S / 2)  # so that a part at most doubles
            part_bytes = int(part_bytes * PART_S / occupied_s)
            part_bytes = max(MIN_PART_BYTES, min(part_bytes, MAX_PART_BYTES))

    async def _deliver(self, peer: str, part: _Part) -> float:
        """Send a part, and return the seconds until its receipt. Raises TimeoutError."""
        loop = asyncio.get_running_loop()
        key = (peer, _Receipt(part.number, part.offset))
        self._receipts[key] = arrived = asyncio.Event()
        sent_at = loop.time()
        try:
            self._send(peer, encode(part))
            async with asyncio.timeout(REPLY_TIMEOUT_S):
                await arrived.wait()
        finally:
            self._receipts.pop(key, None)
        return loop.time() - sent_at

    def close(self) -> None:
        self._closed = True
        for task in self._serving.values():
            task.cancel()
