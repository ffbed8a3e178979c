"""Requests between the archives of a cluster, over Raft's authenticated connections."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable

import msgspec

from timeball.cluster.archive.commands import Export, ExportStatistics, Piece, StatisticsPage
from timeball.cluster.archive.interface import ArchiveUnavailable
from timeball.cluster.archive.rows import encode
from timeball.cluster.derived.failures import ARCHIVE, DerivedViews
from timeball.cluster.raft.consensus import Consensus

_log = logging.getLogger(__name__)

REPLY_TIMEOUT_S = 10.0
_CONNECTION_CHECK_S = 0.25
Question = Export | ExportStatistics
Answer = Piece | StatisticsPage


class _Request(msgspec.Struct, frozen=True, tag="request"):
    number: int
    question: Question


class _Response(msgspec.Struct, frozen=True, tag="response"):
    number: int
    answer: Answer | None
    """None if the sender's archive cannot answer now."""


_decode = msgspec.msgpack.Decoder(_Request | _Response).decode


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
        self._waiting: dict[tuple[str, int], asyncio.Future[Answer | None]] = {}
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

    async def ask(self, peer: str, question: Question) -> Answer | None:
        """Return a peer's answer, or None if there is none in time or the peer has left."""
        assert self._channel is not None
        self._number += 1
        key = (peer, self._number)
        self._waiting[key] = future = asyncio.get_running_loop().create_future()
        try:
            self._channel.send_aside(peer, encode(_Request(self._number, question)))
            async with asyncio.timeout(REPLY_TIMEOUT_S):
                # Nothing signals a disconnect, so this polls, and gives up long before the timeout.
                while not future.done() and self.known().get(peer):
                    await asyncio.wait([future], timeout=_CONNECTION_CHECK_S)
        except TimeoutError:
            return None
        finally:
            del self._waiting[key]
        answer = future.result() if future.done() else None
        # A reply to this node's previous process may carry the same number.
        return answer if answer is not None and answer.after == question.after else None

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
        elif (future := self._waiting.get((peer, message.number))) and not future.done():
            future.set_result(message.answer)

    async def _serve(self, peer: str, request: _Request) -> None:
        assert self._channel is not None
        try:
            answer = await self._answer(request.question)
        # An empty response lets the asker go on to another peer without waiting for its timeout.
        except ArchiveUnavailable:
            answer = None
        self._channel.send_aside(peer, encode(_Response(request.number, answer)))

    def close(self) -> None:
        """Stop answering."""
        self._closed = True
        for task in self._serving.values():
            task.cancel()
